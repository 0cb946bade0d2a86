"""Follow a log on many hosts, in time order and across lost connections."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from queue import Empty, Queue
from threading import Thread
from typing import Protocol

from ...common.errors import HostError, LoginDeniedError
from .execute import CommandResult
from .fleet import for_each_host
from .remote import Remote

REORDER_DELAY = 0.5  # seconds that a line may arrive late and still be shown in order
RETRY_INTERVAL = 3.0  # seconds between attempts to reach a host
_MAX_QUEUED_LINES = 1000  # a full queue applies backpressure to the hosts


class Timed(Protocol):
    """A line of a log, with its Unix time."""

    @property
    def at(self) -> float: ...


@dataclass(frozen=True, slots=True)
class HostReconnected:
    """An event: the host is reachable again, and its log resumes where it left off."""

    host: str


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


def follow_in_order[T: Timed](
    remotes: Iterable[Remote],
    read: Callable[[Remote, Callable[[T], None]], CommandResult],
    check: Callable[[Remote, CommandResult], None],
    disconnected: Collection[str],
) -> Iterator[T | HostError | HostReconnected]:
    """Yield new lines in time order. Each outage yields one HostError, and one HostReconnected when it is over.

    Args:
        read: Runs a command that follows a host's log for a while, from the last line that it has passed to its callback.
        check: Raises HostError if that command must not run again. The iterator ends once it has for every host.
        disconnected: The hosts whose outage has already been reported.
    """
    hosts = list(remotes)
    events, buffer = Queue[T | HostError | HostReconnected | None](_MAX_QUEUED_LINES), ReorderBuffer[T](REORDER_DELAY)

    def follow_host(remote: Remote) -> None:
        name = remote.host.name
        is_lost = name in disconnected
        while True:
            try:
                remote.open()
                if is_lost:
                    events.put(HostReconnected(name))
                    is_lost = False
                if (result := read(remote, events.put)).connection_lost:
                    raise HostError(name, "the connection was lost; following resumes when the host is back")
            except HostError as error:
                if isinstance(error, LoginDeniedError) and remote.cluster.deploy_key:  # it has been removed
                    raise
                if not is_lost:
                    events.put(error)
                is_lost = True
                time.sleep(RETRY_INTERVAL)
            else:
                check(remote, result)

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
            if isinstance(item, HostError | HostReconnected):
                yield item
            elif item is not None:
                buffer.add(item.at, item, time.monotonic())
        yield from buffer.pop_ready(math.inf if ended else time.monotonic())
