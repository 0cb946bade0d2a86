"""Read and follow the systemd journals of many hosts in time order.

`read_journals` merges the existing lines of all hosts. `follow_journals_in_order` then streams new lines, sorted by
time, and resumes after a host reconnects.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from heapq import heappop, heappush
from itertools import count
from queue import Empty, Queue
from threading import Thread
from typing import Any

from nexus_agents.protocol import calls
from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.call_messages import Options

from ...common.errors import HostError, InputError, parsing_host_data
from .execute import CommandResult
from .fleet import for_each_host
from .host_call import stream_call
from .remote import Remote

_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_MAX_QUEUED_LINES = 1000  # a full queue applies backpressure to the hosts
_OUTPUT_FIELDS = "MESSAGE,PRIORITY,UNIT,_SYSTEMD_UNIT,NEXUS_SERVICE,NEXUS_APP"  # journalctl always prints some more
INFO_PRIORITY = 6  # the syslog priority assumed for a line that has none
REORDER_DELAY = 0.5  # seconds that a line may arrive late and still be shown in order
_RETRY_INTERVAL = 3.0  # seconds between attempts to reach a host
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


@dataclass(frozen=True, slots=True)
class HostReconnected:
    """An event: the host is reachable again, and its journal resumes where it left off."""

    host: str


JournalEvent = JournalLine | HostError | HostReconnected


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

    def read_host(remote: Remote) -> list[JournalLine]:
        result = stream_call(remote, calls.READ_JOURNAL, query.request(*options))
        # With --grep, journalctl exits with 1 and prints no error if nothing matches.
        if result.code and (stderr := result.stderr.strip()) and not is_no_data_error(stderr):
            raise journalctl_error(remote, stderr)
        lines = [_parse_line(remote.host.name, text) for text in result.stdout.decode("utf-8", "replace").split("\n")[:-1]]
        return lines[::-1] if newest_first else lines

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
            priority=_parse_priority(entry),
            cursor=str(entry.get("__CURSOR") or ""),
            app=str(entry.get("NEXUS_APP") or DEFAULT_APP) if entry.get("NEXUS_SERVICE") else None,
        )


def _parse_priority(entry: dict[str, Any]) -> int:
    value = entry.get("PRIORITY")
    return int(value) if isinstance(value, str) and re.fullmatch("[0-7]", value) else INFO_PRIORITY


class ReorderBuffer[T]:
    """A buffer that delays lines briefly, so that earlier lines from other hosts can arrive and be emitted first.

    The caller supplies all times: `at` is by the hosts' clocks, and `now` is by the caller's monotonic clock.

    Args:
        delay: Seconds to hold each line.
    """

    def __init__(self, delay: float) -> None:
        self._hold, self._numbers = delay, count()
        self._by_time: list[tuple[tuple[float, int], T]] = []
        self._by_arrival: deque[tuple[float, tuple[float, int]]] = deque()  # each line's release time and sort key

    def add(self, at: float, line: T, now: float) -> None:
        """Add a line. Lines with the same timestamp keep their arrival order."""
        sort_key = (at, next(self._numbers))
        heappush(self._by_time, (sort_key, line))
        self._by_arrival.append((now + self._hold, sort_key))

    def pop_ready(self, now: float) -> list[T]:
        """Remove and return the lines whose delay has passed, and all lines older than those, in time order."""
        last, lines = (-math.inf, 0), []
        while self._by_arrival and self._by_arrival[0][0] <= now:
            last = max(last, self._by_arrival.popleft()[1])
        while self._by_time and self._by_time[0][0] <= last:
            lines.append(heappop(self._by_time)[1])
        return lines

    def seconds_until_ready(self, now: float) -> float | None:
        """Return the seconds until the next line is ready, or None if the buffer is empty."""
        return max(0.0, self._by_arrival[0][0] - now) if self._by_time else None


def follow_journals_in_order(
    remotes: Iterable[Remote], query: JournalQuery, initial: JournalResult, started_at: float
) -> Iterator[JournalEvent]:
    """Yield new lines in time order, reconnecting to hosts that are lost.

    Each outage yields one HostError, and one HostReconnected when it is over. The iterator ends only if journalctl rejects
    the query on every host.

    Args:
        initial: The result of `read_journals` to continue from.
        started_at: The monotonic time at which that read started.
    """
    hosts = list(remotes)
    events = Queue[JournalEvent | None](_MAX_QUEUED_LINES)
    buffer = ReorderBuffer[JournalEvent](REORDER_DELAY)
    disconnected = {error.host for error in initial.errors}

    def follow_host(remote: Remote) -> None:
        name = remote.host.name
        _JournalFollower(remote, query, events.put, initial.cursors.get(name, ""), started_at, name in disconnected).follow()

    def follow_all() -> None:
        try:
            for_each_host(hosts, follow_host, lambda _, error: events.put(error), limit=len(hosts))
        finally:
            events.put(None)

    Thread(target=follow_all, daemon=True).start()
    ended = False
    while not ended:
        try:
            item = events.get(timeout=buffer.seconds_until_ready(time.monotonic()))
        except Empty:
            pass
        else:
            ended = item is None
            if isinstance(item, JournalLine):
                buffer.add(item.at, item, time.monotonic())
            elif item is not None:
                yield item
        yield from buffer.pop_ready(math.inf if ended else time.monotonic())


class _JournalFollower:
    """A follower of one host's journal that survives lost connections and reboots."""

    def __init__(
        self,
        remote: Remote,
        query: JournalQuery,
        emit: Callable[[JournalEvent], object],
        cursor: str,
        started_at: float,
        disconnected: bool,
    ) -> None:
        self._remote, self._query, self._emit = remote, query, emit
        self._cursor, self._started_at, self._disconnected = cursor, started_at, disconnected

    def follow(self) -> None:
        """Follow the journal indefinitely. Raises HostError if journalctl rejects the query."""
        while True:
            try:
                self._remote.open()
                if self._disconnected:
                    self._emit(HostReconnected(self._remote.host.name))
                    self._disconnected = False
                result = stream_call(self._remote, calls.FOLLOW_JOURNAL, self._request(), on_line=self._handle_line)
            except HostError as error:
                self._handle_disconnect(error)
            else:
                self._handle_exit(result)

    def _request(self) -> Options:
        """Return the request that resumes after the last line read or, without one, from the start of the initial read."""
        seconds = math.ceil(time.monotonic() - self._started_at)
        start_option = f"--after-cursor={self._cursor}" if self._cursor else f"--since=-{seconds}s"
        return self._query.request(start_option)

    def _handle_line(self, text: str) -> None:
        line = _parse_line(self._remote.host.name, text)
        self._emit(line)
        self._cursor = line.cursor

    def _handle_exit(self, result: CommandResult) -> None:
        if result.connection_lost:
            self._handle_disconnect(
                HostError(self._remote.host.name, "the connection was lost; following resumes when the host is back")
            )
        elif is_no_data_error(result.stderr):
            time.sleep(_RETRY_INTERVAL)
        elif result.code != _TIMEOUT_EXIT_CODE:
            raise journalctl_error(self._remote, result.stderr)

    def _handle_disconnect(self, error: HostError) -> None:
        if not self._disconnected:
            self._emit(error)
        self._disconnected = True
        time.sleep(_RETRY_INTERVAL)
