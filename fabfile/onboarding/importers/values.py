"""Convert variables, commands and lists to the syntax of services.yml."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable
from typing import Any

from ...common.errors import KeyPath
from ...config.services.keys.process import find_shell_syntax
from ...config.yaml.document import YamlDocument
from ...config.yaml.interpolation import InterpolationError, Interpolator, VariableLookup
from .tracking import map_values

_UNBRACED_VARIABLE = re.compile(r"\$\$|\$([A-Za-z_][A-Za-z0-9_]*)")
_REQUIRED_VARIABLE = re.compile(r"\$\$|\$\{([A-Za-z_][A-Za-z0-9_]*)(?:\}|:?\?)")
_PLAIN_VARIABLE = re.compile(r"\$\$|\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
_SECRET_REFERENCE = re.compile(r"\$\$|\$\{secret:([A-Za-z_][A-Za-z0-9_]*)")
_SINGLE_VARIABLE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(?::?[-?][^${}]*)?\}")
# A line break, a variable assignment, or a builtin that an image may not have as an executable.
_NEEDS_SHELL = re.compile(r"\n|^\w+=|^(exit|test|\[|kill|command|:)(\s|$)")
_TRUE_VALUES = ("true", "y", "yes", "on", "1")
_FALSE_VALUES = ("false", "n", "no", "off")


def with_original_spelling(tree: YamlDocument, value: Any = None, path: KeyPath = ()) -> Any:
    """Return the document with every scalar except null as the string in the file, such as `1.10` or `yes`."""
    value = tree.value if path == () else value
    if isinstance(value, dict):
        return {key: with_original_spelling(tree, item, (*path, key)) for key, item in value.items()}
    if isinstance(value, list):
        return [with_original_spelling(tree, item, (*path, n)) for n, item in enumerate(value)]
    return value if value is None or isinstance(value, str) else tree.spellings[path]


def try_interpolate(value: Any, lookup: VariableLookup) -> Any:
    """Substitute variables in a port or path that is needed during the import. If one is unset, return the value as is."""
    if isinstance(value, dict):
        return map_values(value, lambda item: try_interpolate(item, lookup))
    if not isinstance(value, str) or "$" not in value:
        return value
    try:
        return Interpolator(lookup).interpolate(value)
    except InterpolationError:
        return value


def interpolate_mount(value: Any, lookup: VariableLookup) -> Any:
    """Substitute variables in a `volumes` entry. `$PWD` means the project directory, not a path on the hosts."""
    return try_interpolate(value, lambda name: "." if name == "PWD" else lookup(name))


def is_true(value: Any) -> bool:
    """Return whether the value is a spelling of true, ignoring case."""
    return str(value).lower() in _TRUE_VALUES


def is_false(value: Any) -> bool:
    """Return whether the value is a spelling of false, ignoring case."""
    return str(value).lower() in _FALSE_VALUES


def escape_interpolation(text: str) -> str:
    """Escape dollar signs so that services.yml treats the text literally."""
    return re.sub(r"\$(?=[${])", "$$", text)


def brace_variables(value: Any) -> Any:
    """Rewrite Compose's `$NAME` as `${NAME}` in every string of a nested value."""
    if isinstance(value, dict):
        return {key: brace_variables(item) for key, item in value.items()}
    if isinstance(value, list):
        return [brace_variables(item) for item in value]
    if not isinstance(value, str):
        return value
    return _UNBRACED_VARIABLE.sub(lambda match: f"${{{match[1]}}}" if match[1] else "$$", value)


def required_variables(text: str) -> list[str]:
    """Return the variables in `text` that have no default."""
    return [name for name in _REQUIRED_VARIABLE.findall(text) if name]


def empty_if_unset(text: str, lookup: VariableLookup) -> str:
    """Give each unset `${NAME}` an empty default, as in Compose. services.yml would reject it otherwise."""
    return _PLAIN_VARIABLE.sub(
        lambda match: f"${{{match[1]}:-}}" if match[1] and lookup(match[1]) is None else match[0], text
    )


def referenced_secrets(text: str) -> list[str]:
    """Return the names of the `${secret:NAME}` references in `text`."""
    return [name for name in _SECRET_REFERENCE.findall(text) if name]


def single_variable_name(text: str) -> str | None:
    """Return NAME if `text` is exactly `${NAME}`, with or without a default."""
    match = _SINGLE_VARIABLE.fullmatch(text)
    return match[1] if match else None


def to_argv(value: Any, for_shell: bool = False) -> list[str]:
    """Convert a list or a command line to an argv.

    Args:
        for_shell: Wrap a command line in `sh -c` if it uses shell syntax, such as `&&` or `$NAME`.
    """
    if isinstance(value, list):
        return ["" if item is None else str(item) for item in value]
    text = str(value or "").strip()
    if for_shell and (_NEEDS_SHELL.search(text) or find_shell_syntax(re.sub(r"\$\{[^}]*\}", "x", text))):
        return ["sh", "-c", text]
    try:
        return shlex.split(text)
    except ValueError:
        return ["sh", "-c", text]


def as_list(value: Any) -> list[Any]:
    """Wrap a single value in a list. None becomes an empty list."""
    return value if isinstance(value, list) else [] if value is None else [value]


def as_key_values(value: Any, separator: str = "=") -> dict[str, str | None]:
    """Convert a mapping or a list of `NAME=value` to a dict. A name without a value maps to None."""
    if isinstance(value, dict):
        return {key: None if value[key] is None else str(value[key]) for key in value}
    result: dict[str, str | None] = {}
    for item in as_list(value):
        if isinstance(item, dict):  # `- NAME: value`
            result |= as_key_values(item)
            continue
        name, has_value, text = str(item).partition(separator)
        result[name.strip()] = text if has_value else None
    return result


def unique_names(names: Iterable[str], make_valid: Callable[[str], str], taken: Iterable[str] = ()) -> dict[str, str]:
    """Map each name to a distinct valid one. A name that is already valid keeps it, and a duplicate gets a number.

    Args:
        taken: Names that the result must not contain.
    """
    result, used = {name: make_valid(name) for name in names}, set(taken)
    for name in sorted(result, key=lambda name: result[name] != name):
        base, n = result[name], 1
        while result[name] in used:
            n += 1
            result[name] = f"{base}_{n}"
        used.add(result[name])
    return result
