"""Soak summaries: counts, recovery time percentiles, and history checks across drills."""

from __future__ import annotations

import json
from dataclasses import replace

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.chaos.verdict.soak import RecoveryTimes, summarize_soak
from fabfile.health.history import ELECTED, LeadershipTerm, PrimaryAction, Trace


def make_term(epoch: int, **changes: object) -> LeadershipTerm:
    """Return the term of an epoch. m1, m2 and m3 take turns, 10 s each."""
    term = LeadershipTerm(f"m{epoch % 3 + 1}", epoch, f"s-{epoch}", 10.0 * epoch, 10.0 * epoch + 9, "its process exited")
    return replace(term, **changes)  # type: ignore[arg-type]


def make_trace(*terms: LeadershipTerm, missing: tuple[str, ...] = ()) -> Trace:
    return Trace(
        tuple(PrimaryAction(10 * term.epoch, term.since, term.epoch, term.host, term.session, ELECTED) for term in terms),
        terms,
        missing,
    )


def make_record(number: int, name: str = "kill-primary", recovered: float | None = 1.0, **changes: object) -> DrillRecord:
    """Return the record of a drill with a failover from epoch `number` to the next."""
    trace = make_trace(make_term(number), make_term(number + 1))
    record = DrillRecord(
        name,
        "PASS",
        1000.0 + 60 * number,
        guarantee=DrillGuarantee("", 5),
        recovered_s=recovered,
        trace=trace,
        leadership_violations=(),
    )
    return replace(record, **changes)  # type: ignore[arg-type]


def test_election_in_overlapping_traces_is_counted_once() -> None:
    soak = summarize_soak([make_record(n) for n in range(1, 61)])
    assert (soak.elections, soak.overlaps, soak.findings) == (60, 0, ())
    assert soak.lines == (
        "60 drills in 1.0 h: 60 PASS.",
        "60 elections of a new primary, 0 overlaps; checked 61 actions in 61 epochs, 61 terms of 3 managers.",
    )


def test_recovery_percentiles_are_computed_per_drill() -> None:
    """Only runs with a verdict count. Runs that never recovered are counted separately."""
    records = [make_record(n, recovered=float(n)) for n in range(1, 101)]
    records += [
        make_record(101, "freeze-primary", 7.0),
        make_record(102, "freeze-primary", None, verdict="FAIL"),
        make_record(103, "freeze-primary", 99.0, verdict="UNKNOWN"),
        make_record(104, "stop-primary", verdict="SKIPPED"),
    ]
    assert summarize_soak(records).times == (
        RecoveryTimes("kill-primary", 100, 0, 50.0, 90.0, 99.0, 100.0, 5),
        RecoveryTimes("freeze-primary", 2, 1, 7.0, 7.0, 7.0, 7.0, 5),
    )
    assert summarize_soak(records).times[1].cells == ("freeze-primary", "2 (1 never)", *["7.00 s"] * 4, "5 s")


def test_term_overlap_across_drills_is_detected() -> None:
    first = make_record(1, trace=make_trace(make_term(1, until=30.0)))
    soak = summarize_soak([first, make_record(2, trace=make_trace(make_term(2)))])
    assert not first.trace or not first.trace.violations()
    assert (soak.overlaps, soak.findings[0][0]) == (1, "P5")
    assert "P5 is violated: two leadership terms overlap by 9.000 s: " in soak.lines[2]


def test_summary_reports_reconnects_and_missing_logs() -> None:
    interrupted = make_record(1, verdict="ABORTED", connection_lost=True, reconnects=2)
    soak = summarize_soak([interrupted, make_record(2, trace=make_trace(make_term(2), missing=("m3 is unreachable",)))])
    assert soak.lines[2:] == (
        "Incomplete: m3 is unreachable.",
        "2 connections lost and reopened; 1 drill aborted as a result.",
    )


def test_summary_is_json_serializable_and_empty_without_drills() -> None:
    assert json.loads(json.dumps(summarize_soak([make_record(1)]).to_json()))["elections"] == 1
    empty = summarize_soak([])
    assert (empty.drills, empty.elections, empty.times) == (0, 0, ())
