"""The fault score: proven, stale and failed states, and recovery time trends."""

from __future__ import annotations

from typing import Any

import pytest

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.chaos.verdict.score import FaultScore, Score, compute_score

DAY = 86400.0
NOW = 1000 * DAY
KEYS = {"kill": ("kill", "kill-primary")}


def make_run(days_ago: float, verdict: Any = "PASS", recovered: float | None = 1.0, key: str = "kill") -> DrillRecord:
    started_at, reason = NOW - days_ago * DAY, f"{verdict} {days_ago:g}"
    return DrillRecord(
        "kill",
        verdict,
        started_at,
        message=reason,
        guarantee=DrillGuarantee("any text", 10),
        recovered_s=recovered,
        guarantee_key=key,
    )


def score_of(*records: DrillRecord) -> FaultScore:
    return compute_score(records, KEYS, NOW).faults[0]


@pytest.mark.parametrize(
    ("records", "state"),
    [
        ((), "never"),
        ((make_run(1, "SKIPPED"),), "never"),
        ((make_run(1, "ABORTED"), make_run(2, "UNKNOWN")), "never"),
        ((make_run(1),), "proven"),
        ((make_run(30),), "proven"),
        ((make_run(31),), "stale"),
        ((make_run(1, "ABORTED"), make_run(40)), "stale"),
        ((make_run(90, "FAIL"),), "failed"),
        ((make_run(1), make_run(2, "FAIL")), "proven"),
        ((make_run(2), make_run(1, "FAIL")), "failed"),
    ],
)
def test_latest_run_with_verdict_determines_state(records: tuple[DrillRecord, ...], state: str) -> None:
    """A pass is valid for 30 days. A failure counts until a later run passes."""
    assert score_of(*records).state == state


def test_pass_for_other_guarantee_does_not_clear_failure() -> None:
    """A fault has one guarantee per kind of target. Failures of a guarantee that no longer exists are ignored."""
    other_key = "kill-primary"
    failed = score_of(make_run(1), make_run(3, "FAIL", None, other_key))
    assert (failed.state, failed.message, failed.at) == ("failed", "FAIL 3", NOW - 3 * DAY)
    assert score_of(make_run(1), make_run(2, key=other_key), make_run(3, "FAIL", None, other_key)).state == "proven"
    assert score_of(make_run(1), make_run(3, "FAIL", None, "kill-removed")).state == "proven"


def test_trend_requires_six_runs_and_significant_change() -> None:
    """The last three runs are compared with all earlier ones."""
    slow = [make_run(9 - n, recovered=seconds) for n, seconds in enumerate((1.0, 1.2, 1.1, 2.5, 2.0, 2.25))]
    assert score_of(*slow).trend == "slower: 1.10 s, now 2.25 s"
    assert score_of(*slow[1:]).trend == ""
    assert score_of(*(make_run(n, recovered=1 + n / 50) for n in range(8))).trend == ""
    never = score_of(*slow, make_run(1, recovered=None))
    assert (never.runs, never.unrecovered, never.worst, never.median) == (7, 1, 2.5, 1.6)


def test_summary_counts_faults_that_never_ran() -> None:
    """Otherwise skipping drills would improve the score."""
    score = compute_score([make_run(1), DrillRecord("other", "PASS", NOW)], {"stop": ("x",), **KEYS}, NOW)
    assert [f.drill for f in score.faults] == ["stop", "kill"]
    assert score.sentence == "1 of 2 faults proven in the last 30 days; 1 never run"
    assert score.to_json()["counts"] == {"failed": 0, "never": 1, "stale": 0, "proven": 1}
    assert Score(()).sentence == "0 of 0 faults proven in the last 30 days"
