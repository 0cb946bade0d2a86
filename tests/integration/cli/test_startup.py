"""Commands are loaded on demand."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from fabfile.cli.namespace import namespace
from fabfile.common.resources import RESOURCES_DIR

# Runs fabfile/__main__.py, and reports the state of the interpreter on stderr.
REPORT_AT_EXIT = """
import json, runpy, sys
try:
    runpy.run_path(sys.argv.pop(1), run_name="__main__")
finally:
    json.dump({"modules": list(sys.modules), "caches_bytecode": not sys.dont_write_bytecode}, sys.stderr)
"""


def state_after(*arguments: str) -> Any:
    argv = [sys.executable, "-I", "-c", REPORT_AT_EXIT, str(RESOURCES_DIR / "fabfile/__main__.py"), *arguments]
    return json.loads(subprocess.run(argv, capture_output=True, check=True).stderr)


def test_the_overview_loads_no_command() -> None:
    assert not {"consul", "paramiko", "jinja2", "tests", "fabfile.session.console.command"} & {
        *state_after("--help")["modules"]
    }


def test_only_the_named_command_is_loaded() -> None:
    modules = state_after("--help", "status")["modules"]
    assert [name for name in modules if name.endswith(".commands")] == ["fabfile.health.commands"]


def test_own_modules_are_loaded_at_their_first_use() -> None:
    assert not {"paramiko", "fabfile.health.verify"} & {*state_after("--help", "status")["modules"]}


def test_the_bytecode_cache_stays_enabled() -> None:
    assert state_after("--help")["caches_bytecode"]


def test_each_command_is_found_by_its_own_name() -> None:
    assert [name for name in namespace().task_names if name not in namespace(name).task_names] == []


@pytest.mark.slow
@pytest.mark.parametrize("command_line", ["plan --list", "statsu", "--complete -- inv host.k", "-h"])
def test_commands_that_were_not_named_are_still_offered(command_line: str, tmp_path: Path) -> None:
    argv = [sys.executable, "-I", str(RESOURCES_DIR / "fabfile/__main__.py"), *command_line.split()]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "status" in result.stdout + result.stderr
