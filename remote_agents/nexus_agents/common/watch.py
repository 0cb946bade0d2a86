"""Watch a Consul API path with blocking queries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ..protocol.view import KvView
from .consul import Consul, ConsulError, kv_path, parse_view
from .runtime import Event, Thread

BLOCKING_WAIT = 5  # seconds; short, because a query to a dead server hides a free lock until the query times out
RETRY_DELAY = 0.5  # seconds after a failure
# Until the first deploy has created the tokens, Consul refuses all of a host's watches. Retrying them twice a second
# saturates a slow CPU and starves that deploy. The small factor barely delays a fast host.
FORBIDDEN_BACKOFF_FACTOR = 1.1
MAX_RETRY_DELAY = 5.0  # seconds
DEBOUNCE_DELAY = 0.05  # seconds to wait for more changes, which come in bursts


class Watch(Thread):
    """A thread that calls `on_change` with a path's first value and on every change, until the process exits.

    The value is None if the path is not found. With `stale`, any server can respond, even without a Raft leader.
    Otherwise the leader responds.
    """

    def __init__(self, consul: Consul, path: str, on_change: Callable[[Any], None], stale: bool = True) -> None:
        super().__init__(name=f"watch {path}", daemon=True)
        self._consul = consul.clone()
        self._path = path + ("&" if "?" in path else "?") + ("stale&" if stale else "")
        self._on_change = on_change
        self._repeats = False

    def repeat(self) -> None:
        """Pass the next response to `on_change` even if nothing has changed."""
        self._repeats = True

    def run(self) -> None:
        pause = Event()
        index, delay = 0, RETRY_DELAY
        while True:
            try:
                new_index, value = self._consul.get(f"{self._path}index={index}&wait={BLOCKING_WAIT}s", BLOCKING_WAIT + 2.0)
            except ConsulError as error:
                delay = min(delay * FORBIDDEN_BACKOFF_FACTOR, MAX_RETRY_DELAY) if error.code == 403 else RETRY_DELAY
                pause.wait(delay)
                continue
            delay = RETRY_DELAY
            if new_index != index or index == 0 or self._repeats:
                self._repeats = False
                self._on_change(value)
            # Restoring a snapshot can lower the index. Consul's documentation requires a reset to 0 in that case.
            index = new_index if new_index >= index else 0
            if index == 0:
                pause.wait(RETRY_DELAY)


class KeyWatch(Watch):
    """A `Watch` that passes a view of a key, or of all keys below it if it ends in a slash."""

    def __init__(self, consul: Consul, key: str, on_change: Callable[[KvView], None], stale: bool = True) -> None:
        super().__init__(consul, kv_path(key), lambda entries: on_change(parse_view(entries)), stale)


def watch_ticks(consul: Consul, paths: Iterable[str], interval: float) -> Iterator[bool]:
    """Watch `paths` forever. Yield True shortly after a change, and False after `interval` seconds without one."""
    changed, pause = Event(), Event()
    for path in paths:
        Watch(consul, path, lambda _: changed.set()).start()
    while True:
        if woken := changed.wait(interval):
            pause.wait(DEBOUNCE_DELAY)
            changed.clear()  # only if it was set, or a change that arrives just after the timeout would be lost
        yield woken
