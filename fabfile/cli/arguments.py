"""Rewrite the command lines that Invoke cannot parse, and reject those that it would misread."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

from invoke.exceptions import ParseError
from invoke.parser.context import ParserContext
from invoke.parser.parser import ParseResult

from ..common.formatting import quote_value
from .usage_errors import UnknownWordError

# command -> (number of required positional arguments, the option that an extra argument stands for)
OPTIONAL_POSITIONALS = {
    "recover": (0, "--file"),
    "host.replace": (1, "--address"),
    "deploy": (0, "--plan"),
    "logs": (0, "--service"),
    "pause": (0, "--host"),
    "postgres.psql": (0, "--name"),
    "postgres.switchover": (0, "--name"),
    "requests": (0, "--service"),
    "resume": (0, "--host"),
    "volume.backup": (1, "--file"),
    "volume.restore": (1, "--file"),
}

# Commands that pass the words after `--` to another program.
REMAINDER_COMMANDS = frozenset({"consul", "host.exec", "host.shell", "postgres.psql", "service.exec", "service.run"})


def rewrite_arguments(args: list[str], command: ParserContext) -> list[str]:
    """Rewrite the forms that Invoke cannot parse. `args` starts with the command's name.

    - A variadic positional: `init a --yes b` becomes `init "a b" --yes`.
    - An optional positional: `host.replace w1 ADDRESS` becomes `host.replace w1 --address ADDRESS`.
    - An optional value: `test --full` becomes `test --full all`.
    """
    value_flags = {flag for flag in command.flag_names() if flag in command.flags and command.flags[flag].takes_value}
    positions = [
        index
        for index, (previous, word) in enumerate(pairwise(args), start=1)
        if (word == "-" or not word.startswith("-")) and previous not in value_flags
    ]
    if command.name == "init" and positions:
        name, *options = (word for index, word in enumerate(args) if index not in positions)
        return [name, " ".join(args[index] for index in positions), *options]
    if command.name in OPTIONAL_POSITIONALS:
        required, option = OPTIONAL_POSITIONALS[command.name]
        if len(positions) > required:
            return [*args[: positions[required]], option, *args[positions[required] :]]
    if command.name == "test" and "--full" in args:
        after = args.index("--full") + 1
        if after == len(args) or args[after].startswith("-"):
            return [*args[:after], "all", *args[after:]]
    return args


def is_help_request(args: list[str], command: ParserContext) -> bool:
    """Return whether `args`, which starts with the command's name, requests its help. -h can also mean --host."""
    return "--help" in args or ("-h" in args and ("-h" not in command.flags or len(args) == 2))


def check_command_line(argv: Sequence[str], core: ParseResult, commands: Sequence[ParserContext]) -> None:
    """Check that a command line runs at most one command, and that none of its words would be ignored.

    Args:
        argv: The whole command line.
        core: The parsed global options, including those that follow the command.
        commands: The commands that Invoke would run, in order.

    Raises:
        ParseError: For example, for `plan destroy`, `resume -- w1` or `destroy -d`.
    """
    if not commands:
        return
    command, *others = commands
    if others:
        raise UnknownWordError(str(others[0].name), command)
    if "--" in argv[:-1] and command.name not in REMAINDER_COMMANDS:
        word = argv[argv.index("--") + 1]
        raise ParseError(f"{quote_value(word)}: {command.name} takes no arguments after --", command)
    _reject_global_options(core, command)


def _reject_global_options(core: ParseResult, command: ParserContext) -> None:
    """Reject the options of Invoke and Fabric that seem to limit a command, but that no command honors.

    This includes their short forms after a command: Invoke reads -d as its own --debug, not as --dry-run.
    """
    given = [argument for argument in core[0].args.values() if argument.got_value]
    names = {argument.names[0] for argument in given}
    if "dry" in names:
        raise ParseError("--dry is an Invoke option and does not prevent changes: use inv plan, or a command's --dry-run")
    if names & {"H", "hosts"}:
        raise ParseError("fab's -H option is not supported: select hosts from hosts.yml with a command's --hosts", command)
    for letter in (name for argument in given for name in argument.names if len(name) == 1):
        if f"-{letter}" not in command.flags and any(re.match(f"-[a-zA-Z]*{letter}", word) for word in core.unparsed):
            raise UnknownWordError(f"-{letter}", command)
