"""Tests for scripts/service/restart.sh, with fake sleep and systemctl programs that log their calls."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SHELLS, ScriptResult, call

pytestmark = pytest.mark.parametrize("shell", SHELLS)
UNIT = "nexus-svc-web.2.service"


def restart(shell: str, directory: Path, systemctl: str = "", agent: bool = True) -> tuple[ScriptResult, list[str]]:
    """Return the script's result and the logged calls. `systemctl` is extra shell code for the fake systemctl."""
    programs, log = directory / "bin", directory / "log"
    programs.mkdir()
    runtime = directory / "run/nexus-worker"
    runtime.mkdir(parents=True)
    bodies = {
        "systemctl": f'echo "systemctl $*" >>{log}\n{systemctl}',
        "sleep": f"rm {runtime}/web.2.restart && echo agent >>{log}" if agent else "",
    }
    for name, body in bodies.items():
        (programs / name).write_text(f"#!/bin/sh\n{body}\n")
        (programs / name).chmod(0o755)
    path = script_file("restart", directory, programs)
    env = {"PATH": "/sbin:/bin:/usr/sbin:/usr/bin"}  # sudo's secure_path on Red Hat, which lacks /usr/local/bin
    result = call(shell, path, str(directory), "web.2", env=env)
    assert list(runtime.iterdir()) == []
    return result, log.read_text().splitlines()


def test_script_waits_for_the_agent_and_then_for_the_unit(shell: str, tmp_path: Path) -> None:
    result, calls = restart(shell, tmp_path)
    assert (result.code, result.lines, result.err) == (0, ("restarted",), "")
    assert calls == [f"systemctl is-active --quiet {UNIT}", "agent", f"systemctl start {UNIT}"]


def test_failed_restart_is_an_error(shell: str, tmp_path: Path) -> None:
    result, _ = restart(shell, tmp_path, '[ "$1" != start ]')
    assert (result.code, result.lines) == (1, ())


def test_request_is_withdrawn_if_the_agent_does_not_respond(shell: str, tmp_path: Path) -> None:
    result, calls = restart(shell, tmp_path, agent=False)
    assert (result.code, "nexus-worker" in result.err) == (1, True)
    assert calls == [f"systemctl is-active --quiet {UNIT}"]


def test_inactive_instance_is_reported_absent_and_not_restarted(shell: str, tmp_path: Path) -> None:
    result, calls = restart(shell, tmp_path, "exit 3")
    assert (result.code, result.lines) == (0, ("absent",))
    assert calls == [f"systemctl is-active --quiet {UNIT}"]
