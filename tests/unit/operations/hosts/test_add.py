"""Tests for `host.add` and `add-worker`, with fake hosts and a real hosts.yml."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import HostError, RefusedError
from fabfile.common.refusals import Refusal
from fabfile.deploy.operations import DeployRequest
from fabfile.health.maintenance import DrainedHost
from fabfile.health.services import ServicesHealth
from fabfile.operations.hosts import add
from tests.support.cli_types import RunCli
from tests.support.samples.plans import deploy_plan

HOSTS = "cluster: c\nhosts:\n  m1: {ssh: a, roles: [manager]}  # first\n  w1: {ssh: b, roles: [worker]}\n"


class FakeCluster:
    """The state behind the fake deploy.

    Attributes:
        error: The exception that the deploy raises, if any.
        confirmed: Whether the operator confirmed before the error.
        joined: Whether the new host is a Consul member by then.
        drained: The hosts that are being removed.
    """

    def __init__(self) -> None:
        self.deployed, self.error, self.confirmed, self.joined = list[str](), None, True, False
        self.drained = tuple[DrainedHost, ...]()


@pytest.fixture
def fake_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()

    def confirm_deploy(*_: object) -> None:
        if fake.error and not fake.confirmed:
            raise fake.error

    def apply_deploy(_: object, __: object, request: DeployRequest) -> None:
        if fake.error:
            raise fake.error
        fake.deployed += [f"{host.name}: {' '.join(host.roles)}" for host in request.required_hosts or ()]

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.setattr("fabfile.operations.hosts.add.trust_host", lambda *_, **__: None)
    monkeypatch.setattr(add, "prepare_deploy", lambda *_: deploy_plan())
    monkeypatch.setattr(add, "confirm_deploy", confirm_deploy)
    monkeypatch.setattr(add, "apply_deploy", apply_deploy)
    monkeypatch.setattr(add, "_has_joined", lambda *_: fake.joined)
    monkeypatch.setattr(add, "_has_mesh_key", lambda *_: False)
    monkeypatch.setattr("fabfile.operations.hosts.add.fetch_services_health", lambda _: ServicesHealth(drained=fake.drained))
    return fake


@pytest.mark.parametrize(
    ("args", "line"),
    [
        ("add-worker h", "w2: {ssh: h, roles: [worker]}"),
        ("host.add h --roles loadbalancer --user ops", "lb1: {ssh: h, roles: [loadbalancer], user: ops}"),
        (
            "host.add h --roles worker,manager --label disk=ssd --label zone=b",
            "m2: {ssh: h, roles: [worker, manager], labels: {disk: ssd, zone: b}}",
        ),
        ("host.add b --roles worker --gateway ops@site", "w2: {ssh: b, roles: [worker], gateway: ops@site}"),
        ("host.add h --roles manager --name mars --port 2200", "mars: {ssh: h, roles: [manager], port: 2200}"),
    ],
)
def test_add_appends_host_entry_and_is_idempotent(args: str, line: str, run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    """The rest of hosts.yml is unchanged. A second run performs the remaining steps."""
    for _ in range(2):
        code, _, err = run_cli(*args.split(), "--yes")
        assert (code, Path("hosts.yml").read_text()) == (0, f"{HOSTS}  {line}\n")
    assert "is already in hosts.yml; running the remaining steps" in err
    assert len(fake_cluster.deployed) == 2


def test_adding_manager_reports_failure_tolerance(run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    second = run_cli("host.add", "h", "--roles", "manager")[2]
    assert "2 managers (m1, m2) tolerate no more failures than 1 would" in second
    assert "next: inv host.add ADDRESS --roles manager" in second
    assert "3 managers with m3: 1 may fail\n" in run_cli("host.add", "i", "--roles", "manager")[2]


@pytest.mark.parametrize("joined", [False, True])
def test_failed_add_restores_hosts_yml_unless_host_joined(joined: bool, run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    """In both cases, running the command again completes it."""
    fake_cluster.error, fake_cluster.joined = HostError("m2", "its disk is full"), joined
    code, _, err = run_cli("host.add", "h", "--roles", "manager", "--yes")
    assert (code, "m2" in Path("hosts.yml").read_text()) == (1, joined)
    assert ("m2 has already joined" if joined else "hosts.yml was restored") in err
    fake_cluster.error = None
    assert run_cli("host.add", "h", "--roles", "manager", "--yes")[0] == 0
    assert fake_cluster.deployed == ["m2: manager"]


def test_host_stays_in_hosts_yml_after_a_failed_link_test(
    run_cli: RunCli, fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without its entry, no command could remove its key and its firewall."""
    monkeypatch.setattr(add, "_has_mesh_key", lambda *_: True)
    fake_cluster.error = HostError("w2", "no mesh connection with m1")
    code, _, err = run_cli("add-worker", "h", "--yes")
    assert (code, "w2" in Path("hosts.yml").read_text(), "inv host.remove w2" in err) == (1, True, True)
    fake_cluster.error = None
    assert run_cli("add-worker", "h", "--yes")[0] == 0
    assert fake_cluster.deployed == ["w2: worker"]


def test_add_refuses_name_of_host_being_removed(run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    """An interrupted removal drained w2 and deleted its entry. A new w2 would silently inherit the drain."""
    fake_cluster.drained = (DrainedHost("w2"),)
    code, _, err = run_cli("host.add", "h", "--roles", "worker", "--yes")
    assert (code, fake_cluster.deployed, Path("hosts.yml").read_text()) == (1, [], HOSTS)
    assert "hint: finish it with inv host.remove w2, or choose another name with --name" in err
    assert run_cli("host.add", "h", "--roles", "worker", "--name", "w3", "--yes")[0] == 0


def test_declined_add_always_restores_hosts_yml(run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    """Nothing has started yet. Membership is irrelevant, and is unknown for a cluster that was never deployed."""
    fake_cluster.error, fake_cluster.confirmed, fake_cluster.joined = (
        RefusedError(Refusal.NOT_CONFIRMED, "not confirmed; nothing was changed"),
        False,
        True,
    )
    code, _, err = run_cli("host.add", "h", "--roles", "manager", "--yes")
    assert (code, Path("hosts.yml").read_text(), "hosts.yml was restored" in err) == (1, HOSTS, True)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("host.add h", "--roles is required"),
        ("host.add h --roles mangaer", "--roles: mangaer is not a role"),
        ("host.add h --roles worker --label ssd", "--label ssd: must be name=value"),
        ("host.add h --roles worker --label a=b --label a=c", "--label: a is given twice"),
        ("host.add b --roles manager", "b is already in hosts.yml as w1, with --roles worker"),
        ("add-worker b --name w7", "b is already in hosts.yml as w1, with --name w1"),
        ("add-worker root@h --user ops", "--user ops: contradicts root@h"),
        ("add-worker h --name w1", "--name w1: already exists"),
    ],
)
def test_invalid_arguments_change_nothing(args: str, message: str, run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    code, _, err = run_cli(*args.split(), "--yes")
    assert (code, fake_cluster.deployed, Path("hosts.yml").read_text()) == (1, [], HOSTS)
    assert message in err
    assert "hint: " in err


def test_address_can_include_the_user_and_port(run_cli: RunCli, fake_cluster: FakeCluster) -> None:
    for _ in range(2):  # the second run finds the entry
        assert run_cli("host.add", "ops@h:2222", "--roles", "worker", "--yes")[0] == 0
        assert Path("hosts.yml").read_text() == HOSTS + "  w2: {ssh: h, roles: [worker], user: ops, port: 2222}\n"
