"""Save and load drill records and their HTML reports.

A drill is stored as `<UTC timestamp>-<drill>.json`, with an `.html` report next to it. Files are written atomically. The
JSON is written first, because the report can be regenerated from it.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from nexus_agents.protocol.codec import encode, to_data, try_decode

from ...common.atomic_write import write_atomically
from ...common.formatting import format_file_timestamp
from ..verdict.record import DrillRecord
from ..verdict.soak import merge_record_traces
from .html import render_report

COMPARED_RUNS = 10  # number of earlier runs shown in a report


def save_record(directory: Path, record: DrillRecord) -> Path:
    """Save the record and its report with mode 0600, and return the report's path.

    The report includes the most recent earlier runs in the directory.

    Raises:
        OSError: A file cannot be written.
    """
    _ensure_directory(directory)
    path = _record_path(directory, record)
    history = [r for _, r in load_records(directory, record.drill, COMPARED_RUNS + 1)]
    write_atomically(path, (json.dumps(to_data(record), allow_nan=False) + "\n").encode())
    return _write_page(path.with_suffix(".html"), [record], history)


def load_records(directory: Path, drill: str | None = None, limit: int | None = None) -> list[tuple[Path, DrillRecord]]:
    """Return the saved records with their paths, oldest first.

    Corrupt and unrelated files are skipped, so that one unreadable file does not hide the others.

    Args:
        drill: Return only the records of this drill.
        limit: Return only this many of the newest records.
    """
    runs: list[tuple[Path, DrillRecord]] = []
    suffix = ".json" if drill is None else f"-{_slug(drill)}.json"
    for path in sorted(_list_files(directory, suffix), key=lambda p: p.name, reverse=True):
        record = _read_record_file(path)
        if record is not None and drill in (None, record.drill):
            runs.append((path, record))
        if len(runs) == limit:
            break
    return sorted(runs, key=lambda pair: pair[1].started_at)


def newest_page(directory: Path, page: Path) -> Path:
    """Return `page`, the last drill's report, or a gameday report that is at least as new and so includes that drill."""
    gamedays = sorted(directory.glob("*-gameday.html"), key=lambda p: p.stat().st_mtime)
    newer = gamedays and page.exists() and gamedays[-1].stat().st_mtime >= page.stat().st_mtime
    return gamedays[-1] if newer else page


def save_gameday(directory: Path, records: Sequence[DrillRecord]) -> Path:
    """Save the report of a gameday as `<UTC timestamp of the first drill>-gameday.html` and return its path.

    A `.trace` file next to it holds the merged actions and leadership terms of all drills as JSON. The individual
    records are saved by `save_record`.
    """
    _ensure_directory(directory)
    started_at = records[0].started_at if records else time.time()
    drills = sorted({r.drill for r in records})
    history = [r for drill in drills for _, r in load_records(directory, drill, COMPARED_RUNS + len(records))]
    page = directory / f"{format_file_timestamp(started_at)}-gameday.html"
    write_atomically(page.with_suffix(".trace"), encode(merge_record_traces(records)) + b"\n")
    return _write_page(page, records, history)


def _write_page(path: Path, records: Sequence[DrillRecord], history: Sequence[DrillRecord]) -> Path:
    write_atomically(path, render_report(records, history).encode())
    return path


def _ensure_directory(directory: Path) -> None:
    """Create the directory and any missing parents with mode 0700."""
    for path in reversed([directory, *directory.parents]):
        if not path.exists():
            path.mkdir(mode=0o700, exist_ok=True)
    if directory.stat().st_mode & 0o077:
        directory.chmod(0o700)


def _record_path(directory: Path, record: DrillRecord) -> Path:
    """Return a path that is stable for one run and distinct for runs that started in the same second."""
    number = 1
    while True:
        counter = "" if number == 1 else f".{number}"
        path = directory / f"{format_file_timestamp(record.started_at)}{counter}-{_slug(record.drill)}.json"
        existing = _read_record_file(path) if path.exists() else None
        if not path.exists() or (
            existing is not None and (existing.drill, existing.started_at) == (record.drill, record.started_at)
        ):
            return path
        number += 1


def _list_files(directory: Path, suffix: str) -> Iterator[Path]:
    """Yield the files with this suffix, skipping dotfiles, which are partial writes of a killed process."""
    if directory.is_dir():
        yield from (p for p in directory.iterdir() if p.name.endswith(suffix) and not p.name.startswith("."))


def _read_record_file(path: Path) -> DrillRecord | None:
    try:
        return try_decode(DrillRecord, path.read_bytes())
    except OSError:
        return None


def _slug(drill: str) -> str:
    """Make a drill name safe for use in a file name."""
    return re.sub(r"[^a-z0-9]+", "-", drill.lower()).strip("-")[:60] or "drill"
