"""Tests for extending and disarming the timer that reverts new firewall rules."""

from __future__ import annotations

from collections.abc import Callable
from threading import Semaphore
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from fabfile.common import polling
from fabfile.common.errors import ApplyError, HostError
from fabfile.deploy.plan.diff import HostPlan, diff_host
from fabfile.deploy.rollout import apply, execute
from fabfile.session.facts.manifest import Manifest, Unit
from fabfile.session.ssh.execute import CommandResult
from tests.support.samples.cluster import CLUSTER, bare_facts

PLAN = diff_host("w1", Manifest(units=(Unit(apply._FIREWALL_UNIT, "r", "l"),)), bare_facts())
LOST, DISARMED, UNDONE = (
    CommandResult(-1, b"", "the connection was lost", connection_lost=True),
    CommandResult(0, b"", ""),
    CommandResult(1, b"", ""),
)
REFUSED = HostError("w1", "no route to host")


def disarm(monkeypatch: pytest.MonkeyPatch, *outcomes: CommandResult | HostError, plan: HostPlan = PLAN) -> int:
    """Disarm the timer with these outcomes, one per connection. Return the number of connections made."""
    remaining = list(outcomes)

    def run(*_: object, **__: object) -> CommandResult:
        outcome = remaining.pop(0)
        if isinstance(outcome, HostError):
            raise outcome
        return outcome

    monkeypatch.setattr(apply, "Remote", lambda *_: SimpleNamespace(run=run, close=lambda: None))
    monkeypatch.setattr(polling.time, "sleep", lambda _: None)
    remote: Any = SimpleNamespace(host=CLUSTER.host("w1"))
    apply.disarm_firewall_undo(CLUSTER, remote, plan)
    return len(outcomes) - len(remaining)


def test_disarm_is_retried_after_lost_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the host's exit code shows whether the timer was disarmed or has already reverted the rules."""
    assert disarm(monkeypatch, DISARMED) == 1
    assert disarm(monkeypatch, REFUSED, LOST, DISARMED) == 3
    with pytest.raises(ApplyError, match="reverted before they were confirmed"):
        disarm(monkeypatch, LOST, UNDONE)


def test_disarm_is_skipped_without_new_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    assert disarm(monkeypatch, plan=diff_host("w1", Manifest(), bare_facts())) == 0


def test_rules_that_block_ssh_fail_deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deploy times out, and the host reverts its rules automatically."""
    monkeypatch.setattr(apply, "DISARM_TIMEOUT", -1.0)
    with pytest.raises(ApplyError, match="block new SSH connections"):
        disarm(monkeypatch, REFUSED)


def test_slow_apply_extends_timer_over_new_logins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each extension is a new login, a failed login is not fatal, and the timer is disarmed last."""
    logins: list[list[str]] = []
    attempts = Semaphore(0)

    def login(*_: object) -> SimpleNamespace:
        commands: list[str] = []
        logins.append(commands)

        def run(argv: list[str], **_: object) -> CommandResult:
            commands.append(argv[-1])
            attempts.release()
            if len(logins) == 1:
                raise REFUSED
            return DISARMED

        return SimpleNamespace(run=run, close=lambda: commands.append("close"))

    def slow_apply(_remote: object, _plan: object, _who: str, on_step: Callable[[str], None]) -> None:
        on_step("arm the firewall undo timer (45 s)")
        for _ in range(3):
            assert attempts.acquire(timeout=60)

    monkeypatch.setattr(apply, "EXTEND_INTERVAL", 0.001)
    monkeypatch.setattr(apply, "Remote", login)
    monkeypatch.setattr(execute, "apply_plan", slow_apply)
    session = MagicMock(cluster=CLUSTER)
    session.__getitem__.return_value = SimpleNamespace(host=CLUSTER.host("w1"))  # no `run`: this connection must not be used
    execute.apply_on_hosts(session, {"w1": PLAN}, "ann", Mock())
    *extensions, last = logins
    assert len(extensions) >= 3
    assert all(commands == [apply._EXTEND_SCRIPT, "close"] for commands in extensions)
    assert last == [apply._DISARM_SCRIPT, "close"]


def test_no_login_is_made_unless_the_timer_was_armed(monkeypatch: pytest.MonkeyPatch) -> None:
    thread = Mock()
    monkeypatch.setattr(apply, "Thread", lambda **_: thread)
    with apply.extend_firewall_undo(CLUSTER, Mock()) as on_step:
        on_step("put /etc/consul.d/consul.hcl")
    thread.start.assert_not_called()
