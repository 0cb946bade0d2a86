"""Test restoring a snapshot, with the real scripts running over SSH and one real Consul server as the managers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pyrage import x25519

from fabfile.common.errors import HostError, NexusError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import BackupDestination
from fabfile.deploy.rollout.new_managers import read_service_keys, require_no_orphaned_workers, seed_epoch
from fabfile.operations.cluster.restore import restore_snapshot
from fabfile.operations.cluster.restore_plan import RESTORE_EPOCH_GAP
from fabfile.session.consul_client import snapshots
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.published_backups import publish_repositories
from fabfile.session.consul_client.snapshot_format import parse_snapshot
from fabfile.session.consul_client.stored_state import NEW_MANAGERS_EPOCH_GAP
from fabfile.session.ssh.consul_http import HttpResponse
from nexus_agents.protocol import keys
from nexus_agents.protocol.access import DeployKey, KeyList
from nexus_agents.protocol.codec import to_data
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.real_api import Api, real_consul
from tests.support.hosts.volume_hosts import VolumeHosts, can_mount, volume_hosts
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.refusals import refused
from tests.support.samples.cluster import SECRETS

pytestmark = pytest.mark.skipif(not can_mount(), reason="needs root and mount namespaces")
SECRETS_WITH_KEY = replace(SECRETS, management=None, snapshots=str(x25519.Identity.generate()))
ASSIGNMENT_KEY = keys.ASSIGNMENTS.of("w1")
WEB = to_data(make_spec())


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield server


@pytest.fixture
def hosts(consul: RealConsul, tmp_path: Path) -> Iterator[VolumeHosts]:
    """One manager, two workers, and an empty KV store."""
    consul.call("DELETE", "/v1/kv/?recurse")
    with volume_hosts(tmp_path) as started:
        started.session["m1"].http = Api(consul)  # type: ignore[assignment]
        yield started


def read_keys(consul: RealConsul) -> dict[str, Any]:
    names = consul.call("GET", "/v1/kv/?keys")[2]
    return {key: consul.call("GET", f"/v1/kv/{key}?raw")[2] for key in names or ()}


def set_keys(consul: RealConsul, values: dict[str, Any]) -> None:
    for key, value in values.items():
        assert consul.call("PUT", f"/v1/kv/{key}", value)[0] == 200


def cache_assignment(hosts: VolumeHosts, epoch: int, **services: Any) -> None:
    directory = hosts.root / "w1/nexus-worker"
    directory.mkdir(exist_ok=True)
    (directory / "assignments.json").write_text(json.dumps({"epoch": epoch, "index": 7, "services": services}))


def test_restore_reverts_desired_state_and_keeps_runtime_state(hosts: VolumeHosts, consul: RealConsul) -> None:
    """An instance registered after the snapshot stays registered, and a safety snapshot allows an undo."""
    servers = [hosts.session["m1"]]
    set_keys(consul, {keys.DESIRED_SERVICES: "old", keys.EPOCH: 3, "mine": 1})
    old = parse_snapshot(snapshots.take_snapshot(servers))
    set_keys(
        consul,
        {
            keys.DESIRED_SERVICES: "new",
            keys.EPOCH: 9,
            "mine": 2,
            "more": 1,
            keys.ASSIGNMENTS.of("w1"): {"epoch": 9, "services": {}},
        },
    )
    consul.call("PUT", "/v1/agent/service/register", {"Name": "since"})
    cache_assignment(hosts, 9)
    before = restore_snapshot(hosts.session.via(servers).reporting_to(hosts.messages.append), old, SECRETS_WITH_KEY)
    assert read_keys(consul) == {
        keys.DESIRED_SERVICES: "old",
        "mine": 1,
        keys.EPOCH: 9 + RESTORE_EPOCH_GAP,
        ASSIGNMENT_KEY: {"epoch": 9, "services": {}},
    }
    assert "since" in consul.call("GET", "/v1/catalog/services")[2]
    set_keys(consul, {"written": "afterwards"})
    state = hosts.session.cluster.state
    safety_snapshot = snapshots.open_snapshot(
        SECRETS_WITH_KEY, snapshots.local_snapshot_path(state, before).read_bytes(), before
    )
    assert (safety_snapshot.values.raw["mine"], safety_snapshot.values.raw["more"]) == (b"2", b"1")
    assert [k.name for k in snapshots.list_remote_snapshots(servers)[0]] == [before]
    assert snapshots.download_snapshot(servers[0], before) == snapshots.local_snapshot_path(state, before).read_bytes()


@pytest.mark.parametrize(("length", "error"), [(0, b""), (200, b""), (-1, b""), (200, b"failed to stream snapshot")])
def test_truncated_snapshot_is_taken_again(hosts: VolumeHosts, consul: RealConsul, length: int, error: bytes) -> None:
    class Follower(Api):
        """Its connection to the leader is reset after it has sent the status."""

        def request(self, *arguments: Any) -> HttpResponse:
            response = super().request(*arguments)
            return replace(response, body=response.body[:length] + error)

    set_keys(consul, {"mine": 1})
    follower = hosts.session["w1"]
    follower.http = Follower(consul)  # type: ignore[assignment]
    assert parse_snapshot(snapshots.take_snapshot([follower, hosts.session["m1"]])).values.raw["mine"] == b"1"
    with pytest.raises(HostError, match="incomplete"):
        snapshots.take_snapshot([follower])


def test_restore_keeps_users_locks_and_ends_the_primarys(hosts: VolumeHosts, consul: RealConsul) -> None:
    """It also restores more keys in one step than a transaction can hold."""
    servers, many = [hosts.session["m1"]], {f"many/{number}": number for number in range(130)}
    set_keys(consul, {**many, "locked": "old"})
    old = parse_snapshot(snapshots.take_snapshot(servers))
    consul.call("DELETE", "/v1/kv/?recurse")
    sessions = {
        key: consul.call("PUT", "/v1/session/create", {"Name": key})[2]["ID"] for key in ("locked", keys.PRIMARY_LOCK)
    }
    set_keys(consul, {f"{key}?acquire={session}": "new" for key, session in sessions.items()})
    restore_snapshot(hosts.session.via(servers).reporting_to(hosts.messages.append), old, SECRETS_WITH_KEY)
    assert read_keys(consul) == {**many, "locked": "new", keys.EPOCH: RESTORE_EPOCH_GAP}
    assert [session["Name"] for session in consul.call("GET", "/v1/session/list")[2]] == ["locked"]
    assert consul.call("GET", "/v1/kv/locked")[2][0]["Session"] == sessions["locked"]


def test_new_managers_recover_assignments_from_workers(hosts: VolumeHosts, consul: RealConsul) -> None:
    """They start from the workers' epoch and refuse to publish until a restore has run, even one without a snapshot."""
    servers, remotes = [hosts.session["m1"]], list(hosts.session)
    cache_assignment(hosts, 41, web=WEB)
    assert seed_epoch(servers, remotes) == 41 + NEW_MANAGERS_EPOCH_GAP
    assert (hosts.root / "m1/nexus-orchestrator/epoch").read_text() == f"{41 + NEW_MANAGERS_EPOCH_GAP}\n"
    assert seed_epoch(servers, remotes) is None
    with refused(Refusal.ORPHANED_SERVICES, naming="w1") as caught:
        require_no_orphaned_workers(kv_view(read_service_keys(KvStore(servers))), remotes)
    assert "snapshot.restore" in caught.value.hint
    set_keys(consul, {keys.INSTANCE_HEALTH.of("w1"): {"instances": {}}})
    restore_snapshot(hosts.session.via(servers).reporting_to(hosts.messages.append), None, SECRETS_WITH_KEY)
    epoch = 41 + NEW_MANAGERS_EPOCH_GAP + RESTORE_EPOCH_GAP
    assert read_keys(consul) == {
        keys.EPOCH: epoch,
        keys.DESIRED_SERVICES: {"services": {"web": {"app": "default"}}},
        keys.INSTANCE_HEALTH.of("w1"): {"instances": {}},
        ASSIGNMENT_KEY: {"epoch": epoch, "services": {"web": {**WEB, "unverified": True}}},
    }
    require_no_orphaned_workers(kv_view(read_service_keys(KvStore(servers))), remotes)


