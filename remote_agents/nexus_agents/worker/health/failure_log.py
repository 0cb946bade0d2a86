"""The `failure-log` subcommand: print the log lines that explain why a version of an instance failed.

Usage, as root: `nexus-agents.pyz failure-log INSTANCE REVISION`. It runs on the worker because only the worker has the
secret values of every version, which it masks. INSTANCE is `NAME.release` for a release command.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ...protocol.naming import release_unit, service_of, unit_name
from ..release_units import one_off_name
from .failure_reason import read_journal
from .log_excerpt import Excerpt, select_excerpt

JOURNAL_LINES = 2000  # a Go program prints the stack of every goroutine
JOURNAL_TIMEOUT = 20.0  # seconds; unlike the worker's own queries, this one delays no instance


def main(argv: Sequence[str]) -> int:
    """Print the lines, if there are any, and return 0."""
    instance, revision = argv
    service = service_of(instance)
    # A revert often stops an instance's last run before it reaches the error. A release command runs to its end.
    unit, count = (release_unit(service), 1) if instance == one_off_name(service) else (unit_name(instance), 2)
    matches = [f"_SYSTEMD_UNIT={unit}", f"NEXUS_REVISION={revision}", "+", "_PID=1", f"UNIT={unit}"]
    for line in explain_last_runs(read_journal(instance, matches, JOURNAL_LINES, JOURNAL_TIMEOUT), count).lines:
        print(line)
    return 0


def explain_last_runs(entries: Iterable[Mapping[str, Any]], count: int) -> Excerpt:
    """Return the best excerpt of the last `count` runs."""
    excerpts = [select_excerpt(lines) for lines in group_by_run(entries)[-count:]]
    return max(reversed(excerpts), key=lambda excerpt: (excerpt.has_error, len(excerpt.lines)), default=Excerpt())


def group_by_run(entries: Iterable[Mapping[str, Any]]) -> list[list[str]]:
    """Return the output lines of each run of a unit, oldest first. systemd's own messages only separate the runs.

    journald looks up the invocation ID when it reads a line. If the run has ended by then, the line has no ID, or that of
    the next run. All lines of a stream therefore belong to the run that was current at the stream's first line.
    """
    runs: dict[str, list[str]] = {}
    run_by_stream: dict[str, str] = {}
    current = ""
    for entry in entries:
        if entry.get("_PID") == "1":
            current = str(entry.get("INVOCATION_ID", current))
        elif isinstance(message := entry.get("MESSAGE"), str):
            run = str(entry.get("_SYSTEMD_INVOCATION_ID", current))
            if stream := entry.get("_STREAM_ID"):
                run = run_by_stream.setdefault(stream, run)
            runs.setdefault(run, []).extend(message.splitlines())
    return list(runs.values())
