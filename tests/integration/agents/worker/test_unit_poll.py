"""Test when the worker polls systemd for unit states.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess

import pytest

from nexus_agents.worker.lifecycle import Unit
from tests.unit.agents.worker.test_unit_poll import RUNNING, make_poller


def test_process_exit_invalidates_only_its_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        poller, list_units = make_poller(Unit("r1", "active", 0, process.pid), monkeypatch)
        poller.read(1)
    list_units.return_value = {}, {}
    assert poller.read(2).units == {"other": RUNNING}
    list_units.assert_called_once_with(["web"])
