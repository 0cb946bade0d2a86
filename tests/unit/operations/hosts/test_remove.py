"""Tests for `host.remove`, including resuming after an interruption at each step. Only hosts.yml is real."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster, Host
from fabfile.config.model.service import Services
from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.outages import predict_drain
from fabfile.config.services.parser import parse_services
from fabfile.health.maintenance import DrainedHost, RemainingService
from fabfile.operations.hosts import remove
from fabfile.operations.hosts.checks import Removal
from fabfile.operations.hosts.clean import CleanResult
from fabfile.operations.hosts.commands import membership
from fabfile.session.consul_client.quorum import Quorum
from nexus_agents.protocol.hosts import DrainPurpose
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.view import KvView
from tests.support.cli_types import RunCli
from tests.support.sessions import StubSession

HOSTS = """cluster: c
hosts:
  m1: {ssh: a, roles: [manager]}  # first
  w1: {ssh: b, roles: [worker]}
  w2: {ssh: c, roles: [worker]}
"""
NEEDS_SECRET = HOSTS + "backups: {offsite: {s3: 'https://s3.example.org/b', access_key: S3_ID, secret_key: S3_KEY}}\n"
STEPS = ["drain", "empty", "leave", "clean", "deploy", "forget"]


class FakeSteps:
    """Records the completed steps. The command fails at the step named by `fail_at`."""

    def __init__(self) -> None:
        self.completed, self.fail_at, self.remaining = list[str](), "", tuple[RemainingService, ...]()
        self.quorum: Quorum | None = Quorum(frozenset({"m1"}), {})  # after the drain
        self.deployed = Services()

    def step(self, name: str, result: Any = None) -> Any:
        def run(*_: object, **__: object) -> Any:
            if self.fail_at == name:
                raise HostError("w1", "the connection was lost")
            self.completed.append(name)
            return result() if callable(result) else result

        return run


class FakeSession(StubSession):
    def __init__(self, cluster: Cluster, **_: bool) -> None:
        super().__init__(cluster, {host.name: SimpleNamespace(host=host) for host in cluster.hosts})


@pytest.fixture
def steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSteps:
    fake = FakeSteps()
    (tmp_path / "hosts.yml").write_text(HOSTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)

    def plan_removal(session: FakeSession, host: Host, dead: bool, leave: bool) -> Removal:
        workload = Workload(
            hosts={h.name: ClusterHost(address="198.19.1.1", roles=h.roles) for h in session.cluster.hosts},
            specs={service.name: service.spec() for service in fake.deployed},
            routes=[route for service in fake.deployed for route in service.route_entries()],
        )
        quorum, outage = Quorum(frozenset({"m1"}), {}), predict_drain(workload, host.name)
        return Removal(session.cluster, host, dead, leave_volumes=leave, quorum=quorum, outage=outage)

    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.Session", FakeSession)
    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.plan_removal", plan_removal)
    monkeypatch.setattr(remove.hosts_drain, "drain_host", fake.step("drain"))
    monkeypatch.setattr(
        remove,
        "evacuate",
        fake.step("empty", lambda: (DrainedHost("w1", remaining=fake.remaining, acknowledged=True), "")),
    )
    monkeypatch.setattr(remove, "_hosts_that_run_commands", lambda remotes: remotes)
    monkeypatch.setattr(FakeSession, "cluster_lock", lambda *_: nullcontext())
    monkeypatch.setattr(remove.gates, "fetch_stable_quorum", lambda _: fake.quorum)
    monkeypatch.setattr(remove, "undo_faults", lambda *_: None)
    monkeypatch.setattr(remove, "leave_consul", fake.step("leave"))
    monkeypatch.setattr(remove, "clean_host", fake.step("clean", CleanResult(True, ())))
    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.run_deploy", fake.step("deploy"))
    monkeypatch.setattr(membership, "read_deployed_services", lambda _: fake.deployed)
    monkeypatch.setattr("fabfile.deploy.data_risks.read_key_trees", lambda *_: KvView())
    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.purge_host", fake.step("forget"))
    monkeypatch.setattr(
        "fabfile.operations.hosts.commands.membership.fetch_membership",
        lambda *_: (None, None if "forget" in fake.completed else DrainPurpose.REMOVE),
    )
    return fake


def run_remove(**options: Any) -> int:
    """Run `host.remove w1` and return the exit code."""
    try:
        membership.remove(Context(), "w1", yes=True, **options)
    except Exit as error:
        return int(error.code)
    return 0


@pytest.mark.parametrize("fail_at", ["", *STEPS])
def test_remove_resumes_after_interruption_at_any_step(fail_at: str, steps: FakeSteps) -> None:
    """The host is cleaned before hosts.yml changes, and the others are deployed afterwards. Only w1's line is deleted."""
    steps.fail_at = fail_at
    assert run_remove() == (1 if fail_at else 0)
    listed = "w1" in Path("hosts.yml").read_text()
    assert listed == (fail_at in STEPS[:4])
    if fail_at:
        steps.fail_at = ""
        assert run_remove() == 0
    assert list(dict.fromkeys(steps.completed)) == STEPS
    assert Path("hosts.yml").read_text() == HOSTS.replace("  w1: {ssh: b, roles: [worker]}\n", "")
    assert run_remove() == 1, "the host no longer exists"