def test_forged_spec_is_marked_and_cannot_claim_a_volume(hosts: VolumeHosts, consul: RealConsul) -> None:
    servers = [hosts.session["m1"]]
    set_keys(consul, {keys.DESIRED_SERVICES: {"services": {}}, keys.VOLUMES.of("data"): {"host": "w2", "hold": None}})
    cache_assignment(hosts, 41, web={**WEB, "volumes": [{"source": "data", "target": "/d"}]})
    restore_snapshot(hosts.session.via(servers).reporting_to(hosts.messages.append), None, SECRETS_WITH_KEY)
    assert list(read_keys(consul)[ASSIGNMENT_KEY]["services"]) == ["web"]
    assert read_keys(consul)[ASSIGNMENT_KEY]["services"]["web"]["unverified"]
    assert f"kv put {keys.VOLUMES.of('data')}" in hosts.messages[-1]


def test_leadership_keys_are_not_desired_state(hosts: VolumeHosts, consul: RealConsul) -> None:
    assert not snapshots.has_desired_state(KvStore([hosts.session["m1"]]))
    set_keys(consul, {keys.EPOCH: 1, keys.HEARTBEAT: 2})
    assert not snapshots.has_desired_state(KvStore([hosts.session["m1"]]))
    set_keys(consul, {"mine": 1})
    assert snapshots.has_desired_state(KvStore([hosts.session["m1"]]))


