"""The goals of bench.postgres."""

from __future__ import annotations

import pytest

from tests.bench.postgres import Event, Pause, render_pauses


@pytest.mark.parametrize(
    ("seconds", "missing", "clouds", "is_met"),
    [(30, 0, False, True), (31, 0, False, False), (31, 0, True, True), (46, 0, True, False), (20, 1, False, False)],
)
def test_one_slow_run_or_one_lost_row_misses_a_goal(seconds: int, missing: int, clouds: bool, is_met: bool) -> None:
    runs = [Pause(20, 100, 0), Pause(20, 100, 0), Pause(seconds, 100, missing)]
    (_, goals), goals_met = render_pauses({Event.LEADER_LOST: runs}, clouds=clouds)
    assert (goals_met, "MISSED" not in goals) == (is_met, is_met)
