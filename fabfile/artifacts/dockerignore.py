"""Check whether a .dockerignore file excludes a path from a build context."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

_TOKEN = re.compile(r"\*\*/?|\[[^]]+]|\\.|.")
_WILDCARDS = {"**/": "(.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class PathPatterns:
    """The lines of a .dockerignore file, applied to single paths. Raises re.error for an invalid character range."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._rules = []
        for line in lines:
            if not line.startswith("#") and (line := line.strip()):
                pattern = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/")
                regex = re.compile("".join(map(_translate, _TOKEN.findall(pattern))) + "(/.*)?", re.DOTALL)
                self._rules.append((regex, pattern.split("/"), line.startswith("!")))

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


def _translate(token: str) -> str:
    is_range = token.startswith("[") and token.endswith("]")
    return token if is_range else _WILDCARDS.get(token, re.escape(token[-1]))


def is_excluded(text: str, parts: Sequence[str]) -> bool:
    """Return whether a pattern excludes the whole path and no later `!` pattern can re-include part of it.

    Args:
        text: The content of the .dockerignore file.
        parts: The components of the path, relative to the build context.
    """
    excluded = False
    for line in text.splitlines():
        if line.startswith("#") or not (line := line.strip()):
            continue
        pattern = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/").split("/")
        if line.startswith("!"):
            excluded = excluded and not _may_match_inside(pattern, parts)
        else:
            excluded = excluded or _matches_directory(pattern, parts)
    return excluded


def _matches_directory(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    """Return whether the pattern matches the directory, one of its parents, or all of its content."""
    if not pattern or not parts:
        return list(pattern) in ([], ["*"], ["**"], ["**", "*"])
    if pattern[0] == "**":
        return _matches_directory(pattern[1:], parts) or _matches_directory(pattern, parts[1:])
    return (
        _is_simple_pattern(pattern[0]) and fnmatchcase(parts[0], pattern[0]) and _matches_directory(pattern[1:], parts[1:])
    )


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
