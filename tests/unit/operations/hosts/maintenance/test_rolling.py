"""Tests for `host.reboot` and `host.update`: they resume after any interruption and reboot no host twice."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import HostError, RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.placement.capacity import Workload
from fabfile.health.maintenance import DrainedHost, RemainingService
from fabfile.health.model import ClusterHealth, ConsulStatus, HostHealth
from fabfile.health.services import ServiceHealth, ServicesHealth
from fabfile.operations.hosts.commands import maintenance
from fabfile.operations.hosts.maintenance import reboot, rolling, update
from fabfile.operations.hosts.maintenance.model import (
    HostBaseline,
    PackageStatus,
    PackageUpdate,
    RollingState,
    parse_rolling_state,
)
from fabfile.session.consul_client.quorum import Quorum
from fabfile.session.facts.diagnostics import HostDiagnostics
from nexus_agents.protocol.hosts import DrainPurpose
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import Replicas, VolumeMount
from tests.support.messages import make_spec
from tests.support.sessions import StubSession

HOSTS = """cluster: c
hosts:
  m1: {ssh: a, roles: [manager]}
  m2: {ssh: b, roles: [manager]}
  m3: {ssh: c, roles: [manager]}
  w1: {ssh: d, roles: [worker]}
  w2: {ssh: e, roles: [worker]}
