"""Clients that write numbers through a load balancer and track acknowledgements."""

from __future__ import annotations

import http.client
import itertools
import socket
import threading
import time

from fabfile.chaos.runner.load import REQUEST_TIMEOUT, LoadTarget, fetch, make_tls_context

WRITE_INTERVAL = 0.02  # seconds between two writes of one writer
RETRY_DELAY = 0.2  # seconds to pause after a failed request; a failed write is not repeated


def stored_numbers(target: LoadTarget, seconds: float = 30) -> set[int]:
    """Return all numbers in the database. Fails the test if no request succeeds within `seconds`.

    Retries are needed because each instance notices a database restart only when a query fails.
    """
    deadline = time.monotonic() + seconds
    while True:
        status, body = fetch(target, make_tls_context(target))
        if status == 200:
            return {int(line) for line in body.split()}
        assert time.monotonic() < deadline, body
        time.sleep(RETRY_DELAY)


class Writers:
    """A context manager that runs `count` writer threads. No number is sent twice.

    Attributes:
        acknowledged: The time.monotonic() at which each number was acknowledged.
        sent: Total number of attempted writes.
    """

    _numbers = itertools.count(1)

    def __init__(self, target: LoadTarget, count: int = 3) -> None:
        self.acknowledged: dict[int, float] = {}
        self.sent = 0
        self._target, self._context, self._stopping = target, make_tls_context(target), threading.Event()
        self._threads = [threading.Thread(target=self._write, daemon=True) for _ in range(count)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(REQUEST_TIMEOUT + 5)

    def await_more(self, count: int = 20, seconds: float = 30) -> None:
        """Wait for `count` more acknowledged writes. Fails the test after `seconds`."""
        total, deadline = len(self.acknowledged) + count, time.monotonic() + seconds
        while len(self.acknowledged) < total:
            assert time.monotonic() < deadline, f"{total - len(self.acknowledged)} of {count} writes are missing"
            time.sleep(0.05)

    def _write(self) -> None:
        connection: http.client.HTTPConnection | None = None
        while not self._stopping.wait(WRITE_INTERVAL):
            number = next(self._numbers)
            self.sent += 1
            try:
                connection = connection or self._connect()
                connection.request("POST", f"/{number}", headers={"Content-Length": "0"})
                response = connection.getresponse()
                if response.read() == f"{number}\n".encode() and response.status == 200:
                    self.acknowledged[number] = time.monotonic()
                    if not response.will_close:
                        continue
            except OSError, http.client.HTTPException:
                pass
            if connection:
                connection.close()
            connection = None
            self._stopping.wait(RETRY_DELAY)

    def _connect(self) -> http.client.HTTPConnection:
        plain = socket.create_connection((self._target.address, self._target.port), REQUEST_TIMEOUT)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = http.client.HTTPConnection(self._target.domain, timeout=REQUEST_TIMEOUT)
        connection.sock = self._context.wrap_socket(plain, server_hostname=self._target.domain)
        return connection
