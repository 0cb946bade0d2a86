"""Read and follow the systemd journals of many hosts in time order.

`read_journals` merges the existing lines of all hosts. `follow_journals_in_order` then streams new lines, sorted by
time, and resumes after a host reconnects.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from nexus_agents.protocol import calls
from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.call_messages import Options

from ...common.concurrency import start_in_background
from ...common.errors import HostError, InputError, parsing_host_data
from .execute import CommandResult
from .fleet import for_each_host
from .follow import RETRY_INTERVAL, HostReconnected, follow_in_order
from .host_call import stream_call
from .log_levels import PRIORITIES, named_priority, priority_pattern
from .remote import Remote

_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_OUTPUT_FIELDS = "MESSAGE,PRIORITY,UNIT,_SYSTEMD_UNIT,NEXUS_SERVICE,NEXUS_APP"  # journalctl always prints some more
INFO_PRIORITY = 6  # the syslog priority assumed for a line that has none
_TIMEOUT_EXIT_CODE = 124  # `timeout` stopped journalctl


@dataclass(frozen=True, slots=True)
class JournalQuery:
    """A selection of journal lines.

    Attributes:
        units: Unit names or glob patterns.
        lines: How many of the newest lines to read, or None for all.
        since: The start time, in journalctl's syntax.
        grep: A regular expression that messages must match.
        until: The end time, in journalctl's syntax.
        priority: The lowest severity to include, by its journalctl name.
    """

    units: Sequence[str]
    lines: int | None
    since: str = ""
    grep: str = ""
    until: str = ""
    priority: str = ""

    def request(self, *options: str) -> Options:
        """Return the options of journalctl for this selection, followed by `options`."""
        # Without --all, a message over 4 KiB is null.
        output_format = ["--output=json", "--all", f"--output-fields={_OUTPUT_FIELDS}"]
        units = [f"--unit={unit}" for unit in self.units]
        filters = {"grep": self.grep, "priority": self.priority, "until": self.until}
        filter_options = [f"--{name}={value}" for name, value in filters.items() if value]
        return Options([*units, "--no-pager", "--quiet", *output_format, *filter_options, *options])


@dataclass(frozen=True, slots=True)
class JournalLine:
    """One entry of a host's journal.

    Attributes:
        at: The time in Unix seconds.
        unit: The unit's name, without `.service`.
        message: The text, which can have several lines.
        priority: 0 (emergency) to 7 (debug).
        cursor: The entry's position in the host's journal.
        app: The application, if the unit runs a service.
    """

    host: str
    at: float
    unit: str
    message: str
    priority: int = INFO_PRIORITY
    cursor: str = field(default="", compare=False, repr=False)
    app: str | None = None


@dataclass(frozen=True, slots=True)
class JournalResult:
    """The result of reading the journals of several hosts.

    Attributes:
        lines: The lines of all hosts, sorted by time.
        errors: The errors of the hosts that could not be read.
        newest: The time of each host's last line.
        cursors: The cursor of each host's last line.
    """

    lines: list[JournalLine]
    errors: list[HostError]
    newest: dict[str, float]
    cursors: dict[str, str] = field(default_factory=dict)


def parse_time_option(text: str, name: str = "--since") -> str:
    """Convert a duration (`10m`, `1h30m`) or a local time to a journalctl time that is valid in any time zone.

    Raises:
        InputError: The text is invalid. The message refers to the option `name`.
    """
    if not text:
        return ""
    if re.fullmatch(r"([0-9]{1,9}[smhd])+", text):
        return f"-{sum(int(n) * _SECONDS_PER_UNIT[unit] for n, unit in re.findall(r'([0-9]+)(.)', text))}s"
    try:
        return f"@{datetime.fromisoformat(text).timestamp():.0f}"
    except ValueError, OverflowError, OSError:
        raise InputError(
            [f"{name} {text!r}: must be a duration, such as 10m or 2h, or a time"], f"{name} '2026-01-31 09:30'"
        ) from None


def read_journals(fleet: Iterable[Remote], query: JournalQuery) -> JournalResult:
    """Read the existing lines from all hosts, and merge them by time."""
    options = [f"--since={query.since}"] if query.since else []
    # Without --reverse, --lines selects the oldest lines after --since, and the order depends on --grep.
    newest_first = query.lines is not None
    options += [f"--lines={query.lines}", "--reverse"] if newest_first else []

    def read(remote: Remote, part: JournalQuery) -> list[JournalLine]:
        result = stream_call(remote, calls.READ_JOURNAL, part.request(*options))
        # With --grep, journalctl exits with 1 and prints no error if nothing matches.
        if result.code and (stderr := result.stderr.strip()) and not is_no_data_error(stderr):
            raise journalctl_error(remote, stderr)
        lines = [_parse_line(remote.host.name, text) for text in result.stdout.decode("utf-8", "replace").split("\n")[:-1]]
        return lines[::-1] if newest_first else lines

    def read_host(remote: Remote) -> list[JournalLine]:
        if not (lowest := query.priority) or PRIORITIES.index(lowest) >= INFO_PRIORITY:
            return read(remote, query)
        # The journal has all output of a program as `info`, and journalctl cannot select one kind of line or another.
        by_text = start_in_background(
            lambda: read(remote, replace(query, priority="", grep=priority_pattern(lowest, query.grep)))
        )
        lines = {line.cursor: line for line in (*read(remote, query), *by_text.result())}
        return sorted(
            (line for line in lines.values() if line.priority <= PRIORITIES.index(lowest)), key=lambda line: line.at
        )

    by_host, errors = for_each_host(fleet, read_host)
    merged = sorted((line for lines in by_host.values() for line in lines), key=lambda line: (line.at, line.host))
    if query.lines is not None:
        merged = merged[len(merged) - min(query.lines, len(merged)) :]
    newest = {host: max(line.at for line in lines) for host, lines in by_host.items() if lines}
    return JournalResult(merged, errors, newest, {host: lines[-1].cursor for host, lines in by_host.items() if lines})


def is_no_data_error(stderr: str) -> bool:
    """Return whether journalctl failed because no unit that matches the pattern has logged anything yet."""
    return "No data available" in stderr


def journalctl_error(remote: Remote, stderr: str) -> HostError:
    """Build the error for a failed journalctl command from its stderr."""
    last_line = (stderr.strip() or "exited unexpectedly").splitlines()[-1]
    hint = "--grep is a regular expression: use \\( to match (" if last_line.startswith("Bad pattern") else "inv logs --help"
    if remote.cluster.deploy_key and "deploy key" in last_line:
        return HostError(remote.host.name, last_line)
    return HostError(remote.host.name, f"journalctl: {last_line}", hint)


def _parse_line(host: str, text: str) -> JournalLine:
    with parsing_host_data(host, "journalctl's output"):
        entry: dict[str, Any] = json.loads(text)
        message = entry.get("MESSAGE")
        if isinstance(message, list):  # journald encodes binary data as a list of byte values
            message = bytes(message).decode("utf-8", "replace")
        at = datetime.fromtimestamp(int(entry["__REALTIME_TIMESTAMP"]) / 1e6, UTC)  # rejects an impossible time
        return JournalLine(
            host=host,
            at=at.timestamp(),
            unit=str(entry.get("UNIT") or entry.get("_SYSTEMD_UNIT") or "").removesuffix(".service"),
            message=str(message or ""),
            priority=_parse_priority(entry, str(message or "")),
            cursor=str(entry.get("__CURSOR") or ""),
            app=str(entry.get("NEXUS_APP") or DEFAULT_APP) if entry.get("NEXUS_SERVICE") else None,
        )


def _parse_priority(entry: dict[str, Any], message: str) -> int:
    """Return the entry's priority. For a service's output, that is the level that the line names, if it is more severe."""
    value = entry.get("PRIORITY")
    priority = int(value) if isinstance(value, str) and re.fullmatch("[0-7]", value) else INFO_PRIORITY
    return min(priority, named_priority(message)) if entry.get("NEXUS_SERVICE") else priority


def follow_journals_in_order(
    remotes: Iterable[Remote], query: JournalQuery, initial: JournalResult, started_at: float
) -> Iterator[JournalLine | HostError | HostReconnected]:
    """Yield the events of `follow_in_order`. The iterator ends only if journalctl rejects the query on every host.

    Args:
        initial: The result of `read_journals` to continue from.
        started_at: The monotonic time at which that read started.
    """
    cursors = dict(initial.cursors)

    def read(remote: Remote, emit: Callable[[JournalLine], None]) -> CommandResult:
        def handle_line(text: str) -> None:
            line = _parse_line(remote.host.name, text)
            if line.priority <= PRIORITIES.index(query.priority or PRIORITIES[-1]):
                emit(line)
            cursors[line.host] = line.cursor

        cursor, seconds = cursors.get(remote.host.name), math.ceil(time.monotonic() - started_at)
        request = replace(query, priority="").request(f"--after-cursor={cursor}" if cursor else f"--since=-{seconds}s")
        return stream_call(remote, calls.FOLLOW_JOURNAL, request, on_line=handle_line)

    def check(remote: Remote, result: CommandResult) -> None:
        if is_no_data_error(result.stderr):
            time.sleep(RETRY_INTERVAL)
        elif result.code != _TIMEOUT_EXIT_CODE:
            raise journalctl_error(remote, result.stderr)

    return follow_in_order(remotes, read, check, {error.host for error in initial.errors})
