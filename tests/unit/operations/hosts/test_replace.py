"""Tests for `host.replace`, including resuming after an interruption at each step.

Only hosts.yml and the secrets are real.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import BinarySource, Host
from fabfile.config.model.service import Services
from fabfile.health.services import ServiceHealth, ServicesHealth
from fabfile.operations.hosts import remove
from fabfile.operations.hosts import replace as hosts_replace
from fabfile.operations.hosts.checks import Removal
from fabfile.operations.hosts.clean import CleanResult
from fabfile.operations.hosts.commands import membership
from fabfile.session.consul_client.quorum import Quorum
from fabfile.session.workspace.hosts_file import parse_hosts_text
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.hosts import DrainPurpose
from nexus_agents.protocol.view import KvView
from tests.support.cli_types import RunCli
from tests.support.samples.cluster import CLUSTER, bare_facts

from . import test_remove
from .test_remove import HOSTS, NEEDS_SECRET, FakeSession, FakeSteps

steps = test_remove.steps
NEW = HOSTS.replace("w1: {ssh: b,", "w1: {ssh: 192.0.2.9,")
STEPS = ["pin", "drain", "empty", "leave", "clean", "deploy", "undrain"]


class FakeMachines:
    """The state of the machines behind w1.

    Attributes:
        deployed: The addresses at which a machine runs as w1.
        drained: The replacement address recorded in w1's drain, or "".
    """

    def __init__(self) -> None:
        self.deployed, self.drained, self.key_changed = {"b"}, "", False


@pytest.fixture
def machines(steps: FakeSteps, monkeypatch: pytest.MonkeyPatch) -> FakeMachines:
    fake = FakeMachines()

    def plan_removal(session: FakeSession, host: Host, dead: bool, leave: bool, command: str) -> Removal:
        return Removal(
            session.cluster,
            host,
            dead,
            "its key has CHANGED" if fake.key_changed else "",
            host.ssh in fake.deployed and not fake.key_changed,
            Quorum(frozenset({"m1"}), {}),
            leave_volumes=leave,
            is_other_machine=fake.key_changed or host.ssh not in fake.deployed,
            replacement_address=fake.drained or None,
            command=command,
            volumes={"data": ("db",)} if leave else {},
        )

    def step_with_effect(step: str, change: Any, result: Any = None) -> Any:
        run = steps.step(step, result)

        def run_step(*args: Any, **_: Any) -> Any:
            outcome = run()
            change(*args)
            return outcome

        return run_step

    def drain_host(*_: Any, purpose: DrainPurpose, replacement_address: str) -> None:
        assert purpose is DrainPurpose.REPLACE
        steps.step("drain")()
        fake.drained = replacement_address

    monkeypatch.setattr("fabfile.operations.hosts.commands.membership.plan_removal", plan_removal)
    monkeypatch.setattr(remove.hosts_drain, "drain_host", drain_host)
    monkeypatch.setattr(
        remove, "clean_host", step_with_effect("clean", lambda *_: fake.deployed.clear(), CleanResult(True, ()))
    )
    monkeypatch.setattr(remove, "remove_dead_member", steps.step("remove dead"))
    monkeypatch.setattr(hosts_replace, "validate_new_machine", steps.step("pin"))
    monkeypatch.setattr(
        hosts_replace.drain, "undrain_host", step_with_effect("undrain", lambda *_: setattr(fake, "drained", ""))
    )
    monkeypatch.setattr(membership, "prepare_deploy", Mock())
    monkeypatch.setattr(membership, "confirm_deploy", Mock())
    monkeypatch.setattr(membership, "apply_deploy", step_with_effect("deploy", lambda *_: fake.deployed.add("192.0.2.9")))
    monkeypatch.setattr("fabfile.deploy.data_risks.read_key_trees", lambda *_: KvView())
    monkeypatch.setattr(hosts_replace, "Session", FakeSession)
    monkeypatch.setattr(hosts_replace.drain, "wait_until_undrained", lambda *_: ServicesHealth())
    Vault(Path(".nexus/c").absolute()).ensure(parse_hosts_text(HOSTS, Path("hosts.yml")))
    return fake


def run_replace(address: str = "", **options: Any) -> int:
    """Run `host.replace w1` and return the exit code."""
    try:
        membership.replace(Context(), "w1", address, yes=True, **options)
    except Exit as error:
        return int(error.code)
    return 0


def tokens() -> Any:
    secrets = Vault(Path(".nexus/c").absolute()).load()
    return secrets and secrets.tokens.keys()


@pytest.mark.parametrize("fail_at", ["", *STEPS])
def test_replace_resumes_after_interruption_at_any_step(fail_at: str, steps: FakeSteps, machines: FakeMachines) -> None:
    """The new machine is validated first, and hosts.yml changes only after the old one is removed."""
    steps.fail_at = fail_at
    assert run_replace("192.0.2.9") == (1 if fail_at else 0)
    assert Path("hosts.yml").read_text() == (HOSTS if fail_at in STEPS[:5] and fail_at else NEW)
    if fail_at:
        steps.fail_at = ""
        assert run_replace("192.0.2.9") == 0
    assert list(dict.fromkeys(steps.completed)) == [
        *STEPS[:5],
        *(["remove dead"] if fail_at == "deploy" else []),
        *STEPS[5:],
    ]
    assert Path("hosts.yml").read_text() == NEW
    assert "worker/w1" not in tokens(), "the next deploy creates new tokens"
    assert "worker/w2" in tokens()
    assert run_replace("192.0.2.9") == 1, "the host is already replaced"


def test_reinstalled_host_is_replaced_without_editing_hosts_yml(steps: FakeSteps, machines: FakeMachines) -> None:
    """The changed SSH host key shows that it was reinstalled, so there is nothing to clean."""
    assert run_replace() == 1, "the machine is unchanged"
    machines.key_changed = True
    assert run_replace() == 0
    assert steps.completed == ["pin", "drain", "remove dead", "deploy", "undrain"]
    assert Path("hosts.yml").read_text() == HOSTS


def test_dry_run_changes_nothing(steps: FakeSteps, machines: FakeMachines, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_replace("192.0.2.9", dry_run=True) == 0
    assert (steps.completed, Path("hosts.yml").read_text()) == ([], HOSTS)
    assert "line 4: ssh: b becomes 192.0.2.9" in capsys.readouterr().err


def test_unset_secret_is_reported_before_any_change(
    steps: FakeSteps, machines: FakeMachines, capsys: pytest.CaptureFixture[str]
) -> None:
    """The new machine's deploy needs it, and by then the old one is removed."""
    Path("hosts.yml").write_text(NEEDS_SECRET)
    assert run_replace("192.0.2.9") == 1
    assert "S3_ID" in capsys.readouterr().err
    assert (steps.completed, Path("hosts.yml").read_text()) == ([], NEEDS_SECRET)


