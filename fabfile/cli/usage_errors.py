"""Report an invalid command line in the usual error format, with the closest command or option."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher

from invoke.collection import Collection
from invoke.exceptions import ParseError
from invoke.parser.context import ParserContext

from ..common.errors import InputError
from ..common.formatting import quote_value
from ..session.console import output
from ..session.console.options import describe_negative_number, suggest_option
from .help.topics import TOPICS

_MIN_SIMILARITY = 0.75  # allows two swapped letters in a word of four
# Commands of other tools, for which the most similar name is not the equivalent.
_COMMON_GUESSES = {
    "version": "--version",
    "up": "deploy",
    "ps": "service.list",
    **{verb: f"service.{verb}" for verb in ("exec", "restart", "run", "scale")},
}


class UnknownWordError(ParseError):
    """A word on the command line is not a command, an option or an expected argument."""

    def __init__(self, word: str, context: ParserContext | None = None) -> None:
        super().__init__(word, context)
        self.word = word


def print_usage_error(error: ParseError, args: list[str], collection: Collection, global_options: Iterable[str]) -> None:
    """Print a parse error with a suggestion and a hint, and also as JSON if `args` contains --json.

    Args:
        args: The command line, from the command's name on.
        collection: The complete command table, for suggestions.
        global_options: The program's own flags, for suggestions.
    """
    options = [*getattr(error.context, "flags", ()), *global_options]
    commands = [word for name, aliases in collection.task_names.items() for word in (name, *aliases)]
    translated = _translate_parse_error(_find_misread_argument(error, args) or error, commands, options)
    if (dotted := ".".join(args[:2])) in commands and args[0] not in commands:  # `service list`, as in docker
        translated = InputError([f"{args[0]} {args[1]}: unknown command; did you mean {dotted}?"], f"inv --help {dotted}")
    output.print_errors(translated)
    if "--json" in args or "-j" in args:
        output.print_error_json(translated)


def _find_misread_argument(error: ParseError, args: list[str]) -> ParseError | None:
    """Return the parse error for a positional argument that starts with a hyphen, if there is one."""
    for argument in getattr(error.context, "positional_args", ()):
        if (value := str(argument.value)).startswith("-"):
            word = next((word for word in args if word.startswith(value)), value)  # Invoke splits -10 into -1 and -0
            problem = describe_negative_number(argument.name, word)
            return ParseError(problem, error.context) if problem else UnknownWordError(value, error.context)
    return None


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
        if entry := next((e for topic in TOPICS for e in topic.entries if e.name == command and e.remainder), None):
            example = next(text for text in entry.examples if "-- " in text)
            hint = f"the program's arguments follow --, as in: inv {command} {example}"
        if word.startswith("-"):
            problem = f"{command or output.program_name} {quote_value(word)}: unknown option"
            return _error_with_suggestion(problem, suggest_option(word, options), hint)
        if command == "host.rollback":
            hint = f"to roll back a service: inv service.rollback {quote_value(word)}; for hosts, use --hosts"
        if command:
            note = "run one command at a time" if word in commands else ""
            return _error_with_suggestion(f"{quote_value(word)}: unexpected argument for {command}", note, hint)
        return _error_with_suggestion(f"{quote_value(word)}: unknown command", _suggest_command(word, commands), hint)
    if match := re.match(r"Flag <\w+: ([\w-]+).* needed value", message):
        return InputError([f"{command or output.program_name} --{match[1]}: a value is required"], hint)
    if match := re.fullmatch(r"'.*' did not receive required positional arguments: (.*)", message):
        *others, last = match[1].replace("'", "").upper().split(", ")
        missing = f"{', '.join(others)} and {last} are" if others else f"{last} is"
        return InputError([f"{command}: {missing} required"], f"inv --help {command}")
    return InputError([message], hint)


def _suggest_command(word: str, commands: Iterable[str]) -> str:
    """Return `did you mean deploy?`, or an empty string if no command is similar."""
    if word in _COMMON_GUESSES:
        return f"did you mean {_COMMON_GUESSES[word]}?"
    scores = {name: _similarity(word[:100].lower(), name) for name in commands}
    best = max([_MIN_SIMILARITY, *scores.values()])
    closest = [name for name, score in scores.items() if score == best]
    closest = [name for name in closest if "." not in name] or closest
    return f"did you mean {' or '.join(closest)}?" if closest else ""


def _similarity(word: str, command: str) -> float:
    """Compare the group and the verb separately, because a shared group would make any two verbs look alike."""
    if re.sub(r"[\W_]", "", word) == re.sub(r"\W", "", command):
        return 1.0
    pairs = zip(reversed(word.split(".")), reversed(command.split(".")), strict=False)
    score = min(SequenceMatcher(None, known, typed).ratio() for typed, known in pairs)
    is_bare_verb = command.endswith(f".{word}")
    return score if is_bare_verb or word.count(".") == command.count(".") else 0.0


def _unknown_word(error: ParseError) -> str | None:
    if isinstance(error, UnknownWordError):
        return error.word
    match = re.fullmatch(r"No idea what (.*) is!", str(error), re.DOTALL)
    return match[1][1:-1] if match else None


def _error_with_suggestion(problem: str, suggestion: str, hint: str) -> InputError:
    return InputError([f"{problem}; {suggestion}" if suggestion else problem], hint)
