"""Emulate an operator's uplink with a TCP relay, because the lab's kernel may lack netem."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, suppress
from queue import Queue
from threading import Lock, Thread

_CHUNK_SIZE = 1 << 14


class Uplink(ExitStack):
    """A link that all relayed connections share. It has no packet loss and no slow start. Closing it stops listening.

    Attributes:
        round_trip: The added delay in seconds. It may be changed at any time, like `rate`.
        rate: The upload limit in bits per second.
        uploaded: The bytes that clients have sent.
    """

    def __init__(self) -> None:
        super().__init__()
        self.round_trip, self.rate, self.uploaded = 0.0, float("inf"), 0
        self._lock, self._busy_until = Lock(), 0.0

    def relay(self, address: str, port: int) -> int:
        """Return another port of the loopback `address`, which leads to `port` through the link."""
        listener = self.enter_context(socket.create_server((address, 0)))
        self.callback(listener.shutdown, socket.SHUT_RDWR)  # ends `accept`

        def accept() -> None:
            with suppress(OSError):
                while True:
                    Thread(target=self._serve, args=(listener.accept()[0], (address, port)), daemon=True).start()

        Thread(target=accept, daemon=True).start()
        return int(listener.getsockname()[1])

    def _serve(self, client: socket.socket, target: tuple[str, int]) -> None:
        time.sleep(self.round_trip)  # the TCP handshake
        with client, suppress(OSError), socket.create_connection(target) as server:
            download = Thread(target=self._forward, args=(server, client, False), daemon=True)
            download.start()
            self._forward(client, server, True)
            download.join()

    def _forward(self, source: socket.socket, target: socket.socket, is_upload: bool) -> None:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        in_flight = Queue[tuple[float, bytes]]()

        def deliver() -> None:
            with suppress(OSError):
                for arrival, chunk in iter(in_flight.get, (0, b"")):
                    _sleep_until(arrival)
                    target.sendall(chunk)
                target.shutdown(socket.SHUT_WR)

        sender = Thread(target=deliver, daemon=True)
        sender.start()
        with suppress(OSError):
            while chunk := source.recv(_CHUNK_SIZE):
                if is_upload:
                    _sleep_until(self._reserve(len(chunk)))
                in_flight.put((time.monotonic() + self.round_trip / 2, chunk))
        in_flight.put((0, b""))
        sender.join()

    def _reserve(self, size: int) -> float:
        """Return the monotonic time at which the link has sent these bytes."""
        with self._lock:
            self.uploaded += size
            self._busy_until = max(self._busy_until, time.monotonic()) + 8 * size / self.rate
            return self._busy_until


def _sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))
