"""Hook into Invoke to adjust parsing, suggest corrections and handle closed pipes.

Invoke's Program has no extension points for parsing or output, so this module wraps its methods. Typos are reported in
the usual error format with the closest command or option. A closed pipe, as in `inv events | head`, ends the command
silently.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from itertools import pairwise
from typing import Any

from invoke.collection import Collection
from invoke.exceptions import Exit, ParseError
from invoke.parser.context import ParserContext
from invoke.parser.parser import Parser
from invoke.program import Program

from ..common.errors import InputError
from ..common.formatting import quote_value
from . import output
from .output import print_error_json, print_errors
from .terminal import flush_output

Method = Callable[[Program], Any]


class UnknownWordError(ParseError):
    """A word on the command line is not a command, an option or an expected argument."""

    def __init__(self, word: str, context: ParserContext | None = None) -> None:
        super().__init__(word, context)
        self.word = word


# command -> (number of required positional arguments, the option that an extra argument stands for)
OPTIONAL_POSITIONALS = {
    "host.replace": (1, "--address"),
    "deploy": (0, "--plan"),
    "logs": (0, "--service"),
    "pause": (0, "--host"),
    "resume": (0, "--host"),
    "volume.backup": (1, "--file"),
    "volume.restore": (1, "--file"),
}

# Commands of Docker Compose and Heroku, for which the most similar name is not the equivalent.
_COMMON_GUESSES = {
    "version": "--version",
    "up": "deploy",
    "ps": "service.list",
    **{verb: f"service.{verb}" for verb in ("exec", "restart", "run", "scale")},
}


def wrap_program_method(name: str, wrapper: Callable[[Method, Program], Any]) -> None:
    """Replace a method of Program with `wrapper`, which receives the original method.

    Works for both `inv` and `fab`. A method is wrapped only once.
    """
    original = getattr(Program, name)
    if hasattr(original, "__wrapped__"):
        return

    @wraps(original)
    def wrapped(self: Program) -> Any:
        return wrapper(original, self)

    setattr(Program, name, wrapped)


def named_contexts(program: Program) -> list[ParserContext]:
    """Return the parser contexts of the commands whose name or alias occurs anywhere in the command line."""
    line = " ".join(program.argv)
    return [
        ParserContext(name, aliases, program.collection[name].get_arguments())
        for name, aliases in program.collection.task_names.items()
        if any(spelling in line for spelling in (name, *aliases))
    ]


def make_parser(_method: Method, program: Program) -> Parser:
    """Build the parser from the named commands only. Invoke would build and deep-copy the options of all commands."""
    return Parser(named_contexts(program), program.initial_context)


def explain_parse_errors(method: Method, program: Program, all_commands: Callable[[], Collection]) -> None:
    """Parse the command line, replacing Invoke's parse errors with ones that suggest a correction.

    Args:
        all_commands: Builds the complete command table. The program's own may contain only the commands that were named.
    """
    _move_help_first(program)
    _join_init_hosts(program)
    _rewrite_optional_positional(program)
    _complete_full_option(program)
    args = list(program.core.unparsed)
    try:
        method(program)
        _reject_invoke_options(program, args)
        _reject_unknown_topic(program, all_commands)
    except ParseError as error:
        options = [*getattr(error.context, "flags", ()), *program.initial_context.flags]
        commands = [word for name, aliases in all_commands().task_names.items() for word in (name, *aliases)]
        translated = _translate_parse_error(_find_misread_argument(error, args) or error, commands, options)
        if (dotted := ".".join(args[:2])) in commands and args[0] not in commands:  # `service list`, as in docker
            translated = InputError(
                [f"{args[0]} {args[1]}: unknown command; did you mean {dotted}?"], f"inv --help {dotted}"
            )
        print_errors(translated)
        if "--json" in args or "-j" in args:
            print_error_json(translated)
        raise Exit(code=1) from None


def _find_misread_argument(error: ParseError, args: list[str]) -> ParseError | None:
    """Return the parse error for a positional argument that starts with a hyphen, if there is one."""
    for argument in getattr(error.context, "positional_args", ()):
        if (value := str(argument.value)).startswith("-"):
            word = next((word for word in args if word.startswith(value)), value)  # Invoke splits -10 into -1 and -0
            problem = describe_negative_number(argument.name, word)
            return ParseError(problem, error.context) if problem else UnknownWordError(value, error.context)
    return None


def describe_negative_number(name: str, value: str) -> str:
    """Return the error message if a positional argument is a negative number, or "" if it is not."""
    return f"{name.upper()} {value}: must not be a negative number" if re.fullmatch(r"-[0-9][0-9.]*", value) else ""


def _reject_unknown_topic(program: Program, all_commands: Callable[[], Collection]) -> None:
    """Reject an unknown name after --help or --list. Invoke would report it later, in its own words."""
    command, group = program.args["help"].value, program.args["list"].value
    if command and isinstance(command, str) and command not in program.parser.contexts:
        raise UnknownWordError(command)
    if group and isinstance(group, str) and group not in (groups := all_commands().collections):
        raise ParseError(f"--list {quote_value(group)}: must be one of {', '.join(sorted(groups))}")


def _reject_invoke_options(program: Program, args: list[str]) -> None:
    """Reject Invoke options that could be mistaken for --dry-run.

    After a command, Invoke reads -d as its own --debug and runs the command. No command honors the --dry option of
    `invoke` and `fab` either.
    """
    if any("dry" in c.args and c.args["dry"].value for c in (program.core[0], program.core_via_tasks)):
        raise ParseError("--dry is an Invoke option and does not prevent changes: use inv plan, or a command's --dry-run")
    for argument in program.core_via_tasks.args.values():
        for letter in argument.nicknames:
            if argument.got_value and any(re.match(f"-[a-zA-Z]*{letter}", word) for word in args):
                raise UnknownWordError(f"-{letter}", program.tasks[-1])


def _move_help_first(program: Program) -> None:
    """Turn `service.scale --help` into `--help service.scale`. Invoke would read --help as a positional argument."""
    args: list[str] = program.core.unparsed
    args = args[: args.index("--")] if "--" in args else args  # the rest belongs to a remote program
    if not {"--help", "-h"}.intersection(args):
        return
    contexts = {name: context for context in named_contexts(program) for name in (context.name, *context.aliases)}
    command = None
    for word in args:
        if command and (word == "--help" or (word == "-h" and ("-h" not in command.flags or len(args) == 2))):
            program.core[0].args["help"].set_value(command.name)
            program.core.unparsed = []
            return
        command = contexts.get(word, command)


def _join_init_hosts(program: Program) -> None:
    """Turn `init a --yes b` into `init "a b" --yes`. Invoke has no variadic positionals."""
    args: list[str] = program.core.unparsed
    if args[:1] != ["init"]:
        return
    flags = next(context.flags for context in named_contexts(program) if context.name == "init")
    hosts: list[str] = []
    options: list[str] = []
    for previous, word in pairwise(args):
        is_option = word.startswith("-") or (previous in flags and flags[previous].takes_value)
        (options if is_option else hosts).append(word)
    if hosts:
        args[1:] = [" ".join(hosts), *options]


def _rewrite_optional_positional(program: Program) -> None:
    """Turn `host.replace w1 ADDRESS` into `host.replace w1 --address ADDRESS`. Invoke has no optional positionals."""
    args: list[str] = program.core.unparsed
    contexts = {context.name: context for context in named_contexts(program)}
    for command, (required, option) in OPTIONAL_POSITIONALS.items():
        if command not in args:
            continue
        if any(word in contexts and contexts[word].positional_args for word in args[: args.index(command)][-1:]):
            continue  # a name, as in `service.scale resume 3`
        if _is_option_value(args[: args.index(command)], contexts):
            continue  # as in `test --full deploy`
        if command == "logs" and args[0] != command:
            continue  # a common name, as in `volume.backup --yes logs FILE`
        # Another command may follow, but `logs dashboard` must not run the command that shares the service's name.
        # Nor may a volume or a file be taken for a command, which would restore a different backup.
        stop_words = ("--",) if command == "logs" or option == "--file" else ("--", *contexts)
        flags, index, positionals = contexts[command].flags, args.index(command) + 1, 0
        while index < len(args) and args[index] not in stop_words:
            if args[index] == "-" or not args[index].startswith("-"):
                positionals += 1
                if positionals > required:
                    args.insert(index, option)
                    return
            index += 2 if args[index] in flags and flags[args[index]].takes_value else 1


def _is_option_value(preceding: list[str], contexts: Mapping[str | None, ParserContext]) -> bool:
    """Return whether the word after `preceding` is the value of an option of the last command in `preceding`."""
    commands = [contexts[word] for word in preceding if word in contexts]
    return bool(commands) and preceding[-1] in commands[-1].flags and commands[-1].flags[preceding[-1]].takes_value


def _complete_full_option(program: Program) -> None:
    """Turn `test --full` into `test --full all`.

    Invoke supports optional values, but rejects one that is also the name of a command, such as `--full deploy`.
    """
    args: list[str] = program.core.unparsed
    if args[:1] == ["test"] and "--full" in args:
        after = args.index("--full") + 1
        if after == len(args) or args[after].startswith("-"):
            args.insert(after, "all")


def _translate_parse_error(error: ParseError, commands: Iterable[str], options: Iterable[str]) -> InputError:
    """Convert one of Invoke's parse errors to an InputError.

    Args:
        error: Invoke's errors have no fields other than the context, so their messages are matched.
        commands: All command names and aliases, for suggestions.
        options: The command's options and the global ones, for suggestions.
    """
    from ..config.yaml.schema import did_you_mean

    message, command = str(error), getattr(error.context, "name", None)
    hint = f"inv --help {command}" if command else "inv --list"
    if (word := _unknown_word(error)) is not None:
        if word.startswith("-"):
            problem = f"{command or output.program_name} {quote_value(word)}: unknown option"
            return _error_with_suggestion(problem, suggest_option(word, options), hint)
        if command == "rollback":
            hint = f"to roll back a service: inv service.rollback {quote_value(word)}; for hosts, use --hosts"
        problem = f"unknown command, or unexpected argument for {command}" if command else "unknown command"
        suggestion = did_you_mean(word, commands)
        if not command and (usual := _COMMON_GUESSES.get(word)):
            suggestion = f"did you mean {usual}?"
        return _error_with_suggestion(f"{quote_value(word)}: {problem}", suggestion, hint)
    if match := re.match(r"Flag <\w+: ([\w-]+).* needed value", message):
        return InputError([f"{command or output.program_name} --{match[1]}: a value is required"], hint)
    if match := re.fullmatch(r"'.*' did not receive required positional arguments: (.*)", message):
        *others, last = match[1].replace("'", "").upper().split(", ")
        missing = f"{', '.join(others)} and {last} are" if others else f"{last} is"
        return InputError([f"{command}: {missing} required"], f"inv --help {command}")
    return InputError([message], hint)


def _unknown_word(error: ParseError) -> str | None:
    if isinstance(error, UnknownWordError):
        return error.word
    match = re.fullmatch(r"No idea what (.*) is!", str(error), re.DOTALL)
    return match[1][1:-1] if match else None


def suggest_option(word: str, options: Iterable[str]) -> str:
    """Return a suggestion such as `did you mean --hosts?`, or "". Leading hyphens do not count towards similarity."""
    from ..config.yaml.schema import did_you_mean

    return did_you_mean(word.lstrip("-"), [o[2:] for o in options if o.startswith("--")], prefix="--")


def _error_with_suggestion(problem: str, suggestion: str, hint: str) -> InputError:
    return InputError([f"{problem}; {suggestion}" if suggestion else problem], hint)


def handle_closed_pipe(method: Method, program: Program) -> None:
    """Exit silently if the pipe closes while Invoke prints --list or --help."""
    try:
        method(program)
    except (BrokenPipeError, Exit):
        flush_at_exit()
        raise


def flush_at_exit() -> None:
    """Flush output before the program exits, turning a closed pipe or a write error into an exit code."""
    try:
        flush_output()
    except Exit as stop:
        raise SystemExit(stop.code) from None
    except OSError as error:
        raise SystemExit(f"error: system error: {error.strerror}") from None
