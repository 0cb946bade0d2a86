"""Tests for the backup manager with a real Consul, restic and repository server, and the ACL rules of a deploy."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

import nexus_agents
from fabfile.session.consul_client.acl_policies import token_rules
from fabfile.session.consul_client.snapshot_format import parse_snapshot
from nexus_agents.backups.key_client import fetch_credentials
from nexus_agents.backups.manager.agent import DestinationLoop, reconcile
from nexus_agents.backups.manager.integrity import Jobs
from nexus_agents.backups.manager.repository import PRUNE_DELAY, STALE_LOCK_AGE, RepositoryCheck
from nexus_agents.backups.manager.retention import DAY, HOUR
from nexus_agents.backups.manager.store import State, Store
from nexus_agents.backups.restic import Restic
from nexus_agents.common.consul import Consul, ConsulError, read_prefixes
from nexus_agents.common.manager_client import ManagerError, RequestRefused
from nexus_agents.protocol import keys
from nexus_agents.protocol.archive import summarize
from nexus_agents.protocol.backups import (
    CONSUL,
    CONSUL_FILE,
    BackupPolicies,
    BackupPolicy,
    BackupReport,
    BackupResult,
    Destination,
    DrillRecord,
    DrillResult,
    Failure,
    FailureReason,
    FindingKind,
    Keyring,
    ManagerSecrets,
    ManagerSettings,
    RepositoryAction,
    RepositoryRequest,
    RepositoryStatus,
    ServerSettings,
    SnapshotKind,
    WorkerSettings,
    archive_name,
    key_service_token,
    server_key,
)
from nexus_agents.protocol.codec import encode, to_data
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.spec import DesiredServices
from nexus_agents.protocol.volumes import VolumePlacement
from tests.support.consul.real_api import real_consul
from tests.support.local_servers import TIMEOUT, free_ports
from tests.support.messages import make_spec
from tests.support.polling import wait_for
from tests.support.restic import rest_server_binary, restic_binary
from tests.support.samples.archive import Archive

pytestmark = [pytest.mark.linux, pytest.mark.slow]
LOCAL = "127.0.0.1"
POLICY = BackupPolicy(service="db", every=600, keep=HOUR, destinations=("near",), drill_every=DAY)


class Cluster:
    """The primary m1, volume `data` on w1, the destination `near` and the unreachable destination `down`."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack, self.directory, self.now = stack, directory, time.time()
        self.storage = directory / "storage"
        self.storage.mkdir()
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": "root", "default": "root"}}
        address = f"{LOCAL}:{stack.enter_context(real_consul(directory, acl=acl, primary_datacenter='dc1')).port}"
        self.consul = Consul("root", address, TIMEOUT)
        self.token = self._create_token("backup-manager")
        self.client = Consul(self.token, address, TIMEOUT)
        key_port, append, admin, closed = free_ports(4)
        near = Destination(address=LOCAL, append_port=append, admin_port=admin)
        self.keyring = Keyring(master_key="master", destinations={"down": replace(near, admin_port=closed), "near": near})
        addresses = {"w1": LOCAL, "w2": LOCAL, "w3": "127.0.0.3"}
        secrets = ManagerSecrets(keyring=self.keyring, worker_tokens={name: key_service_token(name) for name in addresses})
        self.settings = ManagerSettings(
            host="m1",
            address=LOCAL,
            port=key_port,
            consul=address,
            secrets=self._write("secrets", encode(secrets).decode()),
            snapshot_token=self._write("snapshot-token", self._create_token("snapshot")),
            restic=str(restic_binary()),
            cache=str(directory),
        )
        server = ServerSettings(
            address=LOCAL,
            managers=(LOCAL,),
            path=str(self.storage),
            rest_server=str(rest_server_binary()),
            runtime=".",
            append_port=append,
            admin_port=admin,
        )
        self.start("backup-server", server, server_key("master", LOCAL), admin)
        hosts = {name: ClusterHost(address=address, roles=("worker",)) for name, address in addresses.items()}
        self.put(keys.DESIRED_HOSTS, DesiredHosts(range="127.0.0.0/16", hosts=hosts))
        self.put(keys.BACKUP_POLICIES, BackupPolicies(volumes={"data": POLICY}))
        self.put(keys.VOLUMES.of("data"), VolumePlacement(host="w1"))
        self.elect("m1")

    def _create_token(self, kind: str) -> str:
        self.consul.put("/v1/acl/policy", {"Name": kind, "Rules": json.dumps(token_rules(f"{kind}/m1", ["m1"]))})
        return str(self.consul.put("/v1/acl/token", {"Policies": [{"Name": kind}]})["SecretID"])

    def _write(self, name: str, text: str) -> str:
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    def spawn(self, argv: list[str], env: dict[str, str]) -> subprocess.Popen[bytes]:
        process = self._stack.enter_context(subprocess.Popen(argv, env=env, cwd=self.directory, start_new_session=True))
        self._stack.callback(lambda: process.poll() is None and os.killpg(process.pid, signal.SIGKILL))
        return process

    def start(self, agent: str, settings: object, token: str, port: int) -> None:
        path = self._write(agent, json.dumps({**to_data(settings), "token": self._write(f"{agent}.token", token)}))
        self.spawn(
            [sys.executable, "-m", "nexus_agents", agent, path], {"PYTHONPATH": str(Path(nexus_agents.__file__).parents[1])}
        )
        wait_for(lambda: _is_listening(port))

    def put(self, key: str, message: object) -> None:
        assert self.consul.put(f"/v1/kv/{key}", to_data(message))

    def elect(self, host: str) -> None:
        self.consul.transact([{"Verb": "delete", "Key": keys.PRIMARY_LOCK}])
        session = self.consul.put("/v1/session/create", {})["ID"]
        self.put(f"{keys.PRIMARY_LOCK}?acquire={session}", PrimaryLock(host=host, epoch=1, session=session))

    @property
    def state(self) -> State:
        return State(read_prefixes(self.consul, keys.ROOT))

    def restic(self, volume: str = "data") -> Restic:
        return Restic(self.keyring.credentials("near", volume), binary=restic_binary())

    def back_up(self, after: float = 0) -> None:
        self.now += after
        date = time.strftime("%F %T", time.localtime(self.now))
        self.restic().run("backup", f"--time={date}", f"--tag={SnapshotKind.DUMP.tag}", "--stdin-from-command", "echo", date)

    def check(self, after: float = 0) -> RepositoryStatus:
        """Check the volume's repository like an agent that has just started."""
        self.now += after
        loop = self.loop()
        assert loop.step()
        return self.finish(loop)

    def loop(self) -> DestinationLoop:
        return DestinationLoop(self.client, "near", keyring=self.keyring, settings=self.settings, clock=lambda: self.now)

    def finish(self, loop: DestinationLoop) -> RepositoryStatus:
        """Wait for the background jobs, and record their outcomes."""
        while loop.jobs.by_volume:
            assert loop.wake.wait(300)
            loop.wake.clear()
            loop.step()
        return self.state.status("data", "near")

    def request(self, action: RepositoryAction) -> RepositoryStatus:
        request = RepositoryRequest(
            id=os.urandom(8).hex(), action=action, findings=self.state.status("data", "near").findings
        )
        self.put(keys.REPOSITORY_REQUESTS.of("data", "near"), request)
        status = self.check()
        assert (status.last_request_id, status.request_failure) == (request.id, None)
        return status