"""
ALL = ["m1", "m2", "m3", "w1", "w2"]


class FakeCluster:
    """The state of a fake cluster.

    Attributes:
        boots: How often each host has rebooted.
        saved_state: The rolling state stored in Consul.
        fail_at: The step and host at which the command fails.
        stuck: The services that a drain cannot move.
        locked: The managers on which the lock was taken, per call.
        holder: Another operator's lock, if it has replaced this command's.
        disconnects: For each read of a boot ID, whether the connection fails.
        blocker: The problem that appears once a host is drained.
        needs_reboot: The hosts with a pending kernel.
        awaited: The services for which the last reboot waited.
    """

    def __init__(self) -> None:
        self.boots, self.drained, self.completed = dict.fromkeys(ALL, 0), dict[str, DrainPurpose](), list[str]()
        self.saved_state, self.fail_at, self.stuck = b"", ("", ""), tuple[RemainingService, ...]()
        self.workload = Workload()
        self.locked = list[list[str]]()
        self.services, self.awaited = tuple[ServiceHealth, ...](), set[str]()
        self.disconnects, self.blocker = list[bool](), ""
        self.needs_reboot, self.cluster = set(ALL), Cluster("c", (), Path(), Path(), "c")

    def step(self, name: str, host: str) -> None:
        if self.fail_at == (name, host):
            raise HostError(host, "the connection was lost")
        self.completed.append(f"{name} {host}")

    def health(self) -> ClusterHealth:
        hosts = [HostHealth(h, True, "amd64", "alive", {}) for h in self.cluster.hosts]
        drained = tuple(DrainedHost(name, acknowledged=True, purpose=purpose) for name, purpose in self.drained.items())
        return ClusterHealth(
            self.cluster,
            ConsulStatus(
                "m1",
                "m1",
                services_health=ServicesHealth(
                    services=self.services, primary="m2", drained=drained, workload=self.workload
                ),
            ),
            tuple(hosts),
        )


class FakeRemote:
    unreachable = ""

    def __init__(self, host: Host) -> None:
        self.host = host

    def open(self) -> None:
        if self.host.name == self.unreachable:
            raise HostError(self.unreachable, "192.0.2.1:22 is closed")


class FakeSession(StubSession):
    def __init__(self, cluster: Cluster, **_: bool) -> None:
        super().__init__(cluster, {host.name: FakeRemote(host) for host in cluster.hosts})


@pytest.fixture
def fake_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)

    def fetch_health(session: FakeSession) -> ClusterHealth:
        fake.cluster = session.cluster
        return fake.health()

    def save_state(_: object, __: str, state: RollingState) -> None:
        for name in (
            parse_rolling_state(json.loads(fake.saved_state)).pending.keys() if fake.saved_state else set()
        ) - state.pending.keys():
            fake.step("save", name)
        fake.saved_state = json.dumps(state.json()).encode() if state.pending else b""

    def capture_baseline(remote: FakeRemote, drained: bool) -> tuple[HostBaseline, HostDiagnostics]:
        name = remote.host.name
        return HostBaseline(str(fake.boots[name]), drained=drained), HostDiagnostics(
            pending_kernel="6.2" if name in fake.needs_reboot else ""
        )

    def drain(_: object, name: str, reason: str, __: bool, quiet: float, purpose: DrainPurpose) -> None:
        assert quiet > 0, "a host that never returns must raise an alert"
        fake.step("drain", name)
        fake.drained[name] = purpose

    def undrain(_: object, name: str) -> None:
        fake.step("undrain", name)
        del fake.drained[name]

    def restart(remote: FakeRemote) -> None:
        fake.step("reboot", remote.host.name)
        fake.boots[remote.host.name] += 1
        fake.needs_reboot.discard(remote.host.name)

    def fetch_boot_id(remote: FakeRemote) -> str:
        if fake.disconnects and fake.disconnects.pop():
            raise HostError(remote.host.name, "192.0.2.4:22 is closed")
        return str(fake.boots[remote.host.name])

    def check_capacity(_: object, name: str, awaited: Mapping[str, str]) -> None:
        fake.awaited = set(awaited)
        if fake.blocker:
            raise RefusedError(Refusal.CLUSTER_UNHEALTHY, f"{name} cannot go down now: {fake.blocker}")

    def locks(remotes: Iterable[FakeRemote]) -> None:
        fake.locked.append([remote.host.name for remote in remotes])

    def wait_step(name: str) -> Callable[..., None]:
        return lambda *args: fake.step(name, next(a.host.name for a in args if isinstance(a, FakeRemote)))

    monkeypatch.setattr("fabfile.operations.hosts.commands.maintenance.Session", FakeSession)
    monkeypatch.setattr(rolling, "fetch_cluster_health", fetch_health)
    monkeypatch.setattr(rolling, "fetch_services_health", lambda _: fake.health().consul.services_health)
    monkeypatch.setattr(rolling, "capture_baseline", capture_baseline)
    monkeypatch.setattr(
        rolling,
        "load_rolling_state",
        lambda *_: parse_rolling_state(json.loads(fake.saved_state)) if fake.saved_state else None,
    )
    monkeypatch.setattr(rolling, "save_rolling_state", save_state)
    monkeypatch.setattr(rolling.gates, "fetch_stable_quorum", lambda _: Quorum(frozenset({"m1", "m2", "m3"}), {}))
    monkeypatch.setattr(FakeSession, "cluster_lock", lambda _session, remotes, *_: nullcontext(locks(remotes)))
    monkeypatch.setattr(rolling, "wait_for_spare_capacity", lambda *_: None)
    monkeypatch.setattr(rolling, "wait_for_host_ready", wait_step("return"))
    monkeypatch.setattr(
        rolling, "evacuate", lambda _, host: (DrainedHost(host.name, remaining=fake.stuck, acknowledged=True), "")
    )
    monkeypatch.setattr(rolling.drain, "drain_host", drain)
    monkeypatch.setattr(rolling.drain, "undrain_host", undrain)
    monkeypatch.setattr(reboot, "transfer_leadership", lambda *_: None)
    monkeypatch.setattr(reboot, "wait_for_spare_capacity", check_capacity)
    monkeypatch.setattr(reboot, "fetch_boot_id", fetch_boot_id)
    monkeypatch.setattr(reboot, "request_reboot", restart)
    monkeypatch.setattr(reboot, "wait_for_boot", wait_step("boot"))
    return fake


def run_reboot(hosts: str = "all", **options: Any) -> int:
    """Run `host.reboot` and return the exit code."""
    try:
        maintenance.reboot(Context(), hosts, yes=True, **options)
    except Exit as error:
        return int(error.code)
    return 0


def rebooted(fake_cluster: FakeCluster) -> list[str]:
    return [line.split()[1] for line in fake_cluster.completed if line.startswith("reboot")]


def test_workers_reboot_first_and_primary_last(fake_cluster: FakeCluster) -> None:
    """m1 is the Raft leader and m2 the primary, so each hands over only once."""
    assert run_reboot() == 0
    assert rebooted(fake_cluster) == ["w1", "w2", "m3", "m1", "m2"]
    assert (fake_cluster.drained, fake_cluster.saved_state) == ({}, b"")


@pytest.mark.parametrize("host", ["w1", "w2", "m2"])
@pytest.mark.parametrize("step", ["drain", "reboot", "boot", "return", "undrain", "save"])
def test_reboot_resumes_after_interruption_at_any_step(step: str, host: str, fake_cluster: FakeCluster) -> None:
    """Each host reboots once and none stays drained. A third run starts a new operation."""
    fake_cluster.fail_at = (step, host)
    assert run_reboot() == 1
    fake_cluster.fail_at = ("", "")
    assert run_reboot() == 0
    assert fake_cluster.boots == dict.fromkeys(ALL, 1)
    assert (fake_cluster.drained, fake_cluster.saved_state) == ({}, b"")
    assert run_reboot() == 0
    assert fake_cluster.boots == dict.fromkeys(ALL, 2)


def test_only_services_that_were_healthy_are_awaited_also_after_an_interruption(
    fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    fake_cluster.services = (ServiceHealth("blog_web", 0, ()), ServiceHealth("shop_web", 1, ()))
    fake_cluster.fail_at = ("drain", "w2")
    assert (run_reboot(), fake_cluster.awaited) == (1, {"blog_web"})
    assert "not waiting for: shop_web" in capsys.readouterr().err
    fake_cluster.services, fake_cluster.fail_at = (ServiceHealth("blog_web", 1, ()),), ("", "")
    assert (run_reboot(), fake_cluster.awaited) == (0, {"blog_web"})


def test_rebooting_one_pending_host_keeps_others_pending(fake_cluster: FakeCluster) -> None:
    fake_cluster.fail_at = ("drain", "w2")
    assert run_reboot() == 1
    fake_cluster.fail_at = ("", "")
    assert run_reboot("m3") == 0
    assert run_reboot() == 0
    assert fake_cluster.boots == dict.fromkeys(ALL, 1)


def test_interrupted_single_host_run_does_not_skip_other_hosts(
    fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """The interrupted host goes first. Hosts that the first run did not select do not count as done."""
    fake_cluster.fail_at = ("return", "w2")
    assert run_reboot("w2") == 1
    fake_cluster.fail_at = ("boot", "w1")
    assert run_reboot() == 1
    fake_cluster.fail_at = ("", "")
    assert run_reboot() == 0
    assert fake_cluster.boots == dict.fromkeys(ALL, 1)
    assert rebooted(fake_cluster)[:2] == ["w2", "w1"]
    assert "already done: w2" in capsys.readouterr().err


def test_expired_operation_leaves_no_host_drained(fake_cluster: FakeCluster) -> None:
    """It is not resumed. The new operation starts with the host that was left drained, and undrains it."""
    fake_cluster.fail_at = ("reboot", "w2")
    assert run_reboot() == 1
    fake_cluster.fail_at, fake_cluster.saved_state = (
        ("", ""),
        json.dumps({**json.loads(fake_cluster.saved_state), "since": 1}).encode(),
    )
    assert run_reboot() == 0
    assert rebooted(fake_cluster) == ["w1", "w2", "w1", "m3", "m1", "m2"]
    assert fake_cluster.drained == {}


def test_if_required_reboots_only_hosts_that_need_it(fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """A host that rebooted just before an interruption no longer needs it, but must still be undrained."""
    fake_cluster.needs_reboot = {"w2"}
    fake_cluster.fail_at = ("return", "w2")
    assert run_reboot(if_required=True) == 1
    fake_cluster.needs_reboot, fake_cluster.fail_at = set(), ("", "")
    assert run_reboot(if_required=True) == 0
    assert (rebooted(fake_cluster), fake_cluster.drained) == (["w2"], {})
    assert run_reboot(if_required=True) == 0
    assert "nothing to do on m1, m2, m3, w1, w2: no reboot is required" in capsys.readouterr().err


def test_host_that_cannot_be_drained_is_not_rebooted(fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    fake_cluster.stuck = (RemainingService("db", "its data is on this host", stuck=True),)
    assert run_reboot("w1") == 1
    assert (rebooted(fake_cluster), fake_cluster.drained) == ([], {})
    assert "w1 cannot be drained: db: its data is on this host" in capsys.readouterr().err
    fake_cluster.drained["w1"] = DrainPurpose.MANUAL
    assert run_reboot("w1", allow_downtime=True) == 1
    assert "hint: inv host.drain w1 --allow-downtime, which temporarily stops" in capsys.readouterr().err
    assert fake_cluster.drained == {"w1": DrainPurpose.MANUAL}, "a manual drain must stay, even if the operation is older"


def test_volume_refuses_before_any_host_is_drained(fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """A job's run ends, and with `replicas: all` each worker has its own data, so neither is refused."""
    volumes = (VolumeMount(source="data", target="/data"),)
    cache, job = make_spec("cache", volumes=volumes, replicas=Replicas(all=True)), make_spec("job", volumes=volumes)
    db = make_spec("db", volumes=volumes)
    fake_cluster.workload = Workload(
        hosts=dict.fromkeys(("w1", "w2"), ClusterHost(address="198.19.1.1", roles=("worker",))),
        specs={"cache": cache, "job": job, "db": db},
        assignments={"w1": {"cache": cache, "job": job.for_run("1")}, "w2": {"db": db}},
    )
    assert run_reboot() == 1
    assert (fake_cluster.completed, fake_cluster.saved_state) == ([], b"")
    assert "error: w2 cannot be drained: db cannot move" in capsys.readouterr().err
    assert run_reboot(allow_downtime=True) == 0


