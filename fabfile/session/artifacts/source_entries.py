"""Select, normalize and validate the entries of sources and static files.

Identical files produce an identical manifest: entries are sorted, and owners, timestamps and all mode bits except the
executable bit are dropped. Symbolic links are preserved, but must point inside the source.

Static files, which the load balancers publish, have stricter rules and need timestamps. Caddy builds a file's ETag from its
modification time in seconds and its size, so with a constant time a browser would miss a change that keeps the size. The
time is therefore derived from the content. It is the same on all load balancers, and different content collides about once
in a billion.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from fnmatch import translate
from unicodedata import normalize

from nexus_agents.protocol.source_manifest import DIRECTORY, EXECUTABLE, LINK, Entry

IGNORE_FILE = ".nexusignore"
# `.nexus` contains the cluster's secrets, and Python bytecode changes from run to run.
# macOS stores extended attributes in `._*` files, for example when its tar creates an archive.
ALWAYS_IGNORED = (".git", ".hg", ".svn", ".nexus", ".DS_Store", "._*", "__pycache__", IGNORE_FILE)
_WELL_KNOWN_DIRECTORY = ".well-known"  # the only dot directory that is meant to be public (RFC 8615)
# Unix times from 1978 to 2012. They have equal length in base 36, which matters because Caddy's ETag appends the size
# without a separator.
_MTIME_BASE, _MTIME_RANGE = 1 << 28, 1 << 30


class IgnoreRules:
    """Glob patterns to exclude. A pattern that contains a slash matches the whole path; others match the file name."""

    def __init__(self, patterns: Sequence[str] = ALWAYS_IGNORED) -> None:
        self._names = _compile_globs(pattern for pattern in patterns if "/" not in pattern)
        self._paths = _compile_globs(pattern.lstrip("/") for pattern in patterns if "/" in pattern)

    def matches(self, path: str) -> bool:
        """Return whether the path itself is excluded. Its parent directories are not checked."""
        path = normalize("NFC", path)  # Finder stores accents as separate characters, and editors do not
        return bool(self._names.match(path, path.rfind("/") + 1) or self._paths.match(path))

    def matches_path_or_parent(self, path: str) -> bool:
        """Return whether the path or one of its parent directories is excluded."""
        parts = path.split("/")
        return any(self.matches("/".join(parts[: n + 1])) for n in range(len(parts)))


def _compile_globs(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(translate(normalize("NFC", pattern)) for pattern in patterns) or "(?!)")


def parse_ignore_file(text: str) -> IgnoreRules:
    """Parse a .nexusignore file: one pattern per line, with `#` for comments.

    Raises:
        ValueError: A pattern would not exclude what it seems to.
    """
    patterns = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if (pattern := line.rstrip("/")) and pattern[0] != "#":
            if problem := _pattern_error(pattern):
                raise ValueError(f"{IGNORE_FILE}:{number}: {pattern!r}: {problem}")
            patterns.append(f"/{posixpath.normpath(pattern)}" if "/" in pattern else pattern)
    return IgnoreRules((*ALWAYS_IGNORED, *patterns))


def _pattern_error(pattern: str) -> str:
    if pattern[0] == "!" or "**" in pattern:
        return "! and ** are not supported; a plain name matches at any depth"
    if "\\" in pattern:
        return "a backslash is not supported; separate directories with /, and write [#] for a literal #"
    return "put the comment on a line of its own" if re.search(r"\s#\s", pattern) else ""


def check_mount_point(entries: Iterable[Entry], path: str) -> str:
    """Return an error message if `path` cannot be a mount point in a container's source, or else an empty string."""
    if any(entry.path == path or (entry.kind == LINK and f"{path}/".startswith(f"{entry.path}/")) for entry in entries):
        return ""
    return f"mount point {path} is not in the source; add it, because the container cannot create it"


def check_executable(entries: Iterable[Entry], path: str) -> str:
    """Return an error message if `path` is not executable, or else an empty string. Paths through links are accepted."""
    by_path = {entry.path: entry for entry in entries}
    parts = path.split("/")
    if any(by_path[prefix].kind == LINK for n in range(len(parts)) if (prefix := "/".join(parts[: n + 1])) in by_path):
        return ""
    if path not in by_path:
        return f"{path} is not in the source"
    if by_path[path].kind == DIRECTORY:
        return f"{path} must be an executable, not a directory"
    return "" if by_path[path].kind == EXECUTABLE else f"{path} is not executable: chmod +x"


def is_hidden(path: str) -> bool:
    """Return whether the load balancers must not serve the path: `.env`, `.htpasswd`, anything in `.git`, and so on."""
    return any(part.startswith(".") and part != _WELL_KNOWN_DIRECTORY for part in path.split("/"))


def mtime_from_digest(sha256: str) -> int:
    """Derive a Unix time from a file's hexadecimal SHA-256."""
    return _MTIME_BASE + int(sha256, 16) % _MTIME_RANGE


def check_static_directory(directory: str, services_file: str) -> str:
    """Return an error message if a directory is unsafe to publish, or else an empty string. Pass resolved paths."""
    contains_config = posixpath.commonpath((directory, services_file)) == directory
    return "contains services.yml; use a directory that contains only public files" if contains_config else ""
