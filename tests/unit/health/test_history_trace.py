"""Leadership traces: parsing the managers' term logs, checking them against Consul's events, and merging."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.health.guarantees import TRACE_GUARANTEES
from fabfile.health.history import (
    CLOCK_TOLERANCE,
    ELECTED,
    LeadershipTerm,
    PrimaryAction,
    Trace,
    build_trace,
    merge_traces,
    parse_term_log,
)
from nexus_agents.orchestrator.election.term_log import TermLog

TERMS = (
    LeadershipTerm("m1", 1, "s-1", 100.0, 110.0, "resigned: stopped"),
    LeadershipTerm("m2", 2, "s-2", 110.1, 120.0, "its process exited"),
    LeadershipTerm("m1", 3, "s-3", 120.2, 133.0),
)
ACTIONS = tuple(PrimaryAction(10 * term.epoch, term.since, term.epoch, term.host, term.session, ELECTED) for term in TERMS)
CONSISTENT = Trace(ACTIONS, TERMS)


def violations(trace: Trace) -> list[tuple[str, str]]:
    return [(f.guarantee, f.text) for f in trace.violations()]


def test_consecutive_terms_have_no_violations() -> None:
    assert violations(CONSISTENT) == []
    assert violations(Trace()) == []
    assert CONSISTENT.counts == "3 actions in 3 epochs, 3 terms of 2 managers"


def test_term_overlap_beyond_clock_error_is_reported() -> None:
    overlapping = replace(CONSISTENT, terms=(replace(TERMS[0], until=112.0), *TERMS[1:]))
    assert violations(overlapping) == [
        (
            "P5",
            "two leadership terms overlap by 1.900 s: m1 (epoch 1, 100.000 to 112.000) and m2 (epoch 2, 110.100 to 120.000)",
        )
    ]
    assert violations(replace(overlapping, clock_error=2.0)) == []
    assert violations(replace(CONSISTENT, terms=(replace(TERMS[0], until=110.1 + CLOCK_TOLERANCE), *TERMS[1:]))) == []


def test_stopped_clock_excuses_overlap_only_up_to_its_duration() -> None:
    """Guarantee P5 makes an exception for a stopped clock."""
    suspended = replace(TERMS[0], until=115.0, step=5.0)
    assert violations(replace(CONSISTENT, terms=(suspended, *TERMS[1:]))) == []
    assert [p for p, _ in violations(replace(CONSISTENT, terms=(replace(suspended, step=4.0), *TERMS[1:])))] == ["P5"]


def test_reused_epoch_is_detected_from_term_log() -> None:
    """After a snapshot restore Consul knows only one holder, but the earlier holder's log still has the term."""
    duplicate = LeadershipTerm("m3", 2, "s-9", 500.0, 503.0, "its process exited")
    assert [p for p, _ in violations(replace(CONSISTENT, terms=(*TERMS, duplicate)))] == ["P3", "P3"]
    findings = violations(Trace(ACTIONS, (duplicate,)))
    assert findings == [
        ("P3", "epoch 2 was used twice: m3 (epoch 2, 500.000 to 503.000) and elected by m2 (epoch 2, index 20)")
    ]


def test_violations_cover_exactly_the_trace_guarantees() -> None:
    actions = [
        *ACTIONS,
        PrimaryAction(35, 133.0, 1, "m1", "s-1", "place"),
        PrimaryAction(36, 134.0, 3, "m2", "s-2", "place"),
    ]
    assert {p for p, _ in violations(replace(CONSISTENT, actions=tuple(actions)))} == set(TRACE_GUARANTEES)


def script_output(log_text: str, now: float, up: float) -> str:
    return f"now {now}\nup {up}\n" + "\n".join(line.rstrip() for line in log_text.split("\n") if line.strip())


def test_parses_term_log_written_by_orchestrator(tmp_path_factory: pytest.TempPathFactory) -> None:
    """`script_output` reproduces the format of leadership-terms.sh."""
    path = tmp_path_factory.mktemp("state") / "leadership-terms"
    log = TermLog(path)
    log.begin(4, "s-4", 3.0)
    log.end("resigned: stopped")
    log.begin(6, "s-6", 3.0)
    entry = json.loads(path.read_text().split("\n")[1])
    record = parse_term_log("m1", script_output(path.read_text(), entry["since"], entry["since"] - entry["clock_origin"]))
    assert [(term.host, term.epoch, term.session, term.ended, term.step) for term in record.terms] == [
        ("m1", 4, "s-4", "resigned: stopped", 0.0),
        ("m1", 6, "s-6", "", 0.0),
    ]
    assert record.terms[1].until - record.terms[1].since == pytest.approx(3.0, abs=0.01)
    assert not record.error


def log_line(**changes: object) -> str:
    return json.dumps(
        {"epoch": 4, "session": "s", "since": 1000.0, "until": 1003.0, "end_reason": "", "clock_origin": 900.0, **changes}
    )


