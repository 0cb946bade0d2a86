"""Every command has complete help, and the real parser accepts its examples."""

from __future__ import annotations

import inspect
import re
import shlex

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.cli import program
from fabfile.cli.help.describe import GLOBAL_OPTIONS, CommandHelp, describe_commands
from fabfile.cli.help.topics import TOPICS
from fabfile.cli.help.views import render_command
from fabfile.cli.namespace import GROUPS, namespace
from fabfile.common.manual import cite_by_command
from fabfile.common.resources import RESOURCES_DIR
from fabfile.session.console import output
from fabfile.session.console.options import convert_options

COMMANDS = namespace()
HELP = describe_commands(COMMANDS)


class Nexus:
    """Runs the program in process under its installed name, in an 80-column terminal."""

    def __init__(self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self._capsys, self._monkeypatch = capsys, monkeypatch

    def __call__(self, *args: str) -> str:
        """Return stdout, and assert that the program succeeds."""
        self._monkeypatch.setattr("sys.argv", ["nexus", *args])
        code = None
        try:
            program.main("nexus")
        except SystemExit as stop:
            code = stop.code
        captured = self._capsys.readouterr()
        assert not code, captured.err
        return captured.out


@pytest.fixture
def nexus(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Nexus:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(output, "program_name", "nexus")
    monkeypatch.setattr(program, "install_output_sanitizer", lambda: None)  # it would outlive the test
    return Nexus(capsys, monkeypatch)


def test_every_command_is_in_exactly_one_topic() -> None:
    """To fix a failure, add or remove an entry in fabfile/cli/help/topics.py."""
    names = [*(entry.name for topic in TOPICS for entry in topic.entries), *(f"chaos.{name}" for name in ALL_FAULTS)]
    assert sorted(names) == sorted(COMMANDS.task_names) == sorted(command.name for command in HELP)
    assert set(COMMANDS.collections) == GROUPS


@pytest.mark.parametrize("command", HELP, ids=lambda command: command.name)
def test_examples_are_accepted_by_the_parser(nexus: Nexus, monkeypatch: pytest.MonkeyPatch, command: CommandHelp) -> None:
    parsed: list[program.NexusProgram] = []
    monkeypatch.setattr(program.NexusProgram, "execute", lambda self: parsed.append(self))
    monkeypatch.setattr(program, "namespace", lambda *_: COMMANDS)
    assert command.examples
    for example in command.examples:
        nexus(*shlex.split(example.partition(" > ")[0])[1:])
        result = parsed.pop()
        [call] = result.tasks
        assert call.name == command.name
        convert_options(call.as_kwargs, inspect.signature(COMMANDS[command.name].body).parameters, {})
        if not command.usage.endswith("[-- COMMAND...]"):
            assert command.usage.endswith("[-- ARGUMENT...]") or bool(result.core.remainder) == command.usage.endswith(
                "-- COMMAND..."
            )


def test_every_parameter_is_named_and_described() -> None:
    for command in HELP:
        assert all(parameter.help for parameter in (*command.arguments, *command.options)), command.name
        assert not re.search(r"\b(STRING|INT|inv)\b", render_command(command, 79)), command.name
        assert max(map(len, render_command(command, 79).splitlines())) <= 80, command.name


def test_global_options_exist() -> None:
    documented = {flag for option in GLOBAL_OPTIONS for flag in re.findall(r"-[\w-]+", option.label)}
    flags = program.NexusProgram(COMMANDS).initial_context.flags
    assert [flag for flag in documented if flag not in flags] == []


def test_overview_fits_one_screen_with_both_prompts(nexus: Nexus) -> None:
    overview = nexus()
    assert overview == nexus("--help") == nexus("-h") == nexus("help")
    assert len(overview.splitlines()) <= 22
    assert max(map(len, overview.splitlines())) < 80
    assert "nexus --list" in overview


@pytest.mark.parametrize("name", ["runbook", "runbook/index", "docs/runbook/index.md"])
def test_help_prints_a_documentation_page(nexus: Nexus, name: str) -> None:
    assert nexus("help", name) == (RESOURCES_DIR / "docs/runbook/index.md").read_text()


def test_installed_program_cites_pages_by_command(nexus: Nexus) -> None:
    keys = " ".join(nexus("service.keys").split())
    assert "(nexus help guides/services)" in keys
    assert "docs/" not in keys


def test_only_paths_of_shipped_pages_become_commands() -> None:
    own_files = "docs/mine.md ./docs/install.md app/docs/install.md"
    assert cite_by_command(own_files, "nexus") == own_files
    assert cite_by_command("nexus help docs/install.md", "nexus") == "nexus help install"


def test_list_has_one_line_for_each_command(nexus: Nexus) -> None:
    lines = {" ".join(line.split()) for line in nexus("--list").splitlines()}
    assert {f"{command.name} {command.summary}" for command in HELP} <= lines


@pytest.mark.parametrize("line", ["service", "service --help", "service -h", "--help service", "help service", "-l service"])
def test_group_name_lists_its_commands(nexus: Nexus, line: str) -> None:
    listed = re.findall(r"(?m)^  (\S+)", nexus(*line.split()))
    assert listed == sorted(name for name in COMMANDS.task_names if name.startswith("service."))


@pytest.mark.parametrize("line", ["deploy -h", "help deploy"])
def test_other_ways_to_request_help(nexus: Nexus, line: str) -> None:
    """Alone after the command, -h cannot mean --hosts."""
    assert nexus(*line.split()) == nexus("deploy", "--help")


@pytest.mark.parametrize("line", ["--help", "--list", "--list -F nested", "chaos.list", "host.keys", "service.keys"])
def test_installed_program_never_mentions_inv(nexus: Nexus, line: str) -> None:
    assert re.findall(r".*\binv\b.*", nexus(*line.split())) == []


def test_remainder_is_described_under_its_label_in_the_usage_line() -> None:
    entries = [entry for topic in TOPICS for entry in topic.entries if entry.remainder]
    assert [entry.name for entry in entries if entry.remainder_help[0] not in entry.remainder] == []
