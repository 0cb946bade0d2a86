"""Test the `exec` health checks of command services.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nexus_agents.common.probes import CheckResult
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker.health import process_check
from nexus_agents.worker.health.exec_checks import ProcessCheck
from nexus_agents.worker.health.process_check import check_argv, result_path
from tests.unit.agents.worker.health import test_process_check as unit_tests
from tests.unit.agents.worker.health.test_process_check import check_of, exec_check_spec, is_gone

runtime = unit_tests.runtime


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


def wait_for_result(check: ProcessCheck, other_than: CheckResult | None = None) -> CheckResult:
    """Wait for the first result that differs from `other_than`."""
    deadline = time.monotonic() + 60
    while (result := check.last_result()) in (None, other_than):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    assert result
    return result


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
