"""The goals and the partial results of bench.postgres."""

from __future__ import annotations

import pytest

from tests.bench.postgres import Event, Pause, Results, render_backups, render_pauses


@pytest.mark.parametrize(
    ("seconds", "missing", "clouds", "is_met"),
    [(30, 0, False, True), (31, 0, False, False), (31, 0, True, True), (46, 0, True, False), (20, 1, False, False)],
)
def test_one_slow_run_or_one_lost_row_misses_a_goal(seconds: int, missing: int, clouds: bool, is_met: bool) -> None:
    runs = [Pause(20, 100, 0), Pause(20, 100, 0), Pause(seconds, 100, missing)]
    (_, goals), goals_met = render_pauses({Event.LEADER_LOST: runs}, clouds=clouds)
    assert (goals_met, "MISSED" not in goals) == (is_met, is_met)


@pytest.mark.parametrize(("rate", "seconds", "is_met"), [(90, 15, True), (89, 15, False), (90, 16, False)])
def test_slow_writes_or_a_slow_restore_miss_a_goal(rate: int, seconds: int, is_met: bool) -> None:
    parts, goals_met = render_backups([(100, rate)], {"by hand": 10, "--at TIME": seconds, "the dump": 99})
    assert (goals_met, "MISSED" not in parts[-1]) == (is_met, is_met)


def test_results_are_saved_after_each_step_and_survive_a_failure() -> None:
    saved: list[list[str]] = []
    results = Results("setup", clouds=False, progress=print, save=saved.append)
    with results.step("first"):
        results.pauses[Event.LEADER_LOST] = [Pause(21.5, 100, 0)]
    with results.step("second"):
        results.is_finished = True
        raise KeyError("etcd")
    marks = [[mark in "".join(parts) for mark in ("21.5", "INCOMPLETE", "FAILED: second")] for parts in saved]
    assert marks == [[True, True, False], [True, False, True]]
    assert not results.render()[1]
