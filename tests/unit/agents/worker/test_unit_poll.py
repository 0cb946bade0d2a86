"""Test when the worker polls systemd for unit states."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from nexus_agents.worker import systemd
from nexus_agents.worker.lifecycle import Unit
from nexus_agents.worker.unit_poll import UnitPoller

RUNNING = Unit("r1", "active", 0, os.getpid())


def make_poller(unit: Unit, monkeypatch: pytest.MonkeyPatch) -> tuple[UnitPoller, Mock]:
    list_units = Mock(return_value=({"web": unit, "other": RUNNING}, {}))
    monkeypatch.setattr(systemd, "list_units", list_units)
    poller = UnitPoller()
    poller.read(0)
    list_units.reset_mock()
    return poller, list_units


def test_idle_worker_polls_every_fifth_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cached reading keeps its timestamp, which CPU usage is computed from."""
    poller, list_units = make_poller(RUNNING, monkeypatch)
    assert [poller.read(at).at for at in range(1, 7)] == [0, 0, 0, 0, 5, 5]
    list_units.assert_called_once_with()


@pytest.mark.parametrize(
    "unit", [Unit("r1", "activating", 0, 1), Unit("r1", "failed"), Unit("r1", "active", 0, 1, queued=True)]
)
def test_unit_that_is_not_running_is_polled_every_tick(unit: Unit, monkeypatch: pytest.MonkeyPatch) -> None:
    poller, list_units = make_poller(unit, monkeypatch)
    poller.read(1)
    list_units.assert_called_once_with(["web"])


def test_unit_stays_invalid_after_failed_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cached reading predates a step, which would then be executed twice."""
    poller, list_units = make_poller(RUNNING, monkeypatch)
    poller.invalidate(["web"])
    list_units.side_effect = systemd.SystemdError
    for at in (1, 2):
        with pytest.raises(systemd.SystemdError):
            poller.read(at)