def test_restore_refuses_unreachable_manager_that_is_alive(hosts: VolumeHosts, consul: RealConsul) -> None:
    """Its orchestrator may still be running. Nothing is stopped or changed."""
    hosts.session["w1"].http = hosts.session["m1"].http
    with refused(Refusal.HOST_UNREACHABLE, naming="m1"):
        restore_snapshot(
            hosts.session.via([hosts.session["w1"]]).reporting_to(hosts.messages.append), None, SECRETS_WITH_KEY
        )
    assert hosts.messages == []


def test_failed_restore_leaves_keys_unchanged(hosts: VolumeHosts, consul: RealConsul) -> None:
    """The orchestrators are started again even after a failure."""
    set_keys(consul, {"mine": 1})
    hosts.session["m1"].http.failing_request = "PUT /v1/snapshot"  # type: ignore[attr-defined]
    with pytest.raises(HostError, match="is unreachable"):
        restore_snapshot(
            hosts.session.via([hosts.session["m1"]]).reporting_to(hosts.messages.append), None, SECRETS_WITH_KEY
        )
    assert read_keys(consul) == {"mine": 1}


def test_open_snapshot_rejects_wrong_key_and_invalid_content(tmp_path: Path) -> None:
    encrypted = snapshots.encrypt_snapshot(SECRETS_WITH_KEY, b"x")
    for secrets, content in (
        (replace(SECRETS_WITH_KEY, snapshots=str(x25519.Identity.generate())), encrypted),
        (SECRETS, encrypted),
        (None, encrypted),
    ):
        with pytest.raises(NexusError, match="f cannot be decrypted with this cluster's secrets"):
            snapshots.open_snapshot(secrets, content, "f")
    with pytest.raises(NexusError, match="f is not a Consul snapshot"):
        snapshots.open_snapshot(SECRETS_WITH_KEY, encrypted, "f")
    with refused(Refusal.SNAPSHOT_KEY_MISSING):
        snapshots.encrypt_snapshot(replace(SECRETS_WITH_KEY, snapshots=None), b"x")


def test_newest_local_snapshots_are_retained_per_reason(tmp_path: Path) -> None:
    """Ten deploy snapshots are retained. Restore snapshots are counted separately."""
    for number in range(12):
        snapshots.save_local_snapshot(tmp_path, f"202601{number + 10}T000000Z-deploy.snap", b"x")
    snapshots.save_local_snapshot(tmp_path, "20250101T000000Z-restore.snap", b"x")
    saved = list(snapshots.list_local_snapshots(tmp_path))
    assert [k.name for k in saved][:2] == ["20250101T000000Z-restore.snap", "20260112T000000Z-deploy.snap"]
    assert len(saved) == 11
    assert (tmp_path / "snapshots").stat().st_mode & 0o777 == 0o700


def test_restore_publishes_backup_policies_and_disabling_deletes_them(hosts: VolumeHosts, consul: RealConsul) -> None:
    """The policies also show a deploy that new managers need no further restore."""
    servers, without = [hosts.session["m1"]], hosts.session.cluster
    hosts.session.cluster = replace(without, backups={"nearby": BackupDestination(host="w2")})
    restore_snapshot(hosts.session.via(servers).reporting_to(hosts.messages.append), None, SECRETS_WITH_KEY)
    assert read_keys(consul)[keys.BACKUP_POLICIES]["destinations"] == ["nearby"]
    set_keys(consul, {keys.BACKUP_REPORTS.of("w1", "data"): {}, keys.REPOSITORY_LEDGERS.of("data", "nearby"): {}})
    publish_repositories(KvStore(servers), without, now=0)
    assert list(read_keys(consul)) == [keys.EPOCH]


def test_restore_revives_no_deploy_key_that_is_removed_meanwhile(hosts, consul):
    session = hosts.session.via([hosts.session["m1"]])
    session.store.put(keys.DEPLOY_KEYS, KeyList(keys=(DeployKey(name="ci", app="shop", public_key="ssh-ed25519 A"),)))

    def remove_key(message):
        if message == "restoring Consul's state":  # the archive is ready
            session.store.put(keys.DEPLOY_KEYS, KeyList())

    restore_snapshot(session.reporting_to(remove_key), None, SECRETS_WITH_KEY)
    assert not session.store.read(keys.DEPLOY_KEYS).keys
