"""The packet mark of permitted traffic. The router sets it for services, and agents set it on their own sockets."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress

PERMIT_MARK = "0x00100000"  # the host's firewall accepts packets that have this bit


def connect_as_agent(channel: socket.socket, address: tuple[str, int], timeout: float) -> None:
    """Connect within `timeout` seconds, with the mark if this process has CAP_NET_ADMIN. The delivery ports require it."""
    if sys.platform == "linux":
        with suppress(PermissionError):
            channel.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, int(PERMIT_MARK, 16))
    channel.settimeout(timeout)
    channel.connect(address)