def test_wall_clock_step_is_recorded_on_term() -> None:
    """Small measurement differences are not a step, and terms from an earlier boot cannot be checked."""
    for up, step in ((200.0, 0.0), (199.9, 0.0), (194.0, 6.0), (50.0, 0.0)):
        record = parse_term_log("m1", f"now 1100.0\nup {up}\n{log_line()}")
        assert record.terms[0].step == step, up
    trace = build_trace([], [("m1", parse_term_log("m1", f"now 1100.0\nup 194.0\n{log_line()}"), 1100.0)], [])
    assert trace.notes == ("the clock of m1 was stepped or stopped by 6.0 s",)


@pytest.mark.parametrize(
    "corrupt",
    [
        "{",
        "[]",
        "3",
        log_line(epoch="4"),
        log_line(epoch=True),
        log_line(epoch=-1),
        log_line(since=None),
        log_line(until=1e300),
        log_line(until=float("nan")),
        log_line(session=3),
        log_line(end_reason=None),
        '{"epoch": 4}',
        "[" * 100_000,
    ],
)
def test_corrupt_log_line_is_reported_and_others_are_parsed(corrupt: str) -> None:
    record = parse_term_log("m1", f"now 1100.0\nup 200.0\n{corrupt}\n{log_line(epoch=9)}\n")
    assert [term.epoch for term in record.terms] == [9]
    assert record.error == "1 line of its leadership log cannot be read"


def test_trace_reports_missing_logs_clock_skew_and_pruned_events() -> None:
    old = parse_term_log("m2", "now 1000.0\nup 50.0\nnone\n")
    ahead = parse_term_log("m1", f"now 1002.0\nup 102.0\n{log_line()}")
    trace = build_trace(ACTIONS[1:], [("m1", ahead, 1000.0), ("m2", old, 1000.0)], ["m3 is unreachable"])
    assert trace.missing == (
        "m3 is unreachable",
        "m2: no leadership log: its orchestrator has not started (inv doctor)",
    )
    assert trace.notes == ("the managers' clocks are 2.0 s apart, so an overlap below 2.5 s is undetectable",)
    assert trace.clock_error == 2.5
    assert trace.start_note == "recorded since epoch 2, 1970-01-01 00:01:50 UTC"
    assert CONSISTENT.start_note == ""
    assert Trace().start_note == "no election is recorded"


def test_since_epoch_keeps_older_terms_only_if_they_overlap() -> None:
    part = CONSISTENT.since_epoch(2)
    assert [a.epoch for a in part.actions] == [2, 3]
    assert [term.epoch for term in part.terms] == [2, 3]
    overlapping = replace(CONSISTENT, terms=(replace(TERMS[0], until=112.0), *TERMS[1:])).since_epoch(2)
    assert [p for p, _ in violations(overlapping)] == ["P5"]


def test_merge_deduplicates_and_prefers_ended_terms() -> None:
    open_term = replace(TERMS[1], until=113.0, ended="")
    first = Trace(ACTIONS[:2], (TERMS[0], open_term), ("m3 is unreachable",))
    second = Trace(ACTIONS[1:], TERMS[1:], clock_error=1.0)
    for parts in ((first, second), (second, first)):
        assert merge_traces(parts) == replace(CONSISTENT, missing=("m3 is unreachable",), clock_error=1.0)
    assert merge_traces([]) == Trace()


@st.composite
def consistent_traces(draw: st.DrawFn) -> Trace:
    """Generate consecutive terms, each of which ends before the next begins."""
    at, epoch, terms = 1e9, 0, list[LeadershipTerm]()
    for number in range(draw(st.integers(1, 8))):
        epoch += draw(st.integers(1, 3))
        duration, pause = draw(st.floats(0.01, 100)), draw(st.floats(0, 10))
        host = draw(st.sampled_from(["m1", "m2", "m3"]))
        terms.append(LeadershipTerm(host, epoch, f"s{number}", at, at + duration, "end_reason"))
        at += duration + pause
    actions = [PrimaryAction(10 * term.epoch, term.since, term.epoch, term.host, term.session, ELECTED) for term in terms]
    return Trace(tuple(actions), tuple(terms))


@given(consistent_traces(), st.data())
def test_every_overlap_is_detected_without_false_positives(trace: Trace, data: st.DataObject) -> None:
    assert violations(trace) == []
    pairs = [(a, b) for a, b in pairwise(trace.terms) if a.host != b.host and b.until - b.since > 2 * CLOCK_TOLERANCE]
    if pairs:
        a, b = data.draw(st.sampled_from(pairs))
        overlapping = replace(a, until=b.since + 1.5 * CLOCK_TOLERANCE)
        terms = tuple(overlapping if term == a else term for term in trace.terms)
        assert "P5" in {p for p, _ in violations(replace(trace, terms=terms))}
