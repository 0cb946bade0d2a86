"""Run `install_source` for a deploy key, with the checks that an operator's own machine makes.

It is a separate process, so that a later upload can end it as `install_source.lock` describes.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterable
from pathlib import Path

from ..delivery import install_source
from ..protocol.source_manifest import LINK, check_link, check_static_link, parse_record, split_records
from .limits import MAX_MANIFEST_BYTES, MAX_PATH_DEPTH, MAX_UPLOAD_BYTES, reserved_bytes

_BLOCK_BYTES = 4096  # that even an empty entry takes
_MAX_MTIME = 1 << 33


def check_manifest(manifest: bytes, is_static: bool) -> int:
    """Return the bytes that a version takes on disk. Raises ValueError if a key may not install it."""
    size = 0
    for entry in map(parse_record, split_records(manifest)):
        if entry.kind == LINK and (problem := (check_static_link if is_static else check_link)(entry)):
            raise ValueError(problem)
        if entry.size < 0 or not 0 <= entry.mtime < _MAX_MTIME or entry.path.count("/") >= MAX_PATH_DEPTH:
            raise ValueError(f"invalid entry {entry.path[:200]!r}")
        size += entry.size + _BLOCK_BYTES
    if size > MAX_UPLOAD_BYTES:
        raise ValueError(f"an operator is needed to upload more than {MAX_UPLOAD_BYTES >> 30} GiB")
    return size


class _CheckedInput(install_source.Input):
    """The upload of a version into `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def line(self) -> str:
        line = super().line()
        sizes = [word.partition(":")[2] for word in line.split()]
        if not all(map(str.isdecimal, sizes)) or sum(map(int, sizes)) > MAX_MANIFEST_BYTES:
            raise ValueError("the list of files is invalid or too long")
        return line

    def manifest(self, known: Iterable[bytes]) -> bytes:
        manifest = super().manifest(known)
        size, disk = (
            check_manifest(manifest, self._directory.parent.name == "nexus-static"),
            shutil.disk_usage(self._directory),
        )
        if disk.free - size < (reserved := reserved_bytes(disk.total)):
            raise OSError(errno.ENOSPC, f"not enough disk space: a deploy key must leave {reserved >> 20} MiB free")
        return manifest


def main(arguments: list[str]) -> int:
    """Take the arguments of `install_source`, and return its exit code."""
    return install_source.run(arguments, _CheckedInput(Path(arguments[1])))