def kinds(status: RepositoryStatus) -> list[FindingKind]:
    return [finding.kind for finding in status.findings]


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex((LOCAL, port)) == 0


def reason(status: RepositoryStatus) -> FailureReason | None:
    return status.failure.reason if status.failure else None


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path)


def test_a_standby_gives_the_key_only_to_the_holder(cluster: Cluster) -> None:
    cluster.elect("m2")
    cluster.start("backup-manager", cluster.settings, cluster.token, cluster.settings.port)
    worker = WorkerSettings(host="w1", managers=("127.0.0.9", LOCAL), port=cluster.settings.port)  # the first is dead
    assert fetch_credentials(worker, "w1", "data") == (cluster.keyring.credentials("near", "data"),)
    for token, volume in (("w2", "data"), ("w1", "other"), ("w1", CONSUL), ("w1", "../data")):
        with pytest.raises(RequestRefused):
            fetch_credentials(worker, token, volume)
    with pytest.raises(ManagerError, match="unknown token"):
        fetch_credentials(worker, "guess", "data")
    cluster.put(keys.VOLUMES.of("data"), VolumePlacement(host="w3"))
    for token in ("w1", "w3"):  # the former holder, and the new one's token from another address
        with pytest.raises(RequestRefused):
            fetch_credentials(worker, token, "data")
    assert not (cluster.storage / "volume-data").exists()


