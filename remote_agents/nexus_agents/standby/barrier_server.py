"""Answer the questions of load balancers and commands over HTTP. systemd starts one process with the first connection.

`GET /APP/ready` asks whether a write could be confirmed here, and `GET /APP/confirm` asks for that confirmation. The only
response is 204. Otherwise the connection is closed, because that is the only failure after which Caddy asks again.
"""

from __future__ import annotations

import json
import os
import re
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from socketserver import StreamRequestHandler
from typing import Any

from ..common.notify import notify
from ..common.runtime import now
from ..common.tcp_server import LimitedServer
from ..protocol.standby import INTACT_HEADER, TAKEOVER_HEADER
from . import barrier
from .image import WORKER_SETTINGS, Image

_REQUEST = re.compile(rb"GET /([\w-]+)/(ready|confirm)\?? HTTP/1\.1\r\n")
_MAX_LINE = 1024  # bytes
_MAX_CONNECTIONS = 512  # per host; each question that is waiting has one
_MOUNT_TIME = 60.0  # seconds for which writes wait for an image after a boot
_CHECK_INTERVAL = 0.5  # seconds


class BarrierHandler(StreamRequestHandler):
    """One connection to `host`, which is this host. `started_at` is when the server started."""

    timeout = 120  # seconds; longer than Caddy keeps an idle connection

    def __init__(self, host: str, open_image: Callable[[str], Image], started_at: float, *arguments: Any) -> None:
        self._host, self._open_image, self._started_at = host, open_image, started_at
        super().__init__(*arguments)

    def handle(self) -> None:
        with suppress(OSError):
            while answer := self._answer():
                intact, takeover = answer
                headers = f"{INTACT_HEADER}: {int(1000 * intact)}\r\n{TAKEOVER_HEADER}: {takeover}\r\n"
                self.wfile.write(f"HTTP/1.1 204 No Content\r\n{headers}\r\n".encode())

    def _answer(self) -> tuple[float, int] | None:
        """Read a request, and return the result of `barrier.answer`."""
        if not (request := _REQUEST.fullmatch(self.rfile.readline(_MAX_LINE))):
            return None
        while self.rfile.readline(_MAX_LINE).strip():
            pass
        image = self._open_image(request[1].decode())
        # An image that cannot be mounted, or has been given up, must not block the application's other services.
        if (running_for := now() - self._started_at) > _MOUNT_TIME and not barrier.has_volumes(image):
            return running_for, 0
        return barrier.answer(image, self._host, confirms=request[2] == b"confirm")


def main() -> int:
    """Serve the listening socket on stdin until the agents change. The next connection starts it again."""
    host, program = json.loads(Path(WORKER_SETTINGS).read_bytes())["host"], os.stat(sys.argv[0])
    server = LimitedServer(socket.socket(fileno=0), partial(BarrierHandler, host, Image, now()), _MAX_CONNECTIONS)
    server.timeout = _CHECK_INTERVAL
    while os.path.samestat(program, os.stat(sys.argv[0])):
        notify("WATCHDOG=1")
        server.handle_request()
    return 0
