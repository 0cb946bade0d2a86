"""What a command loads before it connects to a host. Import time is most of a deploy that changes nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from fabfile.cli.namespace import namespace
from fabfile.common.resources import RESOURCES_DIR

# Runs tasks.py up to the first login, and reports the state of the interpreter.
UNTIL_FIRST_LOGIN = """
import json, os, runpy, sys, threading
def report(_thread):
    print(json.dumps({"modules": list(sys.modules), "caches_bytecode": not sys.dont_write_bytecode}), flush=True)
    os._exit(0)
threading.Thread.start = report
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.fixture(scope="module", params=["plan", pytest.param("deploy", marks=pytest.mark.slow)])
def startup(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    directory = tmp_path_factory.mktemp("project")
    (directory / "hosts.yml").write_text("cluster: c\nhosts: {m1: {ssh: 198.18.0.9, roles: [manager, worker]}}\n")
    argv = [sys.executable, "-I", "-c", UNTIL_FIRST_LOGIN, RESOURCES_DIR / "tasks.py", request.param]
    return json.loads(subprocess.check_output(argv, cwd=directory, env={"HOME": str(directory)}))


def test_heavy_modules_are_not_imported_before_connecting(startup: Any) -> None:
    assert "fabfile.ssh.fleet" in startup["modules"]
    assert not {"consul", "requests", "rich", "jinja2", "tests", "fabfile.deploy.plan.planner"} & {*startup["modules"]}


def test_late_imports_are_cached_as_bytecode(startup: Any) -> None:
    assert startup["caches_bytecode"]


def test_each_command_is_found_by_its_own_name() -> None:
    assert [name for name in namespace().task_names if name not in namespace(name).task_names] == []


@pytest.mark.slow
@pytest.mark.parametrize("command_line", ["plan --list", "statsu", "--complete -- inv host.k", "-h"])
def test_commands_that_were_not_named_are_still_offered(command_line: str, tmp_path: Path) -> None:
    argv = [sys.executable, "-I", str(RESOURCES_DIR / "tasks.py"), *command_line.split()]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "status" in result.stdout + result.stderr
