"""The table of host calls agrees with its handlers, the units, and the command lines of earlier releases."""

from __future__ import annotations

import ast
import re
import sys
from types import NoneType
from typing import Any

import pytest

from fabfile.common.resources import AGENT_SOURCES_DIR, RESOURCES_DIR
from fabfile.common.scripts import PROGRAMS, _with_imports, load_shell_script
from fabfile.config.model.postgres import STATUS_PORT
from fabfile.session.facts.paths import STATS_DIRECTORY
from nexus_agents.backups import main as backups_main
from nexus_agents.protocol import calls
from nexus_agents.protocol.call_rows import Agent, BackupRun, Call, Program, Shell, Stream
from nexus_agents.protocol.monitoring import STATS_FILE

STREAMS = [row for row in calls.ROWS if isinstance(row, Stream)]


def handler_parameters(row: Program) -> list[str]:
    directory = PROGRAMS if row.sent and "." not in row.module else AGENT_SOURCES_DIR
    body = ast.parse(directory.joinpath(*row.module.split(".")).with_suffix(".py").read_text()).body
    [function] = (node for node in body if isinstance(node, ast.FunctionDef) and node.name == row.function)
    return [parameter.arg for parameter in function.args.args]


def arguments(row: Program) -> list[str]:
    return re.findall(r"[{\[](\w+)", row.usage)


@pytest.mark.parametrize("row", [row for row in calls.ROWS if not isinstance(row, Shell)], ids=repr)
def test_handler_takes_what_it_is_given(row: Program) -> None:
    parameters = handler_parameters(row)
    if isinstance(row, Agent):
        assert len(parameters) == len(arguments(row)) + 1
    elif isinstance(row, Call) and row.sent:
        assert parameters == list(row.request()._fields)
    else:
        assert len(parameters) == (" " in row.usage)


@pytest.mark.parametrize("row", STREAMS, ids=repr)
def test_types_exist_and_every_field_is_sent(row: Stream[Any]) -> None:
    fields = [name for name in getattr(row.request(), "_fields", ()) if name != "message"]
    assert arguments(row) == ([] if isinstance(row, Call) and row.sent else fields)
    if isinstance(row, Call | BackupRun):
        assert row.result()
    if isinstance(row, BackupRun):
        assert row.message() is not NoneType
        assert row.usage.split()[1] in backups_main._VERBS


@pytest.mark.parametrize("row", [row for row in STREAMS if row.sent and not isinstance(row, Shell)], ids=repr)
def test_sent_handler_needs_only_its_bundle(row: Program) -> None:
    modules = _with_imports(f"nexus_agents.{row.module}" if "." in row.module else row.module)
    for node in (node for source in modules.values() for node in ast.walk(ast.parse(source))):
        if isinstance(node, ast.Import):
            assert {alias.name.partition(".")[0] for alias in node.names} <= sys.stdlib_module_names
        elif isinstance(node, ast.ImportFrom):
            name = node.module or "the package"
            assert name.partition(".")[0] in sys.stdlib_module_names or any(module.endswith(name) for module in modules)
            assert name != "dataclasses"  # importing it takes longer than most calls


@pytest.mark.parametrize("row", [row for row in calls.ROWS if not row.sent], ids=repr)
def test_no_row_hides_another(row: Program) -> None:
    assert calls.find_installed(row.usage.split()) is row


@pytest.mark.parametrize("row", [row for row in STREAMS if isinstance(row, Shell) and not row.command], ids=repr)
def test_script_exists(row: Program) -> None:
    assert load_shell_script(row.usage.split()[0]).startswith("#!/bin/sh")


def test_commands_agree_with_the_constants_that_the_table_does_not_import() -> None:
    assert f"{STATS_DIRECTORY}/worker/{STATS_FILE}" in calls.WORKER_STATS.command
    assert f"/127.0.0.1/{STATUS_PORT};" in calls.MEMBER_STATUS[-1]


def test_every_unit_starts_a_row() -> None:
    units = "".join(path.read_text() for path in (RESOURCES_DIR / "templates/systemd").iterdir())
    commands = re.findall(r"^Exec.*nexus-agents\.pyz (.*)", re.sub(r"\{\{.*?\}\}", "x", units.replace("\\\n", "")), re.M)
    assert len(commands) >= 20
    assert [command for command in commands if not calls.find_installed(command.split())] == []


@pytest.mark.parametrize(
    ("command", "handler"),
    [
        ("backups run data", "backups.settings"),
        ("backups run data --limited", "backups.main"),
        ("backups run data --scheduled", "backups.main"),
        ("backups base data --scheduled --to=local", "backups.main"),
        ("standby stage shop data", "standby.main"),
        ("standby stage shop data .incoming", "standby.main"),
        ("standby dissolve shop", "standby.main"),
        ("check-paths", "worker.volumes.host_paths"),
        ("exec web - xterm sh -c true", "worker.exec_command"),
        ("exec web - xterm", None),
        ("standby stage shop data .incoming more", None),
        ("grant more", None),
        ("check-ports", None),  # it is sent, not installed
    ],
)
def test_command_line_selects_its_handler(command: str, handler: str | None) -> None:
    row = calls.find_installed(command.split())
    assert (row and row.module) == handler
