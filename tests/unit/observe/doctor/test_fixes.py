"""Automatic fixes applied by `inv doctor --fix`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from fabfile.common.refusals import Refusal
from fabfile.health.problems import Severity
from fabfile.observe.doctor.fixes import hold_cluster_lock, start_units
from fabfile.observe.doctor.model import AutoFix, Finding
from fabfile.session.ssh.execute import CommandResult
from tests.support.refusals import refused
from tests.support.unit_timeouts import longest_restart


def stopped(unit: str, *hosts: str) -> Finding:
    return Finding("unit", Severity.BROKEN, f"{unit} is failed", (), hosts, auto_fix=AutoFix("start", unit))


def test_start_units_starts_consul_first_and_continues_after_failure() -> None:
    """The agents depend on Consul. systemd's failure counter is reset before each start."""
    commands: list[tuple[str, str]] = []

    def run(host: str, argv: list[str]) -> CommandResult:
        commands.append((host, " ".join(argv[1:])))
        return CommandResult(int("start" in argv and host == "w2"), b"", "Job failed.\nsee the log" if host == "w2" else "")

    session: Any = {h: SimpleNamespace(run=lambda argv, h=h, **_: run(h, argv)) for h in ("w1", "w2")}
    messages: list[str] = []
    disk_full, lock = (Finding("x", Severity.SOON, "x", (), ("w1",), None, auto_fix) for auto_fix in (None, AutoFix("heal")))
    findings = (disk_full, lock, stopped("caddy.service", "w1"), stopped("consul.service", "w1", "w2"))
    errors = start_units(session, findings, messages.append)
    starts = [(host, command) for host, command in commands if command.startswith("start")]
    assert starts == [("w1", "start consul.service"), ("w2", "start consul.service"), ("w1", "start caddy.service")]
    assert commands[0] == ("w1", "reset-failed consul.service")
    assert messages == ["w1: started consul.service", "w1: started caddy.service"]
    assert [error.message for error in errors] == ["w2: consul.service failed to start: Job failed."]


def test_fix_is_refused_if_all_hosts_are_unreachable() -> None:
    """The cluster lock cannot be acquired, so nothing may be changed."""
    session: Any = {}
    with refused(Refusal.HOST_UNREACHABLE), hold_cluster_lock(session, ()):
        raise AssertionError("the body must not run without the lock")


def test_start_timeout_exceeds_systemd_timeouts() -> None:
    run = Mock(return_value=CommandResult(0, b"", ""))
    session: Any = {"w1": SimpleNamespace(run=run)}
    start_units(session, [stopped("caddy.service", "w1")], lambda _: None)
    assert run.call_args.kwargs["timeout"] > longest_restart()
