"""A fake of the TCP connection between an active host and its standby."""

from __future__ import annotations

from collections import deque
from typing import Any

from tests.sim.consul_model.request import REMOTE_LATENCY

from . import runtime

RETRANSMIT_INTERVAL = 1.0  # seconds
USER_TIMEOUT = 30.0  # seconds after which TCP gives up on unacknowledged data


def is_linked(host: Any, peer: Any) -> bool:
    """Return whether packets pass between two hosts now."""
    now = host.scheduler.now
    are_running = all(each.powered_on and each.paused_until <= now for each in (host, peer))
    return are_running and not host.cluster.network.is_partitioned(host.name, peer.name)


class Channel:
    """One end of a connection. It carries messages instead of bytes, and also stands in for its socket."""

    def __init__(self, host: Any, own_address: str, timeout: float) -> None:
        self.other: Channel
        self._host, self._address, self._timeout = host, own_address, timeout
        self._outbox: deque[Any] = deque()  # None closes the connection
        self._inbox: deque[Any] = deque()
        self._arrived = runtime.Event()

    def getsockname(self) -> tuple[str, int]:
        return self._address, 0

    def getpeername(self) -> tuple[str, int]:
        return self.other.getsockname()

    def send(self, message: Any) -> None:
        self._outbox.append(message)
        if len(self._outbox) == 1:
            scheduler = self._host.scheduler
            scheduler.after(scheduler.rng.uniform(*REMOTE_LATENCY), lambda: self._transmit(0.0))

    def _transmit(self, waited: float) -> None:
        if is_linked(self._host, self.other._host):
            self.other._inbox += self._outbox
            self._outbox.clear()
            self.other._arrived.set()
        elif waited < USER_TIMEOUT:
            self._host.scheduler.after(RETRANSMIT_INTERVAL, lambda: self._transmit(waited + RETRANSMIT_INTERVAL))
        else:
            self._inbox.append(None)
            self._arrived.set()

    def receive(self, message_type: type) -> Any:
        self._arrived.clear()
        if not (self._inbox or self._arrived.wait(self._timeout)):
            raise TimeoutError("timed out")
        if self._inbox[0] is None:
            raise ConnectionResetError("the other host has closed the connection")
        return self._inbox.popleft()

    def close(self) -> None:
        self.send(None)
