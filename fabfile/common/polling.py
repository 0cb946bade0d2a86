"""Repeat an attempt until it succeeds or times out."""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator

MAX_TIMEOUTS = 10  # bounds the wait when states never repeat, such as error messages that contain a counter


class Attempts:
    """Paces a polling loop. Iterate over it, and leave the loop on success. A second loop shares the timeout.

    The first attempt starts immediately. The last is the first one that ends after the timeout, so there is always at
    least one, and no sleep follows the last.

    Args:
        timeout: Seconds from now after which to give up.
        interval: Seconds between the end of an attempt and the start of the next.

    Example:
        for _ in Attempts(30, 0.5):
            if is_ready():
                return
        raise NexusError("not ready after 30 s")
    """

    def __init__(self, timeout: float, interval: float) -> None:
        self._timeout, self._interval = timeout, interval
        self._started = time.monotonic()
        self._deadline = self._started + timeout
        self._seen: set[Hashable] = set()

    def __iter__(self) -> Iterator[float]:
        """Yield the elapsed seconds before each attempt."""
        while True:
            yield time.monotonic() - self._started
            if time.monotonic() > self._deadline:
                return
            time.sleep(self._interval)

    def observe(self, state: Hashable) -> None:
        """Restart the timeout if `state` is new, up to `MAX_TIMEOUTS` in total. An earlier state is not progress."""
        if self._seen and state not in self._seen:
            self._deadline = min(time.monotonic() + self._timeout, self._started + MAX_TIMEOUTS * self._timeout)
        self._seen.add(state)
