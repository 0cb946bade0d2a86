"""The TCP server of the key service, the file service, the backup server and the servers of standby volumes."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from socketserver import BaseRequestHandler, BaseServer, ThreadingTCPServer
from typing import Any

from .runtime import Lock


class LimitedServer(ThreadingTCPServer):
    """A server that accepts `limit` connections per client address, so that one host cannot use all its threads.

    `address` can also be a listening socket from systemd.
    """

    allow_reuse_address = True
    daemon_threads = True

    def __init__(
        self, address: tuple[str, int] | socket.socket, handler: Callable[..., BaseRequestHandler], limit: int
    ) -> None:
        self._clients: dict[object, str] = {}  # open socket -> its client's address
        self._lock, self._limit = Lock(), limit
        if isinstance(address, socket.socket):
            BaseServer.__init__(self, address.getsockname(), handler)  # a sandbox may forbid TCPServer's own socket
            self.socket = address
        else:
            super().__init__(address, handler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        with self._lock:
            self._clients[request] = client_address[0]
            return Counter(self._clients.values())[client_address[0]] <= self._limit

    def close_request(self, request: Any) -> None:
        with self._lock:
            self._clients.pop(request, None)
        super().close_request(request)
