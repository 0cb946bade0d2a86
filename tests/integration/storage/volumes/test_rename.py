"""Tests for `volume.rename`.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import BackupDestination
from fabfile.config.model.service import Service, Services, desired_services
from fabfile.storage.backups import repositories
from fabfile.storage.volumes import rename, store
from nexus_agents.backups.restic import Restic
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import Keyring
from nexus_agents.protocol.codec import encode, to_data
from nexus_agents.protocol.ownership import Ownership, OwnershipState
from nexus_agents.protocol.volumes import VolumeHold
from tests.integration.storage.backups import test_restore
from tests.support.cli_types import RunCli
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.script_host import tree
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, connect
from tests.support.restic import restic_binary
from tests.unit.storage.volumes.test_rename import COMMAND, deployed, encoded, service

hosts, back_up = test_restore.hosts, test_restore.back_up
needs_mounts = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
RENAME = (*COMMAND.split(), "--yes")


@pytest.fixture
def api(hosts: VolumeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "consul").mkdir()
    with real_consul(tmp_path / "consul") as server:
        api: Any = Api(server)
        for key, value in encoded(deployed("data")).items():
            api.request("PUT", f"/v1/kv/{key}", value, {})
        monkeypatch.setattr("fabfile.storage.volumes.commands.Session", lambda _: connect(hosts.session.cluster, api))
        monkeypatch.setattr(store, "member_liveness", lambda _: hosts.consul.members)
        yield api


def stored(api: Api) -> dict[str, Any]:
    def get(path: str) -> Any:
        return json.loads(api.request("GET", f"/v1/kv/{path}", None, {}).body)

    return {key: get(f"{key}?raw") for key in get("nexus/?keys") if key in deployed("data") | deployed("notes")}


@needs_mounts
@pytest.mark.slow
@pytest.mark.parametrize("step", ["wait_until_unused", "_stop_services", "run_volume_script", "_switch"])
def test_interrupted_rename_is_resumed(hosts: VolumeHosts, api: Api, run_cli: RunCli, step: str) -> None:
    files, original = tree(hosts.volume_dir("w1", "data")), getattr(rename, step)

    def fail_afterwards(*args: object) -> None:
        original(*args)
        raise HostError("w1", "the connection was lost")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rename, step, fail_afterwards)
        assert "the connection was lost" in run_cli(*RENAME)[2]
    if step == "wait_until_unused":
        assert stored(api) == to_data(deployed("data"))
    elif step != "_switch":
        assert run_cli("volume.remove", "notes", "--yes")[0] == run_cli("volume.move", "data", "w1", "--yes")[0] == 1
        assert all(stored(api)[keys.VOLUMES.of(name)]["hold"] for name in ("data", "notes"))
    for _ in range(2):
        assert run_cli(*RENAME)[0] == 0
        assert stored(api) == to_data(deployed("notes"))
        assert (hosts.names("w1"), tree(hosts.volume_dir("w1", "notes"))) == (["notes"], files)


@pytest.fixture
def keyring(hosts: VolumeHosts, back_up: test_restore.BackUp, api: Any, monkeypatch: pytest.MonkeyPatch) -> Keyring:
    """Leave the cluster only the destination `nearby`, because a rename needs all of them."""
    cluster = replace(hosts.session.cluster, backups={"nearby": BackupDestination(host="m1")})
    monkeypatch.setattr("fabfile.storage.volumes.commands.Session", lambda _: connect(cluster, api))
    keyring = repositories.load_keyring(cluster)
    keyring = replace(keyring, destinations={name: keyring.destinations[name] for name in cluster.backups})
    monkeypatch.setattr("fabfile.storage.backups.rename.load_keyring", lambda _: keyring)
    return keyring


@needs_mounts
@pytest.mark.slow
def test_backup_that_lacks_data_stops_the_rename(
    hosts: VolumeHosts, back_up: test_restore.BackUp, keyring: Keyring, run_cli: RunCli
) -> None:
    back_up("first")
    max(Path("repositories/volume-data/data").glob("*/*"), key=lambda path: path.stat().st_size).unlink()
    Restic(keyring.credentials("nearby", "data"), binary=restic_binary()).run("repair", "index")
    code, _, err = run_cli(*RENAME)
    assert (code, hosts.names("w1"), "not found" in err) == (1, ["data"], True), err


@needs_mounts
@pytest.mark.slow
@pytest.mark.usefixtures("keyring")
def test_backups_follow_a_rename_and_its_reversal(
    hosts: VolumeHosts, back_up: test_restore.BackUp, api: Any, run_cli: RunCli
) -> None:
    def times(name: str) -> list[float]:
        return [backup["at"] for backup in json.loads(run_cli("volume.backups", name, "--json")[1])["backups"]]

    back_up("first")
    back_up("second")
    history = times("data")
    hosts.volume_dir("w1", "data/note").write_text("changed")
    api.request("PUT", f"/v1/kv/{keys.OWNERSHIP}", encode(Ownership(cluster="c", state=OwnershipState.RECOVERED)), {})
    assert (run_cli(*RENAME)[0], Path("repositories/volume-notes").exists()) == (1, False)
    api.request("DELETE", f"/v1/kv/{keys.OWNERSHIP}", None, {})
    code, _, err = run_cli(*RENAME)
    assert (code, times("notes")) == (0, history), err
    assert run_cli("volume.restore", "notes", "--yes")[0] == 0
    assert run_cli("volume.rename", "notes", "data", "--yes")[0] == 0
    assert (times("data"), hosts.volume_dir("w1", "data/note").read_text()) == (history, "second")


@needs_mounts
@pytest.mark.slow
def test_rename_survives_the_deploy_of_another_application(
    api: Any, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, other = api.request, Service(name="blog_web", app="blog", command=("web",))
    pending = [desired_services(Services((service("data"), other)))]

    def deploy_first(method: str, target: str, body: Any, headers: Any) -> Any:
        if pending and '"cas"' in str(body) and keys.DESIRED_SERVICES in str(body):
            request("PUT", f"/v1/kv/{keys.DESIRED_SERVICES}", encode(pending.pop()), {})
        return request(method, target, body, headers)

    monkeypatch.setattr(api, "request", deploy_first)
    assert run_cli(*RENAME)[0] == 0
    assert stored(api)[keys.DESIRED_SERVICES] == to_data(desired_services(Services((service("notes"), other))))


@needs_mounts
def test_rename_continues_if_the_primary_lifts_the_hold_of_a_killed_one(
    hosts: VolumeHosts, api: Api, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    def place(hold: VolumeHold | None) -> None:
        key = keys.VOLUMES.of("data")
        api.request("PUT", f"/v1/kv/{key}", encode(replace(deployed("data")[key], hold=hold)), {})

    def lift_and_check(*args: Any) -> None:
        place(None)
        original(*args)

    place(VolumeHold(reason="renaming it", since=1, command=COMMAND, session="ended", releasable=True))
    original = rename.require_safe_layout
    monkeypatch.setattr(rename, "require_safe_layout", lift_and_check)
    code, _, errors = run_cli(*RENAME)
    assert code == 0, errors
    assert stored(api) == to_data(deployed("notes"))
