"""Test the snapshot commands against a real Consul, with the real scripts running over SSH."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.health.services import ServicesHealth
from fabfile.session.consul_client.ownership import cluster_fingerprint
from fabfile.session.context import Session
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupPolicies, BackupPolicy
from nexus_agents.protocol.codec import to_data
from tests.sim.consul_model.backends import RealConsul
from tests.support.cli_types import RunCli
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, volume_hosts

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield server


@pytest.fixture
def hosts(consul: RealConsul, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumeHosts]:
    """A cluster with a state directory and secrets. It has a primary, and all services are ready."""
    consul.call("DELETE", "/v1/kv/?recurse")
    with volume_hosts(tmp_path) as started:

        def connect(_: object) -> Session:
            connected = Session(started.session.cluster)
            connected["m1"].http = Api(consul)  # type: ignore[assignment]
            return connected

        (tmp_path / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 192.0.2.1, roles: [manager]}}\n")
        monkeypatch.chdir(tmp_path)
        monkeypatch.delenv("NEXUS_HOSTS", raising=False)
        monkeypatch.setenv("NEXUS_STATE", str(tmp_path / "state-root"))
        monkeypatch.setattr(
            "fabfile.operations.cluster.commands.snapshot.Session", connect
        )  # ignores the hosts in hosts.yml
        monkeypatch.setattr(
            "fabfile.operations.cluster.commands.snapshot.fetch_services_health",
            lambda _: ServicesHealth(primary="m1", epoch=109),
        )
        monkeypatch.setattr("fabfile.operations.cluster.commands.snapshot.wait_until_converged", lambda *_: True)
        secrets = Vault(tmp_path / "state-root/c").ensure(started.session.cluster)
        consul.call("PUT", f"/v1/kv/{keys.OWNERSHIP}", {"cluster": cluster_fingerprint(secrets), "state": "owner"})
        yield started


@pytest.mark.slow
def test_snapshot_is_saved_listed_and_restored(hosts: VolumeHosts, run_cli: RunCli, consul: RealConsul) -> None:
    """The plan lists reverted and removed keys. Without confirmation, nothing is changed."""
    consul.call("PUT", "/v1/kv/mine", 1)
    assert run_cli("snapshot.list")[0] == 1
    code, _, err = run_cli("snapshot.save", "now.snap")
    assert (code, "Only the secrets of c can decrypt it" in err) == (0, True)
    assert run_cli("snapshot.save", "now.snap")[2].startswith("error: now.snap already exists")
    consul.call("PUT", "/v1/kv/mine", 2)
    consul.call("PUT", "/v1/kv/more", 2)
    code, _, err = run_cli("snapshot.restore", "now.snap")
    assert code == 1
    assert "now.snap: c as of an unknown time, epoch 0, 0 services\n" in err
    assert "  remove      1 of your own keys: more\n  revert      1 of your own keys: mine\n  keep " in err
    assert consul.call("GET", "/v1/kv/mine?raw")[2] == 2
    code, _, err = run_cli("snapshot.restore", "now.snap", "--yes")
    assert code == 0, err
    assert "m1 is primary, epoch 109" in err
    assert consul.call("GET", "/v1/kv/mine?raw")[2] == 1
    code, out, _ = run_cli("snapshot.list", "--json")
    (saved,) = json.loads(out)
    assert (code, saved["reason"], saved["hosts"]) == (0, "restore", ["m1"])
    assert f"to undo: inv snapshot.restore {saved['name']}" in err
    assert saved["name"] in run_cli("snapshot.list")[1]
    assert run_cli("snapshot.get", saved["name"], "before.snap")[0] == 0
    assert run_cli("snapshot.restore", "before.snap", "--yes")[0] == 0
    assert consul.call("GET", "/v1/kv/mine?raw")[2] == 2


@pytest.mark.slow
@pytest.mark.usefixtures("hosts")
def test_missing_images_come_before_missing_volumes(run_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fabfile.operations.cluster.commands.snapshot._supply_restored_versions", lambda *_: True)
    monkeypatch.setattr("fabfile.operations.cluster.commands.snapshot.volumes_to_restore", lambda *_: ["db-data"])
    run_cli("snapshot.save", "now.snap")
    err = run_cli("snapshot.restore", "now.snap", "--yes")[2]
    assert err.index("next: inv deploy") < err.index("next: inv volume.restore db-data")


@pytest.mark.usefixtures("hosts")
@pytest.mark.parametrize(
    ("argument", "message"),
    [("nothing", "file or snapshot not found"), ("hosts.yml", "hosts.yml is not a Consul snapshot")],
)
def test_restore_rejects_missing_or_invalid_snapshot(run_cli: RunCli, argument: str, message: str) -> None:
    code, _, err = run_cli("snapshot.restore", argument, "--yes")
    assert code == 1
    assert message in err
    assert "hint: " in err


@pytest.mark.usefixtures("hosts")
def test_restore_refuses_another_clusters_unencrypted_snapshot(run_cli: RunCli, consul: RealConsul) -> None:
    consul.call("PUT", f"/v1/kv/{keys.OWNERSHIP}", {"cluster": "another", "state": "owner"})
    Path("other.snap").write_bytes(Api(consul).request("GET", "/v1/snapshot", None, {}).body)
    code, _, err = run_cli("snapshot.restore", "other.snap", "--yes")
    assert (code, "not a snapshot of this cluster" in err) == (1, True)


@pytest.mark.usefixtures("hosts")
def test_takeover_needs_confirmation_and_outranks_the_last_owner(run_cli: RunCli, consul: RealConsul) -> None:
    path, future = f"/v1/kv/{keys.OWNERSHIP}", 9_000_000_000
    consul.call("PUT", path, {"state": "superseded", "generation": future})
    assert (run_cli("takeover")[0], consul.call("GET", f"{path}?raw")[2]["state"]) == (1, "superseded")
    for _ in range(2):
        assert run_cli("takeover", "--yes")[0] == 0
        stored = consul.call("GET", f"{path}?raw")[2]
        assert (stored["state"], stored["generation"]) == ("owner", future + 1)


@pytest.mark.usefixtures("hosts")
def test_takeover_restarts_the_backup_schedules(run_cli: RunCli, consul: RealConsul) -> None:
    """A first backup that fails would otherwise count as failing since the policy's creation, and wait for an hour."""
    path = f"/v1/kv/{keys.BACKUP_POLICIES}"
    policy = BackupPolicy(service="db", every=3600, keep=86400, destinations=("far",), since=1)
    consul.call("PUT", path, to_data(BackupPolicies(volumes={"data": policy})))
    consul.call("PUT", f"/v1/kv/{keys.OWNERSHIP}", {"state": "recovered"})
    assert run_cli("takeover", "--yes")[0] == 0
    assert consul.call("GET", f"{path}?raw")[2]["volumes"]["data"]["since"] > 1
