"""Forward a port on the operator's loopback interface. Each connection uses its own SSH channel."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

from paramiko import Channel, SSHException

from ...common.errors import InputError, NexusError

_CHUNK_SIZE = 1 << 16
_MAX_PORT = 65535
_CONNECTION_ERRORS = (NexusError, OSError, EOFError, SSHException)


class _ForwardingServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64


def find_free_port(requested: int, first: int) -> int:
    """Return the requested port or, if it is 0, a free one from `first`. Raises InputError if it is invalid or in use."""
    if not 0 <= requested <= _MAX_PORT:
        raise InputError([f"--port {requested} is out of range (1-65535)"], f"omit it to use {first}, or the next free port")
    for port in [requested] if requested else range(first, min(first + 20, _MAX_PORT + 1)):
        with socket.socket() as probe, suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            return port
    problem = f"--port: {requested or first} is in use on this machine, or needs root"
    raise InputError([problem], "choose a free port: --port 18500")


@contextmanager
def forward_local_port(port: int, open_stream: Callable[[], Channel], max_connections: int) -> Iterator[int]:
    """Listen on 127.0.0.1:port while the block runs, and connect each client to a new stream. Yields the bound port."""
    slots = threading.BoundedSemaphore(max_connections)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            # A failure closes this client's connection only: the next one may succeed, for example after a restart.
            with slots, suppress(*_CONNECTION_ERRORS), closing(open_stream()) as channel:
                channel.settimeout(None)
                self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=_copy, args=(self.request, channel), daemon=True).start()
                _copy(channel, self.request)

    with _ForwardingServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _copy(source: socket.socket | Channel, target: socket.socket | Channel) -> None:
    """Copy one direction, and pass on its end. A client may still wait for the response."""
    with suppress(*_CONNECTION_ERRORS):
        try:
            while data := source.recv(_CHUNK_SIZE):
                target.sendall(data)
        finally:
            target.shutdown(socket.SHUT_WR)
