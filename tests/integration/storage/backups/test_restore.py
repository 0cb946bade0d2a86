"""Tests for listing and restoring backups, with restic and rest-server over real SSH."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError, RefusedError
from fabfile.config.model.cluster import BackupDestination
from fabfile.operations.hosts.restores import apply_host_restores, plan_host_restores
from fabfile.storage.backups import commands, repositories, restore
from fabfile.storage.volumes import context as volume_context
from fabfile.storage.volumes import plain, transfer
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import Destination, Keyring, SnapshotKind
from tests.integration.storage.volumes import test_commands
from tests.support.cli_types import RunCli
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, connect
from tests.support.local_servers import free_ports
from tests.support.polling import wait_for
from tests.support.restic import rest_server_binary, restic_binary

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")]
hosts = test_commands.hosts
BackUp = Callable[[str], None]


@pytest.fixture
def back_up(hosts: VolumeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BackUp]:
    """Yield a function that writes `data/note` and backs it up to `nearby`. The destination `down` is unreachable."""
    ports = dict(zip(("nearby", "down"), free_ports(2), strict=True))
    targets = {name: Destination(address="127.0.0.1", append_port=port, admin_port=port) for name, port in ports.items()}
    keyring = Keyring(master_key="key", destinations=targets)
    cluster = replace(hosts.session.cluster, backups=dict.fromkeys(ports, BackupDestination(host="m1")))
    monkeypatch.setattr("fabfile.storage.volumes.commands.Session", lambda _: connect(cluster, hosts.consul))
    for module in (commands, repositories, restore):
        monkeypatch.setattr(module, "load_keyring", lambda _: keyring)
    shutil.copy(restic_binary(), tmp_path / "lib/nexus/restic")
    hosts.consul.put(keys.DESIRED_SERVICES, {"services": {"db": test_commands.DB}})

    def restic(*args: str) -> None:
        env = keyring.credentials("nearby", "data").environment()
        subprocess.run([restic_binary(), "--no-cache", "--quiet", *args], cwd=hosts.volume_dir("w1"), env=env, check=True)

    def save(text: str) -> None:
        hosts.volume_dir("w1", "data/note").write_text(text)
        restic("backup", "--tag", SnapshotKind.FILES.tag, "data")

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports["nearby"])) == 0

    options = ["--no-auth", f"--path={tmp_path}/repositories", f"--listen=127.0.0.1:{ports['nearby']}"]
    with subprocess.Popen([rest_server_binary(), *options]) as server:
        try:
            wait_for(is_listening)
            restic("init")
            yield save
        finally:
            server.kill()


def test_unreachable_repository_is_a_data_risk(hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli) -> None:
    back_up("saved")
    code, out, _ = run_cli("volume.backups", "data", "--json")
    (listed,) = json.loads(out)["backups"]
    assert (code, list(json.loads(out)["errors"])) == (1, ["down"])
    assert listed["id"][:8] in run_cli("volume.backups", "data", "--from", "nearby")[1]
    assert run_cli("volume.backups", "other", "--from", "nearby")[:2] == (0, "")
    assert "found no backup" not in run_cli("volume.backups", "data", "--from", "down")[2]
    restore_on_w2 = ("volume.restore", "data", "--host", "w2", "--yes", "--json")
    code, _, err = run_cli(*restore_on_w2)
    assert (code, "--accept-risk unreadable:data:down" in err, hosts.names("w2")) == (1, True, []), err
    code, out, err = run_cli(*restore_on_w2, "--accept-risk", "unreadable:data:down")
    assert code == 0, err
    assert json.loads(out) == {"name": "data", "host": "w2", "backup": listed, "waiting_for": []}
    assert hosts.volume_dir("w2", "data/note").read_text() == "saved"
    assert [name.partition("-")[0] for name in hosts.names("w1")] == ["data.moved"]


def test_restore_of_an_older_backup_recommends_a_new_one(back_up: BackUp, run_cli: RunCli) -> None:
    back_up("good")
    back_up("bad")
    listed = json.loads(run_cli("volume.backups", "data", "--from", "nearby", "--json")[1])["backups"]
    results = [run_cli("volume.restore", "data", "--from", "nearby", "--at", entry["id"], "--yes") for entry in listed]
    assert [(code, "volume.backup data" in err) for code, _, err in results] == [(0, True), (0, False)]


def test_restore_after_a_shrink_requires_a_choice(hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli) -> None:
    """No primary has seen these backups, as in the seconds after one, or in a recovered cluster."""
    for text in ("x" * 9_000_000, "", ""):
        back_up(text)
    good = json.loads(run_cli("volume.backups", "data", "--from", "nearby", "--json")[1])["backups"][0]["id"][:8]
    code, _, err = run_cli("volume.restore", "data", "--from", "nearby", "--yes")
    assert (code != 0, good in err, hosts.names("w1")) == (True, True, ["data"]), err
    assert run_cli("volume.restore", "data", "--from", "nearby", "--at", good, "--yes")[0] == 0
    assert hosts.volume_dir("w1", "data/note").stat().st_size == 9_000_000


def test_rerun_uses_the_same_backup_and_keeps_writes_after_the_commit(
    hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments, note = ("volume.restore", "data", "--from", "nearby", "--yes"), hosts.volume_dir("w1", "data/note")

    def disconnect(*_: object) -> None:
        raise HostError("w1", "the connection was lost")

    back_up("good")
    with monkeypatch.context() as patch:
        patch.setattr(volume_context, "wait_until_unused", disconnect)
        assert "the connection was lost" in run_cli(*arguments)[2]
    assert (hosts.names("w1"), hosts.placement("data")) == (["data"], {"host": "w1", "hold": None})
    back_up("newer")
    with monkeypatch.context() as patch:
        patch.setattr("fabfile.storage.volumes.downtime.wait_until_converged", lambda *_: False)
        assert (run_cli(*arguments)[0], note.read_text()) == (1, "good")
    note.write_text("written after the commit")
    assert (run_cli(*arguments)[0], note.read_text()) == (0, "written after the commit")
    assert (run_cli(*arguments)[0], note.read_text()) == (0, "newer")


def test_services_stay_stopped_until_a_commit_is_recorded(
    hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next run would replace what they write."""
    arguments, note = ("volume.restore", "data", "--from", "nearby", "--yes"), hosts.volume_dir("w1", "data/note")

    def disconnect(*_: object) -> None:
        raise HostError("w1", "the connection was lost")

    def lose_response(*args: Any) -> None:
        transfer.run_volume_script(*args)
        disconnect()

    back_up("good")
    note.write_text("bad")
    for module, step, failure in (
        (plain, "run_volume_script", lose_response),
        (volume_context, "wait_until_unused", disconnect),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(module, step, failure)
            code, _, err = run_cli(*arguments)
        assert (code, note.read_text(), bool(hosts.placement("data")["hold"])) == (1, "good", True)
        assert "data is still held" in err
    assert (run_cli(*arguments)[0], hosts.placement("data")) == (0, {"host": "w1", "hold": None})


def test_abandoned_restore_of_lost_data_does_not_hide_newer_backups(
    hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = ("volume.restore", "data", "--host", "w2", "--from", "nearby", "--yes")
    data, away = hosts.volume_dir("w1", "data"), hosts.volume_dir("w1", ".away")

    def disconnect(*_: object) -> None:
        raise HostError("w2", "the connection was lost")

    back_up("before the first outage")
    data.rename(away)
    with monkeypatch.context() as patch:
        patch.setattr(volume_context, "wait_until_unused", disconnect)
        assert "the connection was lost" in run_cli(*arguments)[2]
    away.rename(data)
    back_up("before the second outage")
    data.rename(away)
    assert run_cli(*arguments)[0] == 0
    assert hosts.volume_dir("w2", "data/note").read_text() == "before the second outage"


def test_confirmed_backup_is_restored_although_a_newer_one_has_appeared(hosts: VolumeHosts, back_up: BackUp) -> None:
    """`host.remove`, `host.replace` and `recover` take other steps between the confirmation and the restore."""
    back_up("confirmed")
    [plan] = plan_host_restores(hosts.session.cluster, {"data": "w2"})
    assert [risk.id for risk in plan.risks] == ["unreadable:data:down"]
    back_up("newer")
    apply_host_restores(hosts.session.cluster, [plan])
    assert hosts.volume_dir("w2", "data/note").read_text() == "confirmed"


def test_confirmed_backup_never_replaces_data_that_has_returned(hosts: VolumeHosts, back_up: BackUp) -> None:
    back_up("old")
    data, away = hosts.volume_dir("w1", "data"), hosts.volume_dir("w1", "away")
    data.rename(away)
    [plan] = plan_host_restores(hosts.session.cluster, {"data": "w2"})
    away.rename(data)
    with pytest.raises(RefusedError, match="has data again"):
        apply_host_restores(hosts.session.cluster, [plan])


def test_slow_clock_of_the_operator_hides_no_backup(
    hosts: VolumeHosts, back_up: BackUp, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up("saved")
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() - 3600)
    for at in ("latest", "0s"):
        code, _, err = run_cli("volume.restore", "data", "--from", "nearby", "--at", at, "--yes")
        assert code == 0, err