def test_the_agent_confirms_backups_assigns_drills_and_uploads_consul(cluster: Cluster) -> None:
    gossip = {"CheckID": "serfHealth", "Name": "gossip", "Status": "passing"}
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(destinations=("down", "near"), volumes={"data": POLICY}))
    cluster.start("backup-manager", cluster.settings, cluster.token, cluster.settings.port)
    wait_for(lambda: cluster.state.status(CONSUL, "near").checked_at)
    assert cluster.state.status(CONSUL, "near").count == 0  # there are no services yet

    cluster.put(keys.DESIRED_SERVICES, DesiredServices(services={"db": make_spec("db")}))
    cluster.back_up()
    cluster.put(keys.BACKUP_REPORTS.of("w1", "data"), BackupReport(results={"near": BackupResult(at=cluster.now)}))
    wait_for(lambda: cluster.state.status("data", "near").newest and cluster.state.status(CONSUL, "near").newest)
    cluster.consul.put("/v1/catalog/register", {"Node": "w2", "Address": LOCAL, "Check": gossip})
    cluster.put(keys.VOLUMES.of("other"), VolumePlacement(host="w2"))
    wait_for(lambda: ("w2", "data") in cluster.state.drills)
    wait_for(lambda: cluster.state.status(CONSUL, "near").count == 2)
    with (cluster.directory / "download").open("wb") as file:
        cluster.restic(CONSUL).dump("latest", CONSUL_FILE, file)
    assert b'"w2"' in parse_snapshot(Path(file.name).read_bytes()).values.raw[keys.VOLUMES.of("other")]
    wait_for(lambda: reason(cluster.state.status(CONSUL, "down")) is FailureReason.UNREACHABLE)


def test_a_prune_waits_for_runs_and_locks_and_spares_the_proven_backup(cluster: Cluster) -> None:
    cluster.check()
    for _ in range(4):
        cluster.back_up(2 * HOUR)
    proven, _, *recent = cluster.restic().snapshots()
    cluster.put(keys.DRILL_RECORDS.of("data"), DrillRecord(passed=DrillResult(host="w2", at=0, snapshot=proven)))
    cluster.put(keys.BACKUP_REPORTS.of("w1", "data"), BackupReport(running_since=cluster.now))
    assert cluster.check().count == 4

    cluster.put(keys.BACKUP_REPORTS.of("w1", "data"), BackupReport())
    locks, environment = cluster.storage / "volume-data/locks", cluster.keyring.credentials("near", "data").environment()
    killed = cluster.spawn(
        [str(restic_binary()), "--no-cache", "backup", "--stdin-from-command", "/bin/sleep", "600"], environment
    )
    wait_for(lambda: list(locks.glob("?" * 64)))
    os.killpg(killed.pid, signal.SIGKILL)
    killed.wait()
    assert reason(cluster.check()) is None
    assert not list(locks.iterdir())
    assert cluster.check(PRUNE_DELAY - 1).count == 4

    status = cluster.check(2)
    assert (status.count, status.failure) == (3, None)
    assert cluster.restic().snapshots() == [proven, *recent]
    cluster.restic().run("check", "--read-data")


def test_a_prune_of_an_archive_leaves_the_period_restorable(cluster: Cluster) -> None:
    name, model = archive_name("data"), Archive()
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(volumes={"data": replace(POLICY, continuous=HOUR)}))
    model.change(until=cluster.now)

    def check() -> RepositoryStatus:
        loop = cluster.loop()
        while loop.step() and not loop.jobs.by_volume:
            pass
        cluster.finish(loop)
        return cluster.state.status(name, "near")

    check()
    bases = []
    for _ in range(3):
        known = len(model.snapshots)
        bases.append(model.take_base(seconds=DAY).at)
        for snapshot in model.snapshots[known:]:
            date = time.strftime("%F %T", time.localtime(snapshot.at))
            tags = (f"--tag={tag}" for tag in snapshot.tags)
            cluster.restic(name).run("backup", f"--time={date}", *tags, "--stdin-from-command", "echo", date)
        cluster.now = model.now
        status = check()
    remaining = cluster.restic(name).snapshots()
    assert [each.base.at for each in summarize(remaining).ranges] == [int(at) for at in bases[1:]]
    assert (len(remaining), status.findings, status.failure, status.shipped_at) == (8, (), None, model.now)


