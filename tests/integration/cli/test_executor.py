"""Invoke's and Fabric's own programs run one command, and never run an argument as another."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from shlex import quote, split

import pytest

from fabfile.common.resources import RESOURCES_DIR

PROGRAMS = {
    "inv": [str(Path(sys.executable).with_name("inv"))],
    "fab": [str(Path(sys.executable).with_name("fab"))],
    "python -m invoke": [sys.executable, "-m", "invoke"],
}
INVENTORY = "/no/hosts.yml"  # a command that starts fails on it, before any connection


def run(program: str, command_line: str, directory: Path = RESOURCES_DIR) -> subprocess.CompletedProcess[str]:
    argv, env = [*PROGRAMS[program], *split(command_line)], {**os.environ, "NEXUS_HOSTS": INVENTORY}
    return subprocess.run(argv, cwd=directory, env=env, capture_output=True, text=True, timeout=120, check=False)


def assert_refused(result: subprocess.CompletedProcess[str], message: str) -> None:
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith(f"error: {message}")
    assert INVENTORY not in result.stderr


@pytest.mark.parametrize("program", ["inv", "fab"])
def test_argument_is_not_run_as_a_command(program: str) -> None:
    assert_refused(run(program, "resume logs"), "logs: unexpected argument for resume")


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize(
    ("command_line", "message"),
    [
        ("plan destroy", "destroy: unexpected argument for plan"),
        ("resume -- w1", "w1: resume takes no arguments after --"),
        ("destroy --cluster c -yd", "destroy -d: unknown option"),
        ("--dry deploy --yes", "--dry is an Invoke option"),
        ("deploy --yes --dry", "--dry is an Invoke option"),
    ],
)
def test_misread_command_line_is_refused(program: str, command_line: str, message: str, tmp_path: Path) -> None:
    assert_refused(run(program, f"--search-root {quote(str(RESOURCES_DIR))} {command_line}", tmp_path), message)


@pytest.mark.slow
def test_fabric_host_option_is_refused() -> None:
    """The command would ignore it and change all hosts."""
    assert_refused(run("fab", "-H w1 deploy --yes"), "fab's -H option is not supported")


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_single_command_runs(program: str) -> None:
    assert json.loads(run(program, "host.keys --json").stdout)
    for command_line in ("deploy --hosts w1", "host.exec w1 -- status"):
        assert run(program, command_line).stderr.startswith(f"error: {INVENTORY}: not found")


@pytest.mark.slow
def test_loading_the_commands_does_not_patch_invoke() -> None:
    script = "from invoke import Program; before = {**vars(Program)}; import tasks; assert vars(Program) == before"
    subprocess.run([sys.executable, "-c", script], cwd=RESOURCES_DIR, check=True)
