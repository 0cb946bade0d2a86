"""tasks.py introduces the project, so everything that it names must exist."""

from __future__ import annotations

import re
import runpy

from invoke.parser.parser import Parser

from fabfile.cli.namespace import namespace
from fabfile.common.resources import RESOURCES_DIR

TASKS = RESOURCES_DIR / "tasks.py"


def test_invoke_and_the_launcher_have_the_same_tasks() -> None:
    """A task that is added only to tasks.py, or to the wrong group, would be missing from ./inv and the wheel."""
    assert runpy.run_path(str(TASKS))["ns"].task_names == namespace().task_names


def test_example_command_lines_parse() -> None:
    examples = re.findall(r"(?m)^ +\./inv (.+?)  ", TASKS.read_text())
    parser = Parser(namespace().to_contexts())
    assert {len(parser.parse_argv(example.split())) for example in examples} == {1}


def test_named_paths_exist() -> None:
    paths = re.findall(r"\w+/[\w/-]*(?:\.\w+)?", TASKS.read_text())
    assert paths
    assert [path for path in paths if not (RESOURCES_DIR / path).exists()] == []
