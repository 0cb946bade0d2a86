"""Define the manifest that lists the files of one version of a source. Its SHA-256 identifies the version.

A manifest is a sequence of NUL-terminated records, `KIND SIZE MTIME VALUE PATH`, sorted by path. For an upload it is split
into pages, so that a host receives only the pages that none of its other manifests contains.

This module is sent to hosts as part of a script, so it may import only the standard library.
"""

from __future__ import annotations

import itertools
import posixpath
import zlib
from collections.abc import Iterable
from typing import NamedTuple

DIRECTORY, FILE, EXECUTABLE, LINK = "d", "f", "x", "l"
_RECORDS_PER_PAGE = 128  # on average; about 6 kB after compression


class Entry(NamedTuple):
    """A directory, file or symbolic link. It is a tuple because a deploy creates tens of thousands."""

    path: str  # relative to the source
    kind: str
    size: int = 0  # bytes
    sha256: str = ""  # set for files only
    target: str = ""  # of a symbolic link
    mtime: int = 0  # Unix seconds; 0 stands for the time of the upload


def encode_manifest(entries: Iterable[Entry]) -> bytes:
    """Return the manifest of these entries. Sorting puts each directory before its content."""
    records = [
        f"{kind} {size} {mtime} {sha256 or _to_bytes(target).hex()} {path}\0"
        for path, kind, size, sha256, target, mtime in sorted(entries)
    ]
    return _to_bytes("".join(records))


def split_records(manifest: bytes) -> list[bytes]:
    """Return the records without their terminators."""
    return manifest.split(b"\0")[:-1]


def parse_record(record: bytes) -> Entry:
    """Parse one record. Raises ValueError if it is malformed."""
    kind, size, mtime, value, path = record.decode("utf-8", "surrogateescape").split(" ", 4)
    if kind == LINK:
        return Entry(path, kind, target=bytes.fromhex(value).decode("utf-8", "surrogateescape"), mtime=int(mtime))
    return Entry(path, kind, int(size), value, "", int(mtime))


def split_pages(manifest: bytes) -> list[bytes]:
    """Split a manifest into pages. A record's own content decides whether it ends one, so a change moves no other page."""
    pages, start, end = [], 0, 0
    for record in split_records(manifest):
        end += len(record) + 1
        if zlib.crc32(record) % _RECORDS_PER_PAGE == 0 or end == len(manifest):
            pages.append(manifest[start:end])
            start = end
    return pages


def _to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")  # preserves names that are not valid UTF-8


def check_link(entry: Entry) -> str:
    """Return an error message if a link points outside the source, or else an empty string."""
    parent = posixpath.dirname(entry.path)
    target = posixpath.normpath(posixpath.join(parent, entry.target))
    escapes = entry.target.startswith("/") or target == ".." or target.startswith("../")
    return f"{entry.path} is a link to {entry.target}, which is outside the source" if escapes else ""


def check_static_link(entry: Entry) -> str:
    """Like `check_link`, but stricter, because Caddy is not confined to the directory as a service is to its source.

    If `a` is itself a link, `a/..` can resolve anywhere. So `..` is allowed only at the start of a target.
    """
    if problem := check_link(entry):
        return problem
    parts = [part for part in entry.target.split("/") if part not in ("", ".")]
    climbs = ".." in itertools.dropwhile(lambda part: part == "..", parts)
    return f"{entry.path} is a link to {entry.target}, which has .. after a directory name" if climbs else ""
