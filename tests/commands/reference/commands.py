"""Render the reference of the commands and their exit codes from the data behind `--help`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.cli.help.describe import COMMON_EXIT_CODES, GLOBAL_OPTIONS, CommandHelp, Parameter, describe_commands
from fabfile.cli.help.topics import DEVELOPMENT_TOPIC, DRILL_EXIT_CODES, TOPICS
from fabfile.cli.namespace import namespace
from fabfile.session.console.attach import DETACHED_EXIT_CODE
from tests.commands.reference.markup import bullets, code, link, page, paragraph, prose, sentence, table

_SOURCE = "fabfile/cli/help/"
_MIN_USES = 10  # commands that must describe an option in the same words, for it to be explained only in the index


def command_pages() -> dict[str, str]:
    """Return the index, one page per topic and the exit codes, by path in docs/reference/."""
    commands = [command for command in describe_commands(namespace()) if command.topic is not DEVELOPMENT_TOPIC]
    uses = Counter(option for command in commands for option in command.options)
    common = [option for option, count in uses.most_common() if count >= _MIN_USES and option.label != "--target TARGET"]
    pages = {
        "commands/index.md": page("Commands", _SOURCE, _index(commands, common)),
        "exit-codes.md": page("Exit codes", _SOURCE, _exit_codes(commands)),
    }
    for topic in (topic for topic in TOPICS if topic is not DEVELOPMENT_TOPIC):
        sections = (block for command in commands if command.topic is topic for block in _section(command, common))
        intro = "[Commands](index.md) lists the other topics, and explains the [common options](index.md#common-options)."
        pages[f"commands/{topic.slug}.md"] = page(topic.title, _SOURCE, [intro, *sections])
    return pages


def _index(commands: Sequence[CommandHelp], common: Sequence[Parameter]) -> Iterator[str]:
    yield paragraph("""Run a command as `nexus COMMAND`, or as `./inv COMMAND` in a checkout. `nexus COMMAND --help` prints
        the same text as these pages.""")
    yield bullets(
        [
            "Data goes to stdout. Progress and errors go to stderr. See also the [exit codes](../exit-codes.md).",
            """`--hosts` accepts `all`, roles, names, globs, comma-separated lists and exclusions: `--hosts 'workers,!w2'`.
        It limits which hosts are changed, not what the hosts know about each other.""",
            "In a checkout, `fab` runs the same commands. Give optional arguments as options, and use `--hosts`, not `-H`.",
        ]
    )
    for topic, members in groupby(commands, lambda command: command.topic):
        yield f"## {topic.title}"
        yield table(("Command", "Purpose"), ((link(c.name, f"{topic.slug}.md"), prose(c.summary)) for c in members))
    yield from ("## Common options", "Each command's section names those that it accepts.", _parameters(common))
    yield from ("## Global options", "These options go before the command.", _parameters(GLOBAL_OPTIONS))


def _section(command: CommandHelp, common: Collection[Parameter]) -> Iterator[str]:
    yield f"## `{command.name}`"
    yield from (paragraph(prose(text)) for text in command.description)
    if drill := _drill_name(command):
        yield f"For its targets and guarantee, see {link(drill, '../drills.md')}."
    yield code("text", [command.usage])
    yield _parameters([*command.arguments, *(option for option in command.options if option not in common)])
    if flags := [word for option in command.options if option in common for word in option.label.split() if "--" in word]:
        yield paragraph(f"Common options: {', '.join(f'`{flag}`' for flag in flags)}.")
    yield "Examples:" if len(command.examples) > 1 else "Example:"
    yield code("sh", command.examples)
    if command.exit_codes and not drill:
        yield _code_table(command.exit_codes)


def _drill_name(command: CommandHelp) -> str | None:
    return next((name for name in ALL_FAULTS if command.name == f"chaos.{name}"), None)


def _parameters(parameters: Iterable[Parameter]) -> str:
    return bullets(f"`{parameter.label}`: {prose(parameter.help)}" for parameter in parameters)


def _exit_codes(commands: Sequence[CommandHelp]) -> Iterator[str]:
    yield from ("## All commands", _code_table(COMMON_EXIT_CODES), "## Drills", _code_table(DRILL_EXIT_CODES))
    yield "## Specific commands"
    yield table(
        ("Command", "Code", "Meaning"),
        (
            (link(command.name, f"commands/{command.topic.slug}.md"), str(number), sentence(meaning))
            for command in commands
            if not _drill_name(command)
            for number, meaning in command.exit_codes.items()
        ),
    )
    yield "## Remote programs"
    yield "A command that runs a program on a single host, such as `service.exec`, exits with that program's code, except:"
    yield _code_table({DETACHED_EXIT_CODE: "you detached from an interactive session"})


def _code_table(codes: Mapping[int, str]) -> str:
    return table(("Exit code", "Meaning"), ((str(number), sentence(meaning)) for number, meaning in codes.items()))
