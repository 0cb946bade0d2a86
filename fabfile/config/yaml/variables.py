"""Look up the variables of services.yml: in the environment, and then in `.env`.

Env files (`.env`, `env_file`) consist of NAME=value lines and follow Compose's rules. No shell is involved. A quoted value
can span lines. A single-quoted value is literal; in other values `$NAME` and `${NAME}` are substituted and `$$` is a dollar
sign. A `#` after a space or a closing quote starts a comment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from voluptuous import Invalid, Schema

from . import validators
from .document import MAX_YAML_BYTES
from .file_reader import FileReader, describe_read_error
from .interpolation import InterpolationError, InterpolationLimitError, Interpolator, VariableLookup
from .schema import validator

DOTENV_FILE = ".env"

_BLANKS_AND_COMMENTS = re.compile(r"(?:\s+|#[^\n]*)*")
_ASSIGNMENT = re.compile(r"(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_.-]*)[ \t]*(?:[=:]|(?=\n|#|\Z))")
_QUOTED_VALUE = re.compile(
    r"""[ \t]*(?:'([^'\\]*(?:\\.[^'\\]*)*)'|"([^"\\]*(?:\\.[^"\\]*)*)")[ \t]*(?:\#[^\n]*)?(?=\n|\Z)""", re.DOTALL
)
_COMMENT = re.compile(r"[ \t]#.*")
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\", '"': '"', "$": "$"}


@dataclass(frozen=True, slots=True)
class EnvVariable:
    """One variable of an env file. `value` is None if the line has only a name and that variable is not set."""

    name: str
    value: str | None
    line: int


class EnvFileError(ValueError):
    """An invalid env file. The message is phrased to follow the file's name, and never contains a value."""


@validator(validators.validate_local_path.schema)
def validate_file_name(value: object) -> str:
    """Accept a file path that is absolute or relative to services.yml."""
    if str(validators.validate_local_path(value)).startswith("~"):
        raise Invalid("must be absolute or relative to this file (~ is not expanded)")
    return str(value)


@validator(
    {"anyOf": [validate_file_name.schema, {"type": "array", "items": validate_file_name.schema}]},
    "paths relative to this file",
)
def validate_file_names(value: object) -> Any:
    """Accept one file path or a list of them, and return a list."""
    return Schema([validate_file_name])(value) if isinstance(value, list) else [validate_file_name(value)]


def parse_env_file(data: bytes, lookup: VariableLookup) -> dict[str, EnvVariable]:
    """Return the variables of an env file by name. The last assignment of a name wins.

    Args:
        data: The content of the file.
        lookup: The operator's environment. References in values resolve to it first, then to earlier lines.

    Raises:
        EnvFileError: The file is invalid.
    """
    if len(data) > MAX_YAML_BYTES:
        raise EnvFileError(f"is larger than {MAX_YAML_BYTES >> 20} MiB")
    try:
        text = data.decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise EnvFileError(f"is not valid UTF-8 (line {data.count(10, 0, error.start) + 1})") from None
    variables: dict[str, EnvVariable] = {}

    def resolve(name: str) -> str | None:
        inherited = lookup(name)
        return inherited if inherited is not None or name not in variables else variables[name].value

    for name, value, line in _parse_assignments(
        text, Interpolator(resolve, True, _ESCAPES), Interpolator(resolve, True, {"$": "$"})
    ):
        variables[name] = EnvVariable(name, resolve(name) if value is None else value, line)
    return variables


def _parse_assignments(text: str, quoted: Interpolator, unquoted: Interpolator) -> Iterator[tuple[str, str | None, int]]:
    """Yield the name, value and line of each variable. The value is None if the line has only a name."""
    position, line, counted_to = _skip_blanks(text, 0), 1, 0
    while position < len(text):
        line, counted_to = line + text.count("\n", counted_to, position), position
        name = _ASSIGNMENT.match(text, position)
        if name is None:
            raise EnvFileError(f"line {line} is not of the form NAME=value")
        position = name.end()
        if name[0][-1] in "=:":
            value = _QUOTED_VALUE.match(text, position)
            end = value.end() if value else _line_end(text, position)
            try:
                parsed = (
                    _parse_quoted_value(value, quoted)
                    if value
                    else unquoted.interpolate(_parse_unquoted_value(text[position:end], line))
                )
            except InterpolationLimitError as error:
                raise EnvFileError(f"line {line}: {error}") from None
            except InterpolationError:
                problem = "a $ in the value refers to an unset variable; use single quotes for a literal $"
                raise EnvFileError(f"line {line}: {name[1]}: {problem}") from None
            yield name[1], parsed, line
            position = end
        else:
            yield name[1], None, line
        position = _skip_blanks(text, position)


def _skip_blanks(text: str, position: int) -> int:
    """Return the next index that is not part of whitespace or a comment."""
    match = _BLANKS_AND_COMMENTS.match(text, position)
    return match.end() if match else position


def _line_end(text: str, position: int) -> int:
    newline = text.find("\n", position)
    return len(text) if newline < 0 else newline


def _parse_quoted_value(match: re.Match[str], quoted: Interpolator) -> str:
    single, double = match.groups()
    return quoted.interpolate(double) if single is None else single.replace("\\'", "'")


def _parse_unquoted_value(rest: str, line: int) -> str:
    value = _COMMENT.sub("", rest).strip()
    if value[:1] in ("'", '"'):
        raise EnvFileError(f"line {line}: unclosed quote, or text after the closing quote")
    return value


@dataclass(frozen=True, slots=True)
class ReadFailure:
    """Why an env file cannot be used. `reason` follows the file name in a message."""

    reason: str
    is_missing: bool = False


def load_env_file(
    name: str, read: FileReader, lookup: VariableLookup
) -> tuple[Mapping[str, EnvVariable], ReadFailure | None]:
    """Return the variables of a file and None, or no variables and the failure."""
    try:
        return parse_env_file(read(name), lookup), None
    except FileNotFoundError:
        return {}, ReadFailure("not found", is_missing=True)
    except OSError as error:
        return {}, ReadFailure(describe_read_error(error))
    except EnvFileError as error:
        return {}, ReadFailure(str(error))


class VariableResolver:
    """A `VariableLookup` for services.yml. `.env` is read on the first lookup that the environment cannot answer.

    Attributes:
        dotenv_error: Why `.env` is unusable, for reporting when a variable is not found. Empty if it is valid or absent.
    """

    def __init__(self, environment: Mapping[str, str], read: FileReader) -> None:
        self.environment = environment
        self.dotenv_error = ""
        self._read = read
        self._dotenv: Mapping[str, EnvVariable] | None = None

    def __call__(self, name: str) -> str | None:
        if name in self.environment:
            return self.environment[name]
        if self._dotenv is None:
            self._dotenv, failure = load_env_file(DOTENV_FILE, self._read, self.environment.get)
            if failure and not failure.is_missing:
                self.dotenv_error = f"{DOTENV_FILE} next to this file: {failure.reason}"
        return self._dotenv[name].value if name in self._dotenv else None
