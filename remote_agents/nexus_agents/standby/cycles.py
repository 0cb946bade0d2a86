"""Let other processes ask the image's agent for a cycle of its sender, and wake them when it has ended.

The datagrams only save time. What the standby has is always read from the `SenderStatus`.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from ..common.runtime import Lock, sleep
from .image import Image

_TIME = struct.Struct("d")


def wait_for_cycle(image: Image, after: float, timeout: float) -> None:
    """Ask for a cycle that starts after the time `after`. Return when any cycle ends, or after `timeout` seconds."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind("")
        channel.settimeout(timeout)
        try:
            channel.sendto(_TIME.pack(after), str(image.runtime_file("cycles")))
            channel.recv(1)
        except TimeoutError:
            pass
        except OSError:  # the agent is not running
            sleep(timeout)


class CycleRequests:
    """The agent's end. `on_request` gets the time after which a cycle must start."""

    def __init__(self, image: Image, on_request: Callable[[float], None]) -> None:
        self._on_request, self._waiting, self._lock = on_request, set[bytes](), Lock()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        (path := image.runtime_file("cycles")).unlink(missing_ok=True)
        self._socket.bind(str(path))

    def listen_forever(self) -> None:
        while True:
            data, address = self._socket.recvfrom(_TIME.size)
            with self._lock:
                self._waiting.add(address)
            self._on_request(_TIME.unpack(data)[0])

    def wake_all(self) -> None:
        """Wake the processes that are waiting. Those that need a later cycle ask again."""
        with self._lock:
            waiting, self._waiting = self._waiting, set()
        for address in waiting:
            with suppress(OSError):  # it has stopped waiting
                self._socket.sendto(b".", socket.MSG_DONTWAIT, address)
