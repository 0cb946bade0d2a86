"""Render the overview, the command lists and a command's help as plain text."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from itertools import groupby

from .describe import GLOBAL_OPTIONS, CommandHelp, Parameter
from .topics import EVERYDAY_COMMANDS, TOPICS

_MIN_TEXT_WIDTH = 20  # columns left for the text beside a label, however narrow the terminal is


def render_overview(program: str) -> str:
    """Return the everyday commands and how to find the others."""
    summaries = {entry.name: entry.summary for topic in TOPICS for entry in topic.entries}
    width = max(len(name) for names in EVERYDAY_COMMANDS.values() for name in names)
    return _join(
        f"Usage: {program} COMMAND [ARGUMENTS] [OPTIONS]",
        *(
            _section(title, (f"{name:<{width}}  {summaries[name]}" for name in names))
            for title, names in EVERYDAY_COMMANDS.items()
        ),
        f"Run `{program} --list` for all commands: hosts, volumes, backups, drills and more.\n{_help_hint(program)}",
    )


def render_list(commands: Sequence[CommandHelp], program: str, width: int) -> str:
    """Return all commands by topic, and the global options."""
    topics = groupby(commands, key=lambda command: command.topic.title)
    return _join(
        *(_section(title, _columns(_summaries(members), width)) for title, members in topics),
        _section("Global options", _option_columns(GLOBAL_OPTIONS, width)),
        _help_hint(program),
    )


def render_group(group: str, commands: Sequence[CommandHelp], program: str, width: int) -> str:
    """Return the commands whose names start with `group` and a dot, in alphabetical order."""
    members = sorted((c for c in commands if c.name.startswith(f"{group}.")), key=lambda command: command.name)
    return _join(
        f"Usage: {program} {group}.COMMAND [ARGUMENTS] [OPTIONS]",
        _section("Commands", _columns(_summaries(members), width)),
        _help_hint(program),
    )


def render_command(command: CommandHelp, width: int) -> str:
    """Return a command's help. Examples are not wrapped, so that they can be copied."""
    exit_codes = [Parameter(str(code), meaning) for code, meaning in command.exit_codes.items()]
    return _join(
        f"Usage: {command.usage}",
        *("\n".join(_wrap(paragraph, width)) for paragraph in command.description),
        _section("Arguments", _columns(command.arguments, width)),
        _section("Options", _option_columns(command.options, width)),
        _section("Exit codes", _columns(exit_codes, width)),
        _section("Examples", command.examples),
    )


def _help_hint(program: str) -> str:
    return f"Run `{program} COMMAND --help` for a command's options and examples."


def _summaries(commands: Iterable[CommandHelp]) -> list[Parameter]:
    return [Parameter(command.name, command.summary) for command in commands]


def _option_columns(options: Sequence[Parameter], width: int) -> list[str]:
    """Align the long names of options with and without a short name."""
    rows = [Parameter(f"    {o.label}" if o.label.startswith("--") else o.label, o.help) for o in options]
    return _columns(rows, width)


def _columns(rows: Sequence[Parameter], width: int) -> list[str]:
    label_width = max((len(row.label) for row in rows), default=0)
    return [
        f"{'' if number else row.label:<{label_width}}  {line}"
        for row in rows
        for number, line in enumerate(_wrap(row.help, width - label_width - 4))
    ]


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, max(width, _MIN_TEXT_WIDTH), break_long_words=False, break_on_hyphens=False) or [""]


def _section(title: str, lines: Iterable[str]) -> str:
    body = "".join(f"\n  {line}" for line in lines)
    return f"{title}:{body}" if body else ""


def _join(*blocks: str) -> str:
    return "\n\n".join(filter(None, blocks))