def test_lock_is_taken_only_on_reachable_managers(fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeRemote, "unreachable", "m1")
    assert run_reboot("w1,w2") == 0
    assert fake_cluster.locked == [["m2", "m3"]]


def test_reboot_is_refused_if_another_host_fails_during_drain(
    fake_cluster: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """A drain takes minutes and an upgrade up to an hour. Two of three managers must not be down at once."""
    fake_cluster.blocker = "m3 does not answer"
    assert run_reboot("m1") == 1
    assert (rebooted(fake_cluster), fake_cluster.drained) == ([], {})
    assert "m1 cannot go down now: m3 does not answer" in capsys.readouterr().err


def test_lost_connection_is_not_mistaken_for_reboot(fake_cluster: FakeCluster) -> None:
    """Otherwise the command would wait for a reboot that was never requested."""
    fake_cluster.disconnects = [True]
    assert run_reboot("w1") == 0
    assert fake_cluster.boots["w1"] == 1


def test_previously_drained_host_stays_drained(fake_cluster: FakeCluster) -> None:
    """The operator who drained it still needs that. The drain also blocks reboots of other hosts."""
    fake_cluster.drained["w1"] = DrainPurpose.MANUAL
    assert run_reboot("w1") == 0
    assert (rebooted(fake_cluster), fake_cluster.drained) == (["w1"], {"w1": DrainPurpose.MANUAL})
    assert run_reboot("w2") == 1
    assert rebooted(fake_cluster) == ["w1"]


@pytest.mark.parametrize("during", ["boot w1", "boot w2"])
def test_host_drained_during_operation_stays_drained(
    during: str, fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another operator drained it and relies on that, for example to repair its hardware."""
    step = fake_cluster.step

    def step_then_drain(name: str, host: str) -> None:
        step(name, host)
        if f"{name} {host}" == during:
            fake_cluster.drained["w2"] = DrainPurpose.MANUAL

    monkeypatch.setattr(fake_cluster, "step", step_then_drain)
    assert run_reboot("w1,w2") == 0
    assert fake_cluster.drained == {"w2": DrainPurpose.MANUAL}


@pytest.fixture
def packages(fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> dict[str, PackageStatus]:
    """Return the pending updates by host. An upgrade clears them."""
    statuses = {name: PackageStatus(updates=(PackageUpdate("bash", "1", "2", False),)) for name in ALL}

    def upgrade(remote: FakeRemote, _: object) -> None:
        fake_cluster.step("upgrade", remote.host.name)
        statuses[remote.host.name] = PackageStatus()

    monkeypatch.setattr(update, "fetch_package_status", lambda remote, **_: statuses[remote.host.name])
    monkeypatch.setattr(update, "capture_baseline", rolling.capture_baseline)
    monkeypatch.setattr(update, "upgrade_packages", upgrade)
    return statuses


def run_update(hosts: str = "all", **options: Any) -> int:
    """Run `host.update` and return the exit code."""
    try:
        maintenance.update(Context(), hosts, yes=True, **options)
    except Exit as error:
        return int(error.code)
    return 0


@pytest.mark.parametrize("step", ["drain", "upgrade", "reboot", "return", "undrain", "save"])
def test_update_resumes_after_interruption_at_any_step(
    step: str, fake_cluster: FakeCluster, packages: dict[str, PackageStatus]
) -> None:
    """This includes a host that is already upgraded but still drained."""
    fake_cluster.fail_at = (step, "w1")
    assert run_update(reboot=True) == 1
    fake_cluster.fail_at = ("", "")
    assert run_update(reboot=True) == 0
    assert fake_cluster.boots == dict.fromkeys(ALL, 1)
    assert not any(status.updates for status in packages.values())
    assert (fake_cluster.drained, fake_cluster.saved_state) == ({}, b"")


def test_reboot_before_upgrade_does_not_count_as_done(fake_cluster: FakeCluster, packages: dict[str, PackageStatus]) -> None:
    """The host rebooted for another reason after the operation began, before the new kernel was installed."""
    fake_cluster.fail_at = ("upgrade", "w1")
    assert run_update("w1", reboot=True) == 1
    fake_cluster.boots["w1"], fake_cluster.fail_at = 1, ("", "")
    assert run_update("w1", reboot=True) == 0
    assert fake_cluster.boots["w1"] == 2


def test_update_reports_required_reboot(
    fake_cluster: FakeCluster, packages: dict[str, PackageStatus], capsys: pytest.CaptureFixture[str]
) -> None:
    """It reboots only with --reboot."""
    assert run_update("w1") == 0
    assert rebooted(fake_cluster) == []
    assert "inv host.reboot w1" in capsys.readouterr().err
    assert run_update("w1") == 0
    assert "nothing to do" in capsys.readouterr().err
    packages["w2"] = PackageStatus(unsupported_os="Alpine Linux v3.20")
    assert run_update("workers") == 1
    assert "w2: Alpine Linux v3.20 has no apt" in capsys.readouterr().err
