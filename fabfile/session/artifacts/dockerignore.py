"""Check whether a .dockerignore file excludes a path from a build context."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import cache

from ...common.dockerfile import decode_docker_file
from ...common.errors import InputError

_TOKEN = re.compile(r"\*\*/?|\[[^]]+]|\\.|.")
_WILDCARDS = {"**/": "(.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
_CARRIAGE_RETURN_LINE_END = re.compile(r"\r[ \t]*[^\s\]]")  # not the one in `Icon[\r]`, a usual pattern for macOS


def decode_dockerignore(data: bytes, source: str) -> str:
    """Decode a .dockerignore file. Raises InputError if Docker would not find the patterns that an editor shows."""
    text = decode_docker_file(data, source)
    if match := _CARRIAGE_RETURN_LINE_END.search(text):
        line = text.count("\n", 0, match.start()) + 1
        raise InputError(
            [f"{source}:{line}: has CR line ends, so Docker reads several patterns as one"],
            "save the file with Unix (LF) or Windows (CRLF) line ends",
        )
    return text


class PathPatterns:
    """The lines of a .dockerignore file, applied to single paths. Raises re.error for an invalid character range."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._rules = []
        for pattern, is_negated in _read_patterns(lines):
            regex = re.compile("".join(map(_translate, _TOKEN.findall("/".join(pattern)))) + "(/.*)?", re.DOTALL)
            self._rules.append((regex, pattern, is_negated))

    def matches(self, path: str) -> bool:
        """Return whether the last pattern that applies to the path or one of its parents has no `!`."""
        return next((not negated for regex, _, negated in reversed(self._rules) if regex.fullmatch(path)), False)

    def has_exception_inside(self, directory: str) -> bool:
        """Return whether a `!` pattern may apply to something in the directory."""
        return any(negated and _may_match_inside(pattern, directory.split("/")) for _, pattern, negated in self._rules)

    def leads_to_match(self, path: str) -> bool:
        """Return whether a pattern may name the path itself, or something below it."""
        parts = path.split("/")
        return any(len(parts) <= len(pattern) and _may_match_inside(pattern, parts) for _, pattern, _ in self._rules)


def _read_patterns(lines: Iterable[str]) -> Iterator[tuple[list[str], bool]]:
    """Yield the components of each pattern, and whether it starts with `!`."""
    for line in lines:
        if not line.startswith("#") and (line := line.strip()):
            yield posixpath.normpath(line.removeprefix("!").strip()).lstrip("/").split("/"), line.startswith("!")


def _translate(token: str) -> str:
    is_range = token.startswith("[") and token.endswith("]")
    return token if is_range else _WILDCARDS.get(token, re.escape(token[-1]))


def is_excluded(text: str, parts: Sequence[str]) -> bool:
    """Return whether a pattern excludes the whole path and no later `!` pattern can re-include part of it.

    Args:
        text: The content of the .dockerignore file.
        parts: The components of the path, relative to the build context.
    """
    excluded, path = False, "/".join(parts) + "/"
    for rule in _parse_rules(text):
        if isinstance(rule, list):
            excluded = excluded and not _may_match_inside(rule, parts)
        else:
            excluded = excluded or bool(rule.match(path))
    return excluded


@cache
def _parse_rules(text: str) -> list[re.Pattern[str] | list[str]]:
    """Return the components of each `!` pattern, and for the others an expression that matches the start of `PATH/`."""
    rules: list[re.Pattern[str] | list[str]] = []
    for pattern, is_negated in _read_patterns(text.splitlines()):
        if is_negated:
            rules.append(pattern)
        elif all(part == "**" or _is_simple_pattern(part) for part in pattern):
            parts = pattern[:-1] if pattern[-1] == "*" else pattern  # all of a directory's content counts as the directory
            tokens = _TOKEN.findall("".join(f"{part}/" for part in parts))
            rules.append(re.compile("".join(map(_translate, tokens)), re.DOTALL))
    return rules


def _may_match_inside(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    for part, name in zip(pattern, parts, strict=False):
        if not _is_simple_pattern(part):
            return True
        if not fnmatchcase(name, part):
            return False
    return True


def _is_simple_pattern(part: str) -> bool:
    """Return whether Docker interprets the pattern component as fnmatch does."""
    return not any(special in part for special in ("**", "[", "\\"))
