"""The leadership history in a drill's record, and its effect on the verdict."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.chaos.runner import execute
from fabfile.chaos.runner.execute import build_record
from fabfile.chaos.runner.prober import Observation
from fabfile.chaos.runner.state import DrillRun
from fabfile.chaos.verdict.record import DrillRecord, PrimaryChange
from fabfile.common.errors import HostError
from fabfile.health.history import ELECTED, LeadershipTerm, PrimaryAction, Trace
from tests.support.samples.drill_cluster import CLUSTER, plan

ACTIONS = tuple(PrimaryAction(10 * n, 100.0 * n, n, f"m{n}", f"s-{n}", ELECTED) for n in (1, 2, 3))
TERMS = tuple(LeadershipTerm(f"m{n}", n, f"s-{n}", 100.0 * n, 100.0 * n + 90, "its process exited") for n in (1, 2, 3))
CONSISTENT = Trace(ACTIONS, TERMS)
OLD_VIOLATION = replace(
    CONSISTENT, actions=(*ACTIONS[:1], PrimaryAction(11, 101.0, 1, "m3", "x", "place"), *ACTIONS[1:])
)  # long before the drill


def make_record(trace: Trace | HostError, monkeypatch: pytest.MonkeyPatch, name: str = "kill-primary") -> DrillRecord:
    """Build the record of a drill that began in epoch 2, was detected at once, and recovered."""

    def fetch_trace(_: object) -> Trace:
        if isinstance(trace, HostError):
            raise trace
        return trace

    monkeypatch.setattr(execute, "fetch_trace", fetch_trace)
    run = DrillRun(CLUSTER, plan(name, load=False), lambda *_: None, 0.0)
    run.observations += [Observation(t, t + 0.1, True) for t in (0.0, 5.0, 10.0)]
    run.primaries, run.fault_at_s, run.healed_at_s = [PrimaryChange("m2", 2, -1.0)], 4.0, 9.0
    run.detected_s, run.recovered_s = 1.0, 1.0
    session: Any = SimpleNamespace(reconnect_count=3)
    return build_record(run, session, 1.8e9, "", [], 1)


@pytest.mark.parametrize("name", ["kill-primary", "kill-service"])
def test_record_has_trace_from_first_epoch_and_reconnect_count(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    record = make_record(CONSISTENT, monkeypatch, name)
    assert (record.verdict, record.leadership_violations, record.reconnects) == ("PASS", (), 2)
    assert record.trace == replace(CONSISTENT, actions=ACTIONS[1:], terms=TERMS[1:])


@pytest.mark.parametrize("name", ["kill-primary", "kill-service"])
def test_overlapping_terms_fail_any_drill(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the actions are consistent and the fault is unrelated to the primary."""
    record = make_record(
        replace(CONSISTENT, terms=(*TERMS[:1], replace(TERMS[1], until=310.0), TERMS[2])), monkeypatch, name
    )
    assert record.verdict == "FAIL"
    assert "two leadership terms overlap by 10.000 s" in record.message


def test_violation_before_drill_fails_only_manager_drills(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only drills that affect a manager check the entire history."""
    assert make_record(OLD_VIOLATION, monkeypatch, "kill-primary").verdict == "FAIL"
    assert make_record(OLD_VIOLATION, monkeypatch, "kill-service").verdict == "PASS"


def test_unreadable_history_makes_only_manager_drills_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    error = HostError("cluster", "no manager is reachable")
    assert make_record(error, monkeypatch, "kill-primary").verdict == "UNKNOWN"
    record = make_record(error, monkeypatch, "kill-service")
    assert (record.verdict, record.leadership_violations, record.trace) == ("PASS", None, None)


def test_unreachable_manager_is_recorded_without_failing_drill(monkeypatch: pytest.MonkeyPatch) -> None:
    record = make_record(replace(CONSISTENT, missing=("m3 is unreachable",)), monkeypatch)
    assert record.verdict == "PASS"
    assert record.trace is not None
    assert record.trace.missing == ("m3 is unreachable",)
