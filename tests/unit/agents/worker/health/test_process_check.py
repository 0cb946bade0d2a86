"""Test `exec` health checks of command services by running the unit's real check script and reading its result file."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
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


@pytest.fixture
def start_check() -> Iterator[Callable[[ServiceSpec], None]]:
    """Yield a function that starts the check as the unit does. Its process group is killed afterwards."""
    started: list[int] = []

    def start(service: ServiceSpec) -> None:
        process = subprocess.Popen(check_argv(service), start_new_session=True)
        started.append(process.pid)
        assert process.wait(60) == 0  # the check runs in the background, so it does not delay the unit's start

    yield start
    for group in started:
        os.killpg(group, signal.SIGKILL)


def check_of(service: ServiceSpec) -> ProcessCheck:
    return ProcessCheck(service.instance, service.revision, service.check)


def wait_for_result(check: ProcessCheck, other_than: CheckResult | None = None) -> CheckResult:
    """Wait for the first result that differs from `other_than`."""
    deadline = time.monotonic() + 60
    while (result := check.last_result()) in (None, other_than):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    assert result
    return result


def is_gone(pid: int) -> bool:
    """Return whether the process exits within 30 s. A zombie counts as exited."""
    for _ in range(1500):
        if has_exited(pid):
            return True
        time.sleep(0.02)
    return False


@pytest.mark.linux
def test_result_follows_exit_code_of_check_command(tmp_path: Path, start_check: Callable[[ServiceSpec], None]) -> None:
    healthy = tmp_path / "healthy"
    healthy.touch()
    service = exec_check_spec("/bin/sh", "-c", f"echo first; [ -e '{healthy}' ] || {{ echo 'no  disk' >&2; exit 3; }}")
    check = check_of(service)
    assert check.last_result() is None
    start_check(service)
    assert wait_for_result(check) == CheckResult(True)
    healthy.unlink()
    assert wait_for_result(check, other_than=CheckResult(True)) == CheckResult(False, "no  disk (exited with code 3)")
    healthy.touch()
    assert wait_for_result(check, other_than=CheckResult(False, "no  disk (exited with code 3)")) == CheckResult(True)


@pytest.mark.linux
def test_timeout_kills_check_and_its_children(tmp_path: Path, start_check: Callable[[ServiceSpec], None]) -> None:
    """The check ignores SIGTERM. Its output up to the timeout is reported."""
    service = exec_check_spec(
        "/bin/sh", "-c", f"trap '' TERM; sleep 300 & echo $! >>'{tmp_path}/pid'; echo waiting; wait", timeout=1.0
    )
    start_check(service)
    # The check runs periodically. On a stalled machine, a run can time out before it has printed anything.
    result = wait_for_result(
        check_of(service), other_than=CheckResult(False, "killed after exceeding its timeout", timed_out=True)
    )
    assert result == CheckResult(False, "waiting (killed after exceeding its timeout)", timed_out=True)
    assert is_gone(int((tmp_path / "pid").read_text().split()[0]))


@pytest.mark.linux
def test_missing_program_is_named_and_output_is_limited(start_check: Callable[[ServiceSpec], None]) -> None:
    service = exec_check_spec("no-such-program")
    start_check(service)
    assert "no-such-program" in wait_for_result(check_of(service)).output
    verbose = exec_check_spec(
        "/bin/sh", "-c", "head -c 300000 /dev/zero | tr '\\0' x; echo; echo last; exit 1", name="web", port=1
    )
    start_check(verbose)
    assert wait_for_result(check_of(verbose)).output == "last (exited with code 1)"
    assert os.path.getsize(result_path("web", verbose.revision)) <= process_check.MAX_OUTPUT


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
