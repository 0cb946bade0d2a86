"""Send GET and POST requests on kept and new connections, and record every response. No request is retried."""

from __future__ import annotations

import http.client
import itertools
import select
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from fabfile.chaos.runner.load import LoadTarget, connect, make_tls_context

_KINDS = tuple(itertools.product(("GET", "POST"), (True, False)))  # (method, whether the connection is kept)
_TIMEOUT = 70.0  # seconds; longer than the load balancer holds a request by default


@dataclass(frozen=True, slots=True)
class Response:
    """The outcome of one request. The times are time.monotonic() values, and `error` is empty for status 200."""

    method: str
    kept: bool
    sent_at: float
    received_at: float
    body: str = ""
    error: str = ""


class MixedLoad:
    """A context manager that starts `rate` requests per second. On exit, it waits for those in flight."""

    def __init__(self, target: LoadTarget, rate: float = 20) -> None:
        self.responses: list[Response] = []  # in the order of their arrival
        self._target, self._rate, self._context = target, rate, make_tls_context(target)
        self._idle: list[http.client.HTTPConnection] = []
        self._pool = ThreadPoolExecutor(512)
        self._stopping = threading.Event()

    def __enter__(self) -> MixedLoad:
        self._scheduler = self._pool.submit(self._send_until_stopped)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._scheduler.result()
        self._pool.shutdown()
        for connection in self._idle:
            connection.close()

    def post(self, path: str) -> Future[Response]:
        """Start one additional POST, such as a slow one."""
        return self._pool.submit(self._send, "POST", False, path)

    def failed(self) -> list[Response]:
        return [response for response in self.responses if response.error]

    def serves(self, prefix: str, since: float = 0.0) -> bool:
        """Return whether the last 12 responses start with `prefix`, and their requests were sent after `since`."""
        return sum(not r.error and r.sent_at > since and r.body.startswith(prefix) for r in self.responses[-12:]) == 12

    def _send_until_stopped(self) -> None:
        kinds = itertools.cycle(_KINDS)
        while not self._stopping.wait(1 / self._rate):
            self._pool.submit(self._send, *next(kinds), self._target.path)

    def _send(self, method: str, kept: bool, path: str) -> Response:
        sent_at, body = time.monotonic(), ""
        try:
            status, body = self._exchange(method, kept, path)
            error = "" if status == 200 else f"status {status}"
        except (OSError, http.client.HTTPException) as exception:
            error = repr(exception)
        response = Response(method, kept, sent_at, time.monotonic(), body, error)
        self.responses.append(response)
        return response

    def _exchange(self, method: str, kept: bool, path: str) -> tuple[int, str]:
        connection, reusable = (kept and self._take_idle()) or connect(self._target, self._context), False
        try:
            connection.sock.settimeout(_TIMEOUT)
            connection.request(
                method, path, b"data\n" if method == "POST" else None, {} if kept else {"Connection": "close"}
            )
            response = connection.getresponse()
            body, reusable = response.read(), kept and not response.will_close
            return response.status, body.decode(errors="replace").strip()
        finally:
            if reusable:
                self._idle.append(connection)
            else:
                connection.close()

    def _take_idle(self) -> http.client.HTTPConnection | None:
        """Return a kept connection. Like any client, skip those that the server has already closed."""
        with suppress(IndexError):
            while select.select([(connection := self._idle.pop()).sock], [], [], 0)[0]:
                connection.close()
            return connection
        return None
