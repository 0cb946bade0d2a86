"""Tests for `host.replace`, including resuming after an interruption at each step.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import pytest

from fabfile.operations.hosts import replace as hosts_replace
from nexus_agents.protocol import keys
from tests.support.cli_types import RunCli
from tests.support.hosts.volume_hosts import can_mount, volume_hosts
from tests.unit.operations.hosts import test_replace as unit_tests

steps = unit_tests.steps
machines = unit_tests.machines


@pytest.mark.slow
@pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
@pytest.mark.usefixtures("machines")
def test_no_service_starts_on_an_empty_disk_before_its_restore(
    tmp_path_factory: pytest.TempPathFactory, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    volumes = ("empty", "reattached", "missing")
    with volume_hosts(tmp_path_factory.mktemp("hosts")) as hosts:
        hosts.volume_dir("w1", "empty/lost+found").mkdir(parents=True)
        hosts.volume_dir("w1", "reattached/base").mkdir(parents=True)
        for name in volumes:
            hosts.consul.put(keys.VOLUMES.of(name), {"host": "w1", "hold": None})
        monkeypatch.setattr("fabfile.operations.hosts.commands.membership.backed_up_volumes", lambda *_: volumes)
        hold = hosts_replace.hold_empty_volumes
        monkeypatch.setattr(hosts_replace, "hold_empty_volumes", lambda _, *args: hold(hosts.session, *args))
        code, _, err = run_cli("host.replace", "w1", "192.0.2.9", "--leave-volumes", "--yes")
        assert code == 0, err
        assert [name for name in volumes if hosts.placement(name)["hold"]] == ["empty"]