def test_remove_refuses_host_that_cannot_be_drained(steps: FakeSteps, capsys: pytest.CaptureFixture[str]) -> None:
    """The error gives the reason and how to cancel the drain."""
    steps.remaining = (RemainingService("web", "no other worker can run it", stuck=True),)
    assert run_remove() == 1
    assert steps.completed == ["drain", "empty"]
    err = capsys.readouterr().err
    assert "web: no other worker can run it" in err
    assert "inv host.undrain w1" in err
    assert Path("hosts.yml").read_text() == HOSTS


def test_remove_aborts_if_quorum_is_lost_during_drain(steps: FakeSteps) -> None:
    """A drain can take hours, so the quorum is checked again before the host leaves."""
    steps.quorum = None
    assert run_remove() == 1
    assert steps.completed == ["drain", "empty"]
    assert Path("hosts.yml").read_text() == HOSTS


def test_dry_run_changes_nothing(steps: FakeSteps, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_remove(dry_run=True) == 0
    assert steps.completed == []
    assert "line 4 is deleted: w1: {ssh: b, roles: [worker]}" in capsys.readouterr().err


def test_undeletable_entry_is_reported_before_any_change(steps: FakeSteps, capsys: pytest.CaptureFixture[str]) -> None:
    """Another entry uses its YAML anchor. Otherwise the host would be cleaned before the edit fails."""
    text = HOSTS.replace("b, roles: [worker]", "b, roles: &r [worker]").replace("c, roles: [worker]", "c, roles: *r")
    Path("hosts.yml").write_text(text)
    for options in ({}, {"dry_run": True}):
        assert run_remove(**options) == 1
        assert "without w1: " in capsys.readouterr().err
    assert (steps.completed, Path("hosts.yml").read_text()) == ([], text)


def test_unset_secret_is_reported_before_any_change(steps: FakeSteps, capsys: pytest.CaptureFixture[str]) -> None:
    """The deploy at the end of the removal needs it."""
    Path("hosts.yml").write_text(NEEDS_SECRET)
    assert run_remove() == 1
    assert "S3_ID" in capsys.readouterr().err
    assert (steps.completed, Path("hosts.yml").read_text()) == ([], NEEDS_SECRET)


@pytest.mark.parametrize(
    ("traces", "args", "code", "expected_steps"),
    [
        ((False, None), "--dry-run", 0, []),
        ((False, None), "", 1, []),
        ((False, None), "--yes", 0, STEPS[4:]),
        ((True, None), "--yes", 1, []),
        ((True, "a new disk"), "--yes", 1, []),
        ((True, DrainPurpose.REMOVE), "--yes", 0, STEPS[4:]),
    ],
)
def test_remove_of_host_known_only_to_consul(
    steps: FakeSteps,
    run_cli: RunCli,
    monkeypatch: pytest.MonkeyPatch,
    traces: object,
    args: str,
    code: int,
    expected_steps: list[str],
) -> None:
    """Nothing changes in a dry run, without confirmation, or while the host is alive and not being removed."""
    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.fetch_membership", lambda *_: traces)
    assert (run_cli("host.remove", "w9", *args.split())[0], steps.completed) == (code, expected_steps)


def test_removing_only_balancer_requires_allow_downtime(steps: FakeSteps, run_cli: RunCli, tmp_path: Path) -> None:
    """--yes alone must not take a site offline."""
    (tmp_path / "hosts.yml").write_text(HOSTS + "  lb1: {ssh: d, roles: [loadbalancer]}\n")
    steps.deployed = parse_services(
        "services: {web: {command: run, port: 8080, domain: example.org}}\n", Path("services.yml")
    )
    code, _, err = run_cli("host.remove", "lb1", "--yes")
    assert (code, "web would stop" in err, steps.completed) == (1, True, [])
    assert run_cli("host.remove", "lb1", "--yes", "--allow-downtime")[0] == 0
