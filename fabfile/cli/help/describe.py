"""Describe the commands as typed values, for the help screens and the generated reference."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from invoke.collection import Collection
from invoke.parser.argument import Argument
from invoke.tasks import Task

from ...chaos.faults.catalog import ALL_FAULTS
from ...chaos.faults.model import Fault
from ...session.console.output import substitute_program_name
from ...session.console.terminal import CLOSED_PIPE_EXIT_CODE
from ...session.ssh.sudo import PASSWORD_FILE_VARIABLE
from ..arguments import OPTIONAL_POSITIONALS
from .topics import CHAOS_TOPIC, DRILL_EXIT_CODES, TOPICS, Entry, Topic


@dataclass(frozen=True, slots=True)
class Parameter:
    """A positional argument or an option. `label` is as the help shows it: `NAME`, or `-l, --lines N`."""

    label: str
    help: str


@dataclass(frozen=True, slots=True)
class CommandHelp:
    """The complete help of one command.

    Attributes:
        description: Unwrapped paragraphs.
        usage: The synopsis, starting with the program's name.
        examples: Complete shell command lines.
        exit_codes: The meanings that the command adds to COMMON_EXIT_CODES.
    """

    name: str
    topic: Topic
    summary: str
    description: tuple[str, ...]
    usage: str
    arguments: tuple[Parameter, ...]
    options: tuple[Parameter, ...]
    examples: tuple[str, ...]
    exit_codes: Mapping[int, str]


GLOBAL_OPTIONS = (
    Parameter("-h, --help [COMMAND]", "show the everyday commands, or the help of a command"),
    Parameter("-l, --list [GROUP]", "list all commands, or those of one group, such as service"),
    Parameter("-F, --list-format FORMAT", "with --list: flat, nested or json (default: flat)"),
    Parameter("-V, --version", "show the version"),
    Parameter(
        "--ask-sudo-pass", f"prompt for the sudo password of the hosts; in scripts, set {PASSWORD_FILE_VARIABLE}=FILE"
    ),
    Parameter("--print-completion-script SHELL", "print the completion script for bash, zsh or fish"),
)

COMMON_EXIT_CODES: Mapping[int, str] = {
    0: "success",
    1: "an error occurred, or the command found a problem",
    129: "the terminal was closed (SIGHUP)",
    130: "interrupted by Ctrl-C",
    CLOSED_PIPE_EXIT_CODE: "the reader closed the output pipe",
    143: "terminated (SIGTERM)",
}

# Any other option's value is called N if it is a number, and otherwise like the option: `--host HOST`.
_VALUE_NAMES = {
    **dict.fromkeys(("bundle", "inventory", "junit", "out", "output", "page", "passphrase-file", "plan", "report"), "FILE"),
    **dict.fromkeys(("advertise", "cluster-address", "public"), "ADDRESS"),
    **dict.fromkeys(("since", "until"), "TIME"),
    "accept-risk": "IDS",
    "fingerprint": "SHA256",
    "for": "DURATION",
    "gateway": "HOST",
    "grep": "REGEX",
    "label": "NAME=VALUE",
    "port": "PORT",
    "priority": "LEVEL",
    "prometheus": "DIRECTORY",
}
_TRAILING_OPTIONS = ("yes", "verbose", "json", "inventory", "debug")  # most commands have them, so they are listed last


def describe_commands(commands: Collection, program: str = "nexus") -> list[CommandHelp]:
    """Return the help of each command in `commands`, in the order of the topics.

    Args:
        program: The program's name in usage lines, examples and texts.
    """
    names = commands.task_names
    return [_describe(commands[entry.name], entry, topic, program) for topic, entry in _entries() if entry.name in names]


def _entries() -> Iterator[tuple[Topic, Entry]]:
    for topic in TOPICS:
        yield from ((topic, entry) for entry in topic.entries)
        if topic is CHAOS_TOPIC:
            yield from ((topic, _drill_entry(ALL_FAULTS[name])) for name in sorted(ALL_FAULTS))


def _drill_entry(fault: Fault) -> Entry:
    """Build a drill's entry. Its examples preview and then run the drill on a target that it accepts."""
    words = []
    if "service" in fault.target_kinds and (
        fault.targets_instance or fault.stateful_only or "host" not in fault.target_kinds
    ):
        words += ["--target", "service:db" if fault.stateful_only or fault.targets_leader else "service:web"]
    elif "host" in fault.target_kinds:
        words += ["--target", {"manager": "m2", "loadbalancer": "lb1"}.get(fault.role or "", "w1")]
    preview = [*words, "--dry-run"]
    values = {"ttl": "SECONDS", "force": "REASON", "rate": "N"}
    for argument in fault.arguments:
        values[argument.name] = argument.value_name
    for argument in fault.arguments[:1]:
        words += [f"--{argument.name}", argument.default]
    return Entry(f"chaos.{fault.name}", fault.summary, [" ".join(preview), " ".join(words)], DRILL_EXIT_CODES, values)


def _describe(task: Task[Any], entry: Entry, topic: Topic, program: str) -> CommandHelp:
    def parameter(label: str, argument: Argument) -> Parameter:
        return Parameter(label, substitute_program_name(argument.help or "", program))

    declared = {argument.names[0]: argument for argument in task.get_arguments()}
    arguments = [
        parameter(entry.values.get(name, name.upper()), argument)
        for name, argument in declared.items()
        if argument.positional
    ]
    if entry.name in OPTIONAL_POSITIONALS:
        option = OPTIONAL_POSITIONALS[entry.name][1]
        optional = declared.pop(option.removeprefix("--"))
        value = _value_name(optional, entry)
        arguments.append(Parameter(f"[{value}]", f"{parameter(value, optional).help}; same as {option} {value}"))
    options_label = "[OPTIONS]" if declared else ""
    usage = [program, entry.name, *(argument.label for argument in arguments), options_label, entry.remainder]
    if entry.remainder:
        arguments.append(Parameter(*entry.remainder_help))
    own = [argument for name, argument in declared.items() if not argument.positional and name not in _TRAILING_OPTIONS]
    options = [*own, *(declared[name] for name in _TRAILING_OPTIONS if name in declared)]
    paragraphs = (inspect.getdoc(task) or "").split("\n\n")
    return CommandHelp(
        name=entry.name,
        topic=topic,
        summary=entry.summary,
        description=tuple(substitute_program_name(" ".join(text.split()), program) for text in paragraphs),
        usage=" ".join(filter(None, usage)),
        arguments=tuple(arguments),
        options=tuple(parameter(_option_label(argument, entry), argument) for argument in options),
        examples=tuple(f"{program} {entry.name} {words}".rstrip() for words in entry.examples),
        exit_codes=entry.exit_codes,
    )


def _option_label(argument: Argument, entry: Entry) -> str:
    flags = ", ".join([*(f"-{letter}" for letter in argument.nicknames), f"--{argument.names[0]}"])
    return f"{flags} {_value_name(argument, entry)}" if argument.takes_value else flags


def _value_name(argument: Argument, entry: Entry) -> str:
    name = argument.names[0]
    return entry.values.get(name) or _VALUE_NAMES.get(name) or ("N" if argument.kind is int else name.upper())
