"""Output of the drill commands: exit codes, the plan as text, and JSON."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.chaos.limits import Verdict
from fabfile.chaos.runner.plan import DrillRequest, plan_drill
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.chaos.views import drill_exit_code, plan_json, plan_lines, record_json
from tests.support.samples.drill_cluster import SNAPSHOT, plan


@pytest.mark.parametrize(
    ("verdicts", "code"),
    [
        (("PASS",), 0),
        (("PASS", "SKIPPED"), 0),
        (("PASS", "FAIL", "UNKNOWN"), 1),
        (("PASS", "UNKNOWN"), 3),
        (("ABORTED",), 3),
        (("SKIPPED", "SKIPPED"), 3),
        ((), 3),
    ],
)
def test_exit_code_reflects_worst_verdict(verdicts: tuple[Verdict, ...], code: int) -> None:
    """A gameday in which no drill ran is not a success."""
    assert drill_exit_code([DrillRecord("kill-service", verdict, 0.0) for verdict in verdicts]) == code


def test_forced_plan_shows_refusal_and_force_reason() -> None:
    forced = plan("partition", "majority", force="quorum test")
    lines = dict(plan_lines(forced))
    assert "quorum would be lost" in lines["FORCED"]
    assert lines["FORCED"].endswith("Reason: quorum test")
    assert lines["duration"].startswith("20 s,")
    data = plan_json(forced)
    assert (data["force_reason"], data["hold_s"], data["drill"]) == ("quorum test", 20, "partition")
    assert "FORCED" not in dict(plan_lines(plan("kill-service", "service:api")))


def test_plan_lists_unmanaged_containers_that_will_stop() -> None:
    drill_plan = replace(plan("stop-docker"), unmanaged_containers=("theirs on w2", "db on w2"))
    assert dict(plan_lines(drill_plan))["ALSO STOPS"].startswith("theirs on w2, db on w2: not managed by Nexus Ops")
    assert plan_json(drill_plan)["unmanaged_containers"] == ["theirs on w2", "db on w2"]
    assert "ALSO STOPS" not in dict(plan_lines(plan("stop-docker")))


def test_plan_lists_every_operator_command() -> None:
    """This includes the preparatory command that creates the snapshot file."""
    force = "disaster recovery test"
    drill_plan = plan_drill(ALL_FAULTS["lose-all-managers"], DrillRequest("", force=force), SNAPSHOT)
    lines = [(name, text) for name, text in plan_lines(drill_plan) if text.startswith("inv ")]
    assert lines == [
        ("first", "inv plan --hosts all --brief"),
        ("first", "inv snapshot.save FILE"),
        ("runs", "inv deploy --hosts all --yes"),
        ("runs", "inv snapshot.restore FILE --yes"),
        ("runs", "inv takeover --yes"),
        ("runs", "inv deploy --hosts all --yes"),
    ]
    assert plan_json(drill_plan)["commands"] == [text for _, text in lines]


def test_record_json_has_documented_keys_and_no_samples() -> None:
    data = record_json(replace(DrillRecord("kill-service", "PASS", 1.0), target="web on w1"), None)
    assert {
        "drill",
        "target",
        "verdict",
        "detected_s",
        "recovered_s",
        "error_s",
        "requests",
        "guarantee",
        "primaries",
        "timeline",
    } <= data.keys()
    assert {"sent", "failed", "p50_ms", "p99_ms"} <= data["requests"].keys()
    assert "samples" not in data
