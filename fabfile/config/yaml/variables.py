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

from ...common.errors import InputError
from ...common.formatting import quote_value
from ...common.text import NotUtf8Error, decode_text
from . import validators
from .document import MAX_YAML_BYTES
from .file_reader import FileReader, PrivateKeyError, describe_read_error
from .interpolation import InterpolationError, InterpolationLimitError, Interpolator, VariableLookup
from .schema import validator

DOTENV_FILE = ".env"

_BLANKS_AND_COMMENTS = re.compile(r"(?:\s+|#[^\n]*)*")
_ASSIGNMENT = re.compile(r"(?:export[ \t]+)?([\w.\[\]-]+)[ \t]*(?:[=:]|(?=\n|#|\Z))")
_QUOTED_VALUE = re.compile(
    r"""[ \t]*(?:'([^'\\]*(?:\\.[^'\\]*)*)'|"([^"\\]*(?:\\.[^"\\]*)*)")[ \t]*(?:\#[^\n]*)?(?=\n|\Z)""", re.DOTALL
)
_COMMENT = re.compile(r"[ \t]#.*")
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\", '"': '"', "$": "$"}


@dataclass(frozen=True, slots=True)
class EnvVariable:
    """One variable of an env file. `value` is None if the line has only a name and that variable is not set.

    `error` is why the value cannot be determined, with the line. It is empty in the result of `parse_env_file`.
    """

    name: str
    value: str | None
    line: int
    error: str = ""


class EnvFileError(ValueError):
    """An invalid env file. The message is phrased to follow the file's name, and never contains a value."""


class DotenvError(InputError):
    """A variable cannot be looked up in `.env`. Falling back to a default would deploy the wrong value."""

    def __init__(self, reason: str) -> None:
        super().__init__([f"{DOTENV_FILE}: {reason}"], "see docs/guides/services.md#use-variables-in-servicesyml")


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
    variables = _parse_variables(data, lookup)
    if error := next((variable.error for variable in variables.values() if variable.error), ""):
        raise EnvFileError(error)
    return variables


def _parse_variables(data: bytes, lookup: VariableLookup) -> dict[str, EnvVariable]:
    """Like `parse_env_file`, but a failed substitution affects only its variable and those that refer to it."""
    if len(data) > MAX_YAML_BYTES:
        raise EnvFileError(f"is larger than {MAX_YAML_BYTES >> 20} MiB")
    try:
        text = re.sub(r"\r\n?", "\n", decode_text(data, DOTENV_FILE))
    except NotUtf8Error as error:
        raise EnvFileError(f"is not UTF-8 (line {error.line}); save it as UTF-8") from None
    variables: dict[str, EnvVariable] = {}

    def resolve(name: str) -> str | None:
        inherited = lookup(name)
        if inherited is not None or name not in variables:
            return inherited
        if variables[name].error:
            raise EnvFileError(variables[name].error)
        return variables[name].value

    interpolators = {'"': Interpolator(resolve, True, _ESCAPES), "": Interpolator(resolve, True, {"$": "$"})}
    for name, quote, written, line in _parse_assignments(text):
        value, problem = None, ""
        try:
            if written is None:
                value = resolve(name)
            else:
                value = written.replace("\\'", "'") if quote == "'" else interpolators[quote].interpolate(written)
        except InterpolationLimitError as error:
            raise EnvFileError(f"line {line}: {error}") from None
        except InterpolationError:
            cause = "a $ in the value refers to an unset variable; use single quotes for a literal $"
            problem = f"line {line}: {quote_value(name)}: {cause}"
        except EnvFileError as error:
            problem = str(error)
        variables[name] = EnvVariable(name, value, line, problem)
    return variables


def _parse_assignments(text: str) -> Iterator[tuple[str, str, str | None, int]]:
    """Yield the name, quote character, value as written and line of each variable. A bare name has the value None."""
    position, line, counted_to = _skip_blanks(text, 0), 1, 0
    while position < len(text):
        line, counted_to = line + text.count("\n", counted_to, position), position
        name = _ASSIGNMENT.match(text, position)
        if name is None:
            raise EnvFileError(f"line {line} is not of the form NAME=value")
        end = name.end()
        if name[0][-1] not in "=:":
            yield name[1], "", None, line
        elif quoted := _QUOTED_VALUE.match(text, end):
            end = quoted.end()
            yield (name[1], '"', quoted[2], line) if quoted[1] is None else (name[1], "'", quoted[1], line)
        else:
            end = _line_end(text, end)
            yield name[1], "", _parse_unquoted_value(text[name.end() : end], line), line
        position = _skip_blanks(text, end)


def _skip_blanks(text: str, position: int) -> int:
    """Return the next index that is not part of whitespace or a comment."""
    match = _BLANKS_AND_COMMENTS.match(text, position)
    return match.end() if match else position


def _line_end(text: str, position: int) -> int:
    newline = text.find("\n", position)
    return len(text) if newline < 0 else newline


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


@dataclass(frozen=True, slots=True)
class _Dotenv:
    """The variables of `.env`, or why it is unusable and which `words` it has. They are None if it was not read in full."""

    variables: Mapping[str, EnvVariable]
    error: str = ""
    words: frozenset[bytes] | None = None

    def may_hide(self, name: str) -> bool:
        """Return whether the file is unusable and may set the variable. Otherwise it can belong to another program."""
        if self.words is None:  # every project looks up GIT_COMMIT, even if it uses no variables
            return bool(self.error) and name != "GIT_COMMIT"
        return name.encode(errors="surrogateescape") in self.words


def _load_dotenv(read: FileReader, lookup: VariableLookup) -> _Dotenv:
    try:
        data = read(DOTENV_FILE)
    except FileNotFoundError, IsADirectoryError:  # `.env` is also a usual name for a Python virtual environment
        return _Dotenv({})
    except PrivateKeyError as error:  # the file itself is not uploaded
        data = error.content
    except OSError as error:
        return _Dotenv({}, describe_read_error(error))
    try:
        return _Dotenv(_parse_variables(data, lookup))
    except EnvFileError as error:
        words = frozenset(re.findall(rb"[\w.-]+", data.replace(b"\0", b"")))  # UTF-16 has a NUL beside each letter
        return _Dotenv({}, str(error), words if len(data) <= MAX_YAML_BYTES else None)


class VariableResolver:
    """A `VariableLookup` for services.yml. `.env` is read on the first lookup that the environment cannot answer.

    A lookup raises DotenvError if an error in `.env` can affect that variable.
    """

    def __init__(self, environment: Mapping[str, str], read: FileReader) -> None:
        self.environment = environment
        self._read = read
        self._dotenv: _Dotenv | None = None

    def __call__(self, name: str) -> str | None:
        if name in self.environment:
            return self.environment[name]
        self._dotenv = self._dotenv or _load_dotenv(self._read, self.environment.get)
        if self._dotenv.may_hide(name):
            raise DotenvError(self._dotenv.error)
        if (variable := self._dotenv.variables.get(name)) is None:
            return None
        if variable.error:
            raise DotenvError(variable.error)
        return variable.value
