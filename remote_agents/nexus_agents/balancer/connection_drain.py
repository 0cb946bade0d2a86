"""Drain keep-alive connections before Caddy reloads.

A reload closes each keep-alive connection as soon as it is idle. A request that a client sends at that moment is lost:
the connection closes without a response. So shortly before each reload, Caddy adds `Connection: close` to every
response. Clients then close the connection themselves (HTTP/1) or open a new one first (HTTP/2).

Changing the configuration would itself need a reload, so the signal is a marker file that the first route checks for.
This is for configurations without `listener_handover`: those for Caddy before 2.10.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from ..common.notify import log
from ..common.runtime import sleep

DRAIN_MARKER = "draining"  # file name in the balancer's runtime directory
DRAIN_TIME = 0.3  # seconds, enough for a busy connection to receive a response


class ConnectionDrain:
    """The owner of the drain marker.

    Args:
        directory: The runtime directory, which Caddy must be able to read. None if the configuration has no drain route.
    """

    def __init__(self, directory: Path | None, pause: Callable[[float], None] = sleep) -> None:
        self._marker = directory / DRAIN_MARKER if directory else None
        self._pause = pause
        self._remove()  # a marker left by a killed agent would disable keep-alive

    @contextlib.contextmanager
    def draining(self) -> Iterator[None]:
        """Drain, then run the body (the reload). Always removes the marker, and raises only what the body raises."""
        if self._marker is None:
            yield
            return
        try:
            self._marker.touch()
            self._pause(DRAIN_TIME)
        except OSError as error:
            log(f"Cannot write {self._marker}: {error}; this reload will close keep-alive connections without draining")
        try:
            yield
        finally:
            self._remove()

    def _remove(self) -> None:
        if self._marker is not None:
            with contextlib.suppress(OSError):
                self._marker.unlink()