def test_unavailable_binary_is_reported_before_any_change(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The new machine may have another architecture, or a download may fail. The old host must still be serving."""
    cluster = replace(CLUSTER, state=tmp_path, consul=BinarySource(file=tmp_path / "missing"))
    monkeypatch.setattr(hosts_replace, "trust_host", lambda *_, **__: None)
    monkeypatch.setattr(hosts_replace, "Session", lambda *_: FakeSession(cluster))
    monkeypatch.setattr(hosts_replace, "probe_hosts", lambda *_: ({"w1": bare_facts()}, ()))
    with pytest.raises(NexusError, match="missing"):
        hosts_replace.validate_new_machine(Removal(cluster, cluster.host("w1")), Services(), cluster.host("w1"), "", True)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("w9",), "w9 is not in hosts.yml"),
        (("w1", "c"), "c is w2 in hosts.yml"),
        (("w1", "a b"), "ADDRESS: "),
        (("w1", "d", "--cluster-address", "x"), "--cluster-address: x is not"),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(
    run_cli: RunCli, steps: FakeSteps, args: tuple[str, ...], message: str
) -> None:
    code, _, err = run_cli("host.replace", *args, "--yes")
    assert (code, steps.completed, Path("hosts.yml").read_text()) == (1, [], HOSTS)
    assert message in err


def test_replace_fails_if_services_do_not_become_ready(
    machines: FakeMachines, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It does not wait for services whose data was left behind, by this run or an earlier one."""
    services = (
        ServiceHealth("web", 1, ()),
        ServiceHealth("db", 1, ()),
        ServiceHealth("old", 1, (), waiting_reason="waits for w9"),
    )
    wait = Mock(side_effect=Exit(code=1))
    monkeypatch.setattr(hosts_replace.drain, "wait_until_undrained", lambda *_: ServicesHealth(services))
    monkeypatch.setattr(hosts_replace, "wait_for_services", wait)
    assert run_replace("192.0.2.9", leave_volumes=True) == 1
    assert (wait.call_args.args[2], machines.drained) == ({"web"}, "")
    assert "in service" not in capsys.readouterr().err
