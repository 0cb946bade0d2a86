"""Drill records: JSON round trip, validation and derived values."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.record import DrillRecord, count_verdicts, earlier_runs, nearest_rank, summarize_requests
from nexus_agents.protocol.codec import ProtocolError, from_data, to_data
from tests.support.samples import drill_records
from tests.support.samples.drill_strategies import examples, records

MINIMAL = {"drill": "kill-service", "verdict": "PASS", "started_at": 0}


@settings(max_examples=examples(150), deadline=None)
@given(records())
def test_any_record_survives_json_round_trip(record: DrillRecord) -> None:
    text = json.dumps(to_data(record), allow_nan=False)
    parsed = from_data(DrillRecord, json.loads(text))
    assert parsed == record
    assert json.dumps(to_data(parsed)) == text


@pytest.mark.parametrize("make", drill_records.ALL_RECORDS, ids=lambda f: f.__name__)
def test_sample_records_survive_json_round_trip(make) -> None:
    """The samples include lone surrogates and control characters."""
    assert from_data(DrillRecord, json.loads(json.dumps(to_data(make())))) == make()


def test_json_has_documented_keys() -> None:
    """Scripts depend on these names. A time that was never observed is null, not 0."""
    data = to_data(drill_records.failed())
    required = "drill target verdict detected_s recovered_s error_s requests guarantee primaries timeline"
    assert set(required.split()) <= set(data)
    assert {"sent", "failed", "p50_ms", "p99_ms"} <= set(data["requests"])
    assert data["recovered_s"] is None
    assert data["timeline"][0] == {"at_s": 0.0, "kind": "phase", "text": "steady state"}
    assert data["primaries"] == [{"host": "m1", "epoch": 4, "at_s": -3600}]
    assert data["samples"][0] == [0.0, drill_records.failed().samples[0].ms, True]


def test_parse_tolerates_missing_and_unknown_keys() -> None:
    """Another version may have written the record."""
    record = from_data(
        DrillRecord, {**MINIMAL, "invented": 1, "timeline": [{"at_s": 1, "kind": "note", "text": "x", "more": 2}]}
    )
    assert (record.detected_s, record.leadership_violations, record.since_undo) == (None, None, False)
    assert record.timeline[0].kind == "note"


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"verdict": "FINE"}, "verdict"),
        ({"detected_s": "0"}, "detected_s"),
        ({"recovered_s": float("nan")}, "recovered_s"),
        ({"recovered_s": True}, "recovered_s"),
        ({"started_at": float("inf")}, "started_at"),
        ({"since_undo": 1}, "since_undo"),
        ({"requests": {"sent": 0.5}}, "requests.sent"),
        ({"guarantee": []}, "guarantee"),
        (
            {"timeline": [{"at_s": 1, "kind": "note", "text": "x"}, {"at_s": None, "kind": "note", "text": ""}]},
            "timeline.at_s",
        ),
        ({"samples": [[0, 1, True], [0, 1, 2]]}, "samples"),
        ({"leadership_violations": "none"}, "leadership_violations"),
    ],
)
def test_parse_rejects_invalid_value_with_its_path(change: dict[str, object], path: str) -> None:
    with pytest.raises(ProtocolError) as raised:
        from_data(DrillRecord, {**MINIMAL, **change})
    assert raised.value.path == path


def test_parse_rejects_non_record() -> None:
    for value in (None, [], 3, {"samples": [None] * 1000}):
        with pytest.raises(ProtocolError):
            from_data(DrillRecord, value)


def test_recovery_and_deadline_count_from_fault_or_undo() -> None:
    record = replace(
        drill_records.passed(), fault_at_s=10.0, healed_at_s=40.0, recovered_s=2.0, guarantee=DrillGuarantee("", 5.0)
    )
    assert (record.recovered_at_s, record.deadline_at_s) == (12.0, 15.0)
    held = replace(record, since_undo=True)
    assert (held.recovered_at_s, held.deadline_at_s) == (42.0, 45.0)
    assert replace(held, healed_at_s=None).recovered_at_s is None
    assert replace(record, recovered_s=None).recovered_at_s is None


@given(st.lists(st.floats(0, 1e6), min_size=1, max_size=300), st.integers(1, 100))
def test_percentile_uses_nearest_rank(values: list[float], percent: int) -> None:
    ordered = sorted(values)
    result = nearest_rank(ordered, percent)
    assert result in ordered
    assert sum(v <= result for v in ordered) * 100 >= percent * len(ordered)
    assert sum(v < result for v in ordered) * 100 < percent * len(ordered)


def test_percentiles_exclude_failed_requests() -> None:
    """A refused connection fails instantly and would lower them."""
    samples = [(0.0, 100.0, True), (0.1, 300.0, True), (0.2, 0.1, False), (0.3, 0.1, False)]
    stats = summarize_requests(samples, slow_ms=200)
    assert (stats.sent, stats.failed, stats.slow) == (4, 2, 1)
    assert (stats.p50_ms, stats.p99_ms, stats.max_ms) == (100.0, 300.0, 300.0)
    all_failed = summarize_requests([(0.0, 5.0, False)], slow_ms=200)
    assert (all_failed.p50_ms, all_failed.p99_ms, all_failed.max_ms) == (None, None, None)


def test_earlier_runs_are_last_ten_of_same_drill_and_cluster() -> None:
    current = drill_records.passed()
    runs = [replace(current, started_at=current.started_at - n) for n in range(14)]
    others = [
        replace(runs[2], drill="kill-agent"),
        replace(runs[2], cluster="other"),
        replace(runs[2], verdict="SKIPPED"),
        replace(current, started_at=current.started_at + 1),
    ]
    result = earlier_runs(current, [*others, *runs])
    assert [current.started_at - r.started_at for r in result] == list(range(10, 0, -1))
    assert set(result) <= set(runs)


def test_verdict_counts_omit_zeros() -> None:
    assert count_verdicts([drill_records.passed(), drill_records.failed(), drill_records.two_failovers()]) == {
        "PASS": 2,
        "FAIL": 1,
    }
