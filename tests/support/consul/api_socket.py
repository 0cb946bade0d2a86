"""An HTTP server at the path of Consul's API socket."""

from __future__ import annotations

import itertools
import socket
import socketserver
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from fabfile.session.ssh import consul_http
from tests.support.hosts.inprocess_sshd import PathEcho

_connection_numbers = itertools.count(1)


class _Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True

    def get_request(self) -> tuple[socket.socket, tuple[str, int]]:
        """Number the connections, because Unix socket clients have no port."""
        return self.socket.accept()[0], ("", next(_connection_numbers))


@contextmanager
def host_root() -> Iterator[Path]:
    """The relay's root directory. It is not under tmp_path, because socket paths are limited to about 100 bytes."""
    with tempfile.TemporaryDirectory(dir="/tmp") as root, pytest.MonkeyPatch.context() as patch:
        patch.setattr(consul_http, "HOST_ROOT", root)
        Path(root, "run/consul").mkdir(parents=True)
        yield Path(root)


@contextmanager
def api_socket(handler: type[BaseHTTPRequestHandler] = PathEcho) -> Iterator[str]:
    """Serve `handler` while the block runs. Yields the socket's path."""
    with host_root() as root, _Server(path := f"{root}/run/consul/http.sock", handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield path
        finally:
            server.shutdown()
