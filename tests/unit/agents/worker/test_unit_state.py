"""How the worker reads the state of a unit."""

from __future__ import annotations

import pytest

from nexus_agents.worker.systemd import effective_state

STALLED = {"ActiveState": "activating", "SubState": "auto-restart-queued", "Job": "", "MainPID": "0", "ControlPID": "0"}


@pytest.mark.parametrize("changes", [{}, {"SubState": "start"}, {"Job": "0"}, {"ActiveState": "reloading"}])
def test_unit_that_nothing_will_move_on_has_failed(changes) -> None:
    assert effective_state(STALLED | changes) == "failed"


@pytest.mark.parametrize("changes", [{"Job": "812"}, {"MainPID": "7"}, {"ControlPID": "7"}, {"SubState": "auto-restart"}])
def test_unit_on_its_way_is_left_alone(changes) -> None:
    assert effective_state(STALLED | changes) == "activating"
