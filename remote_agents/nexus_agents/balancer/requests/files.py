"""Read the lines of Caddy's access log, and of the files that it has rotated."""

from __future__ import annotations

import gzip
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from ...common import runtime

_TIME = re.compile(rb'"ts":([0-9.]+)')
_CHUNK_BYTES = 1 << 20
MAX_DISORDER = 5.0  # seconds; concurrent requests take their times before they get their turn to write
_POLL_INTERVAL = 0.2  # seconds


def time_of(line: bytes) -> float:
    """Return the Unix time of a line, or 0 if that part is damaged."""
    return float(time[1]) if (time := _TIME.search(line)) else 0.0


def list_logs(current: Path, since: float) -> list[Path]:
    """Return the files that were written after the Unix time `since`, newest first."""
    # Caddy compresses a rotated file in the background, and then deletes the plain one.
    rotated = {
        path.name.removesuffix(".gz"): path for path in sorted(current.parent.glob(f"{current.stem}-*"), reverse=True)
    }
    recent = []
    for path in (current, *(rotated[name] for name in sorted(rotated, reverse=True))):
        with suppress(FileNotFoundError):
            recent += [path] if path.stat().st_mtime >= since - MAX_DISORDER else []
    return recent


def read_log(path: Path, since: float) -> Iterator[list[bytes]]:
    """Yield batches of a file's lines. Some may be older than `since`. A damaged file ends at the damage."""
    if not path.exists():
        path = path.with_name(f"{path.name}.gz")
    with suppress(FileNotFoundError, EOFError, zlib.error, gzip.BadGzipFile), path.open("rb") as file:
        if path.suffix == ".gz":
            yield from _batches(gzip.GzipFile(fileobj=file))
        else:
            _seek_time(file, since)
            yield from _batches(file)


def follow_log(path: Path, since: float, seconds: float) -> Iterator[list[bytes]]:
    """Like `read_log`, but also yield the lines of the next `seconds`, across rotations."""
    deadline = runtime.now() + seconds
    while runtime.now() < deadline:
        with suppress(FileNotFoundError), path.open("rb") as file:
            _seek_time(file, since)
            is_current = True
            while is_current and runtime.now() < deadline:
                is_current = path.exists() and os.path.samestat(path.stat(), os.fstat(file.fileno()))
                yield from _batches(file)
                runtime.sleep(_POLL_INTERVAL)
        runtime.sleep(_POLL_INTERVAL)


def _batches(file: BinaryIO | gzip.GzipFile) -> Iterator[list[bytes]]:
    """Yield the complete lines. The position ends before a last line that is still being written."""
    rest = b""
    while chunk := file.read(_CHUNK_BYTES):
        *lines, rest = (rest + chunk).split(b"\n")
        yield lines
    if rest and not isinstance(file, gzip.GzipFile):
        file.seek(-len(rest), os.SEEK_CUR)


def _seek_time(file: BinaryIO, at: float) -> None:
    """Move to the start of a line shortly before the Unix time `at`, with a binary search."""
    low, high = 0, os.fstat(file.fileno()).st_size
    while high - low > _CHUNK_BYTES // 16:
        file.seek(middle := (low + high) // 2)
        start = middle + len(file.readline())
        low, high = (start, high) if 0 < time_of(file.readline()) < at - MAX_DISORDER else (low, middle)
    file.seek(low)
