"""Test the `exec` health checks of command services."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given

from nexus_agents.common.probes import CheckResult
from nexus_agents.protocol.spec import CheckKind, HealthCheck, ServiceSpec
from nexus_agents.worker.health import exec_checks, process_check
from nexus_agents.worker.health.exec_checks import ProcessCheck
from nexus_agents.worker.health.process_check import check_argv, read_result, result_path
from nexus_agents.worker.units.service import render_unit
from tests.support.polling import has_exited
from tests.unit.agents.worker.units.test_service import COMMANDS, HOSTILE, argv, spec, values


def exec_check_spec(*command: str, timeout: float = 60.0, **fields: Any) -> ServiceSpec:
    return spec(check=HealthCheck(kind=CheckKind.EXEC, interval=1.0, timeout=timeout, command=command), **fields)


@pytest.fixture(autouse=True)
def runtime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace /run with a temporary directory that contains the unit's runtime directory."""
    monkeypatch.setattr(process_check, "RUNTIME_ROOT", str(tmp_path))
    (tmp_path / "nexus-svc-web").mkdir()
    return tmp_path


def check_of(service: ServiceSpec) -> ProcessCheck:
    return ProcessCheck(service.instance, service.revision, service.check)


def is_gone(pid: int) -> bool:
    """Return whether the process exits within 30 s. A zombie counts as exited."""
    for _ in range(1500):
        if has_exited(pid):
            return True
        time.sleep(0.02)
    return False


def test_stale_or_missing_result_file_fails_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is stale when the unit is frozen, and missing when the process has exited."""
    service, clock = exec_check_spec("true"), [100.0]
    monkeypatch.setattr(exec_checks, "now", lambda: clock[0])
    file, check = Path(result_path("web", service.revision)), check_of(service)
    file.write_text(" 0")
    assert check.last_result() == CheckResult(True)
    clock[0] += 1 + 60 + exec_checks.GRACE_PERIOD
    assert check.last_result() == CheckResult(True)
    file.write_text("")  # the next result is being written
    assert check.last_result() == CheckResult(True)
    clock[0] += 0.1
    assert check.last_result() == CheckResult(False, "the check command did not finish", timed_out=True)
    file.unlink()
    assert check.last_result() == CheckResult(False)


def test_new_revision_ignores_result_of_old_revision() -> None:
    old, new = exec_check_spec("true"), exec_check_spec("true", env={"A": "1"})
    Path(result_path("web", old.revision)).write_text(" 0")
    assert check_of(old).last_result() == CheckResult(True)
    assert check_of(new).last_result() is None


def test_read_result_accepts_only_regular_file(tmp_path: Path) -> None:
    """The service owns the directory, so it could replace the file with a pipe or a symlink to another user's secret."""
    secret, path = tmp_path / "secret", tmp_path / "answer"
    secret.write_text("hunter2 0")
    path.symlink_to(secret)
    assert read_result(str(path)) is None
    path.unlink()
    os.mkfifo(path)
    assert read_result(str(path)) is None
    path.unlink()
    path.mkdir()
    assert read_result(str(path)) is None


@given(COMMANDS)
@example(("/bin/run", *HOSTILE))
def test_check_command_reaches_unit_unchanged(command: tuple[str, ...]) -> None:
    """The `-` prefix prevents a check that cannot start from failing the unit."""
    service = exec_check_spec(*command)
    [line] = values(render_unit(service), "ExecStartPost")
    assert line.startswith("-:")
    assert argv(line[1:]) == check_argv(service)
    assert check_argv(service)[-len(command) :] == list(command)


def test_only_command_with_exec_check_gets_check_settings() -> None:
    assert values(render_unit(exec_check_spec("true")), "RuntimeDirectory") == ["nexus-svc-web"]
    for other in (spec(), spec(check=HealthCheck(kind=CheckKind.TTL)), exec_check_spec("true", image="nginx")):
        assert values(render_unit(other), "ExecStartPost") == values(render_unit(other), "RuntimeDirectory") == []