@pytest.mark.parametrize(("location", "is_same"), [("w1:/backups", True), ("w3:/backups", False)])
def test_a_renamed_destination_keeps_its_findings_and_failed_drills(cluster: Cluster, location: str, is_same: bool) -> None:
    cluster.check()
    cluster.back_up()
    cluster.check()
    shutil.rmtree(cluster.storage / "volume-data")
    assert kinds(cluster.check()) == [FindingKind.LOST]
    drill = DrillResult(host="w2", at=cluster.now, destination="near", failure=Failure())
    cluster.put(keys.DRILL_RECORDS.of("data"), DrillRecord().with_result(drill))
    policy = replace(POLICY, destinations=("new",))
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies(locations={"new": location}, volumes={"data": policy}))
    reconcile(Store(cluster.client, "m1"), cluster.now)
    keyring = replace(cluster.keyring, destinations={"new": cluster.keyring.destinations["near"]})
    assert DestinationLoop(cluster.client, "new", keyring=keyring, settings=cluster.settings).step()
    assert kinds(cluster.state.status("data", "new")) == [FindingKind.LOST] * is_same
    assert ("new" in cluster.state.drill_record("data").failed) == is_same


def test_a_vanished_repository_is_recreated_and_reported(cluster: Cluster) -> None:
    cluster.check()
    cluster.back_up()
    assert cluster.check().newest
    shutil.rmtree(cluster.storage / "volume-data")
    status = cluster.check()
    assert (kinds(status), status.newest) == ([FindingKind.LOST], None)
    cluster.back_up(60)
    assert kinds(cluster.check(2 * DAY)) == [FindingKind.LOST]
    assert kinds(cluster.request(RepositoryAction.ACCEPT)) == []

    cluster.keyring = replace(cluster.keyring, destinations={"near": cluster.keyring.destinations["down"]})
    assert cluster.check().newest is None  # the backups are not where the destination now points
    assert cluster.check(60).failing_since == pytest.approx(cluster.now - 60, abs=1)
    cluster.put(keys.BACKUP_POLICIES, BackupPolicies())
    reconcile(Store(cluster.client, "m1"), cluster.now)
    values = cluster.state.values
    assert values.keys_of(keys.REPOSITORY_STATUS) == values.keys_of(keys.REPOSITORY_LEDGERS) == {}
    assert list((cluster.storage / "volume-data/snapshots").iterdir())


def test_a_deposed_primary_changes_nothing(cluster: Cluster) -> None:
    store = Store(cluster.client, "m1")
    state = store.fetch()
    assert state
    cluster.elect("m2")
    credentials = cluster.keyring.credentials("near", "data", admin=True)
    with pytest.raises(ConsulError):
        RepositoryCheck(
            store, state, "data", credentials=credentials, settings=cluster.settings, clock=time.time, jobs=Jobs(print)
        ).run()
    assert not (cluster.storage / "volume-data").exists()


def test_a_successor_finishes_an_interrupted_prune(cluster: Cluster) -> None:
    cluster.check()
    for _ in range(3):
        cluster.back_up(2 * HOUR)
    assert cluster.check().count == 2
    cluster.back_up(2 * HOUR)
    ledger = Store(cluster.client, "m1").ledger("data", "near")
    assert ledger
    cluster.put(keys.REPOSITORY_LEDGERS.of("data", "near"), replace(ledger, locked_by="m2", locked_at=cluster.now))
    waits = (0, PRUNE_DELAY + 1, STALE_LOCK_AGE, PRUNE_DELAY + 1)
    assert [(status.count, status.failure) for status in map(cluster.check, waits)] == [(3, None)] * 3 + [(2, None)]


def test_a_former_primary_removes_its_lock_when_it_returns(cluster: Cluster) -> None:
    cluster.check()
    ledger = Store(cluster.client, "m1").ledger("data", "near")
    assert ledger
    cluster.put(keys.REPOSITORY_LEDGERS.of("data", "near"), replace(ledger, locked_by="m1", locked_at=cluster.now))
    locks, credentials = cluster.storage / "volume-data/locks", cluster.keyring.credentials("near", "data", admin=True)
    os.mkfifo(cluster.directory / "blocked")  # `key passwd` takes the same exclusive lock as a prune, and waits here
    argv = [str(restic_binary()), "--no-cache", "key", "passwd", "--new-password-file=blocked"]
    killed = cluster.spawn(argv, credentials.environment())
    wait_for(lambda: list(locks.glob("?" * 64)))
    killed.kill()
    killed.wait()
    cluster.elect("m2")
    cluster.start("backup-manager", cluster.settings, cluster.token, cluster.settings.port)
    wait_for(lambda: not list(locks.iterdir()))
    cluster.back_up()
