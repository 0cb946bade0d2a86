"""Hook into Invoke to adjust parsing, suggest corrections and handle closed pipes.

Invoke's Program has no extension points for parsing or output, so this module wraps its methods. Typos are reported in
the usual error format with the closest command or option. A closed pipe, as in `inv events | head`, ends the command
silently.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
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
from ..config.yaml.schema import did_you_mean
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

# Commands that pass the words after `--` to another program.
REMAINDER_COMMANDS = frozenset({"consul", "host.exec", "host.shell", "service.exec", "service.run"})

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


def _command_context(program: Program) -> ParserContext | None:
    """Return the parser context of the command, which is the first word after the global options, or None if unknown."""
    word = next(iter(program.core.unparsed), None)
    for name, aliases in program.collection.task_names.items():
        if word in (name, *aliases):
            return ParserContext(name, aliases, program.collection[name].get_arguments())
    return None


def make_parser(method: Method, program: Program) -> Any:
    """Build a parser that knows only the first command. Invoke would run any later word that names another one."""
    context = _command_context(program)
    return Parser([context], program.initial_context) if context else method(program)


def explain_parse_errors(method: Method, program: Program, all_commands: Callable[[], Collection]) -> None:
    """Parse the command line, replacing Invoke's parse errors with ones that suggest a correction.

    Args:
        all_commands: Builds the complete command table. The program's own may contain only the commands that were named.
    """
    if context := _command_context(program):
        program.core.unparsed = _rewrite_arguments(program.core.unparsed, context)
        _move_help_first(program, context)
    args = list(program.core.unparsed)
    try:
        method(program)
        _reject_extra_words(program)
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


def _reject_extra_words(program: Program) -> None:
    """Reject a repeated command, and words after `--` that the command would ignore, as in `resume -- w1`."""
    if not program.tasks:
        return
    command, *others = program.tasks
    if others:
        raise UnknownWordError(str(others[0].name), command)
    if "--" in program.argv[:-1] and command.name not in REMAINDER_COMMANDS:
        word = program.argv[program.argv.index("--") + 1]
        raise ParseError(f"{quote_value(word)}: {command.name} takes no arguments after --", command)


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


def _move_help_first(program: Program, command: ParserContext) -> None:
    """Turn `service.scale --help` into `--help service.scale`. Invoke would read --help as a positional argument."""
    args: list[str] = program.core.unparsed
    if "--help" in args or ("-h" in args and ("-h" not in command.flags or len(args) == 2)):
        program.core[0].args["help"].set_value(command.name)
        program.core.unparsed = []


def _rewrite_arguments(args: list[str], command: ParserContext) -> list[str]:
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


def _translate_parse_error(error: ParseError, commands: Iterable[str], options: Iterable[str]) -> InputError:
    """Convert one of Invoke's parse errors to an InputError.

    Args:
        error: Invoke's errors have no fields other than the context, so their messages are matched.
        commands: All command names and aliases, for suggestions.
        options: The command's options and the global ones, for suggestions.
    """
    message, command = str(error), getattr(error.context, "name", None)
    hint = f"inv --help {command}" if command else "inv --list"
    if (word := _unknown_word(error)) is not None:
        if word.startswith("-"):
            problem = f"{command or output.program_name} {quote_value(word)}: unknown option"
            return _error_with_suggestion(problem, suggest_option(word, options), hint)
        if command == "rollback":
            hint = f"to roll back a service: inv service.rollback {quote_value(word)}; for hosts, use --hosts"
        if command:
            note = "run one command at a time" if word in commands else ""
            return _error_with_suggestion(f"{quote_value(word)}: unexpected argument for {command}", note, hint)
        suggestion = f"did you mean {_COMMON_GUESSES[word]}?" if word in _COMMON_GUESSES else did_you_mean(word, commands)
        return _error_with_suggestion(f"{quote_value(word)}: unknown command", suggestion, hint)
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
