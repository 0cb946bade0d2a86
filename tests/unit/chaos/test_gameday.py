"""Gamedays: when they stop early, their summary and their exit code."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.chaos import gameday
from fabfile.chaos import operations as chaos_operations
from fabfile.chaos.faults.schedule import select_drills
from fabfile.chaos.report.files import save_gameday
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.common.errors import HostError, LockBusyError
from fabfile.health.history import LeadershipTerm, Trace
from tests.support.samples.cluster import make_cluster

THREE_DRILLS = select_drills(["kill-primary"], [], 3)
Drill = Callable[[], DrillRecord]
RunGameday = Callable[..., list[DrillRecord]]


def drill_returning(verdict: Any, **fields: Any) -> Drill:
    return lambda: DrillRecord("kill-primary", verdict, 1.8e9, cluster="shop", **fields)


def drill_raising(error: Exception) -> Drill:
    def drill() -> DrillRecord:
        raise error

    return drill


@pytest.fixture
def run_gameday(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> RunGameday:
    """Return a function that runs the given drills in order. `unsteady` lists the cluster's problems after each."""

    def start(*drills: Drill, unsteady: tuple[str, ...] = ()) -> list[DrillRecord]:
        pending = list(drills)
        plan = SimpleNamespace(unmanaged_containers=(), down_services=())
        monkeypatch.setattr(chaos_operations, "prepare_drill", lambda *_: SimpleNamespace(plan=plan))
        monkeypatch.setattr(chaos_operations, "run_prepared_drill", lambda *_: (pending.pop(0)(), tmp_path))
        monkeypatch.setattr("fabfile.chaos.gameday.wait_until_settled", lambda *_: unsteady)
        cluster = replace(make_cluster(m1="manager"), state=tmp_path)
        session: Any = SimpleNamespace(cluster=cluster, reconnect_count=0)
        return gameday.run_gameday(session, THREE_DRILLS, True)[0]

    return start


def test_gameday_continues_after_lost_connection(run_gameday: RunGameday) -> None:
    """The connection may drop during a drill or before it, or leave a stale lock behind."""
    records = run_gameday(
        drill_returning("ABORTED", connection_lost=True),
        drill_raising(HostError("m1", "timed out")),
        drill_returning("PASS", recovered_s=1.0),
    )
    assert [r.verdict for r in records] == ["ABORTED", "UNKNOWN", "PASS"]
    records = run_gameday(
        drill_raising(LockBusyError("ann@laptop holds the cluster lock")), drill_returning("PASS"), drill_returning("PASS")
    )
    assert [r.verdict for r in records] == ["UNKNOWN", "PASS", "PASS"]


def test_gameday_stops_after_abort_or_unsteady_cluster(run_gameday: RunGameday) -> None:
    records = run_gameday(drill_returning("PASS"), drill_returning("ABORTED"))
    assert [(r.verdict, r.message) for r in records][1:] == [
        ("ABORTED", ""),
        ("UNKNOWN", "not run: the earlier drill kill-primary was aborted"),
    ]
    records = run_gameday(drill_returning("ABORTED", connection_lost=True), unsteady=("m2 is not a voter",))
    assert [r.verdict for r in records] == ["ABORTED", "UNKNOWN", "UNKNOWN"]


def test_summary_appears_in_text_json_page_and_trace_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    records = [drill_returning("PASS", recovered_s=float(n), leadership_violations=(), trace=Trace())() for n in (1, 2, 3)]
    page = save_gameday(tmp_path, records)
    gameday.show_gameday(records, page, json=False)
    output = capsys.readouterr().out
    assert "kill-primary  3     2.00 s  3.00 s  3.00 s  3.00 s" in output
    assert "3 drills in 0.0 h: 3 PASS." in output
    assert "0 elections of a new primary, 0 overlaps; checked 0 actions" in output
    gameday.show_gameday(records, page, json=True)
    value = json.loads(capsys.readouterr().out)
    assert (value["summary"]["verdicts"], len(value["drills"])) == ({"PASS": 3}, 3)
    assert "0 overlaps" in page.read_text()
    assert json.loads(page.with_suffix(".trace").read_text())["actions"] == []


def test_term_overlap_across_passed_drills_fails_gameday() -> None:
    first = drill_returning("PASS", trace=Trace((), (LeadershipTerm("m1", 1, "s-1", 0.0, 9.0),)))()
    second = drill_returning("PASS", trace=Trace((), (LeadershipTerm("m2", 2, "s-2", 5.0, 9.0),)))()
    assert gameday.gameday_exit_code([first]) == gameday.gameday_exit_code([second]) == 0
    assert gameday.gameday_exit_code([first, second]) == 1
