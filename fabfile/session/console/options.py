"""Convert and validate the values of command-line options."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from inspect import Parameter
from typing import Any

from invoke.parser.argument import Argument
from invoke.tasks import Task

from ...common.errors import InputError, MultipleErrors
from ...common.formatting import quote_value
from ...config.services.environments import NAME_VARIABLE
from ...config.yaml.schema import did_you_mean

MAX_NUMBER = 999_999_999
# Invoke would assign the first free letter, so -d would mean --dry-run, --dead or --debug depending on the command.
SHORT_FLAGS = {"yes": "y", "json": "j", "inventory": "i", "hosts": "h", "host": "h", "follow": "f", "lines": "l"}


class RawOptionValue(str):
    """A value from the command line, as opposed to a default."""

    __slots__ = ()


class _TextArgument(Argument):
    """An argument whose value stays a string. `kind` is used only for the help text."""

    def set_value(self, value: Any, cast: bool = True) -> None:
        if self.takes_value:
            value, cast = RawOptionValue(value), False
        super().set_value(value, cast)


class Command(Task[Any]):
    """A task that receives option values as RawOptionValue and has consistent short flags."""

    def get_arguments(self, ignore_unknown_help: bool | None = None) -> list[Argument]:
        saved_help = dict(self.help)  # Invoke consumes the help texts, and calls this method twice for `NAME --help`
        try:
            return [
                _TextArgument(
                    names=(a.names[0], *SHORT_FLAGS.get(a.names[0], "")),
                    kind=a.kind,
                    default=a.default,
                    help=a.help,
                    positional=a.positional,
                    optional=a.optional,
                    attr_name=a.attr_name,
                )
                for a in super().get_arguments(ignore_unknown_help)
            ]
        finally:
            self.help = saved_help


def convert_options(
    values: Mapping[str, Any], parameters: Mapping[str, Parameter], option_help: Mapping[str, str]
) -> dict[str, Any]:
    """Convert raw option values to int or str, according to each parameter's default.

    Raises:
        MultipleErrors: Values are empty, are not numbers, or are unknown options. An option's help text is the hint.
    """
    converted: dict[str, Any] = {}
    errors: list[InputError] = []
    for name, value in values.items():
        default = parameters[name].default
        is_number = isinstance(default, int) and not isinstance(default, bool)
        if not isinstance(value, RawOptionValue):
            converted[name] = value
        elif default is Parameter.empty and (problem := describe_negative_number(name, value)):
            errors.append(InputError([problem], f"{name.upper()}: {option_help[name]}" if name in option_help else ""))
        elif default is Parameter.empty and value.startswith("-") and len(value) > 1:
            suggestion = suggest_option(value, [_flag_name(parameter) for parameter in parameters])
            message = f"{quote_value(value)}: unknown option"
            errors.append(InputError([f"{message}; {suggestion}" if suggestion else message]))
        elif problem := _check_value(value, is_number):
            flag = name.upper() if default is Parameter.empty else _flag_name(name)
            message = f"{flag} {quote_value(value)}: {problem}" if value else f"{flag}: {problem}"
            errors.append(InputError([message], f"{flag}: {option_help[name]}" if name in option_help else ""))
        else:
            converted[name] = int(value) if is_number else str(value)
    if errors:
        raise MultipleErrors(errors)
    return converted


def check_environment(selected: str, remedy: str) -> None:
    """Raise InputError if $NEXUS_ENV is set, and the command selects another environment, or "" for none.

    The variable selects nothing, so an operator who relies on it would change production.
    """
    if (named := os.environ.get(NAME_VARIABLE)) and named != selected:
        target = f"the environment {quote_value(selected)}" if selected else "the application itself"
        message = f"{NAME_VARIABLE} is {quote_value(named)}, but this command selects {target}"
        raise InputError([message], f"{remedy}, or unset {NAME_VARIABLE}")


def describe_negative_number(name: str, value: str) -> str:
    """Return the error message if a positional argument is a negative number, or "" if it is not."""
    return f"{name.upper()} {value}: must not be a negative number" if re.fullmatch(r"-[0-9][0-9.]*", value) else ""


def suggest_option(word: str, options: Iterable[str]) -> str:
    """Return a suggestion such as `did you mean --hosts?`, or "". Leading hyphens do not count towards similarity."""
    return did_you_mean(word.lstrip("-"), [o[2:] for o in options if o.startswith("--")], prefix="--")


def _flag_name(parameter: str) -> str:
    """Convert a parameter name to its flag: `open_` -> `--open`. A trailing underscore only avoids shadowing."""
    return f"--{parameter.strip('_').replace('_', '-')}"


def _check_value(text: str, is_number: bool) -> str:
    """Return the error message for an invalid value, or "" if it is valid."""
    if not text:
        return "must not be empty; give a value or omit the option"
    if not is_number or re.fullmatch(r"[0-9]{1,9}", text):
        return ""
    return "must be an integer" + (f" from 0 to {MAX_NUMBER}" if re.fullmatch(r"[+-]?[0-9]+", text) else "")


def parse_comma_list(flag: str, text: str) -> list[str]:
    """Split a comma-separated option value; "" gives an empty list. Raises InputError if an item is empty."""
    items = [item.strip() for item in text.split(",")] if text else []
    if not all(items):
        raise InputError([f"{flag} {quote_value(text)}: an item is empty"], "separate names with single commas")
    return items
