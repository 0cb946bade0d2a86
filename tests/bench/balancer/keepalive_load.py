"""Send sequential requests on keep-alive connections: `keepalive_load.py ADDRESS PORT DOMAIN CONNECTIONS METHOD`.

It uses only the standard library, because it runs on the load balancer's host when wrk is unavailable. When stdin closes,
it prints one JSON line with the fields of `http_load.HttpSample` and exits.
"""

import contextlib
import http.client
import json
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable

TIMEOUT = 15.0  # seconds until a request counts as lost


class Load:
    def __init__(self, address: str, port: int, domain: str, method: str = "GET") -> None:
        self._method, self._body = method, b"a=1" if method == "POST" else None
        self._address, self._port, self._domain = address, port, domain
        self._context = ssl.create_default_context()
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._ms: list[float] = []
        self._lost = 0

    def run(self, connections: int, wait: "Callable[[Load], object]") -> "dict[str, float]":
        """Send requests until `wait` returns, and return the results."""
        threads = [threading.Thread(target=self._send, daemon=True) for _ in range(connections)]
        started = time.monotonic()
        for thread in threads:
            thread.start()
        wait(self)
        seconds = time.monotonic() - started
        self._stopping.set()
        with self._lock:
            ms, lost = sorted(self._ms), self._lost
        return {"seconds": seconds, "good": len(ms), "lost": lost, "p50": _percentile(50, ms), "p99": _percentile(99, ms)}

    def _send(self) -> None:
        connection = None
        while not self._stopping.is_set():
            started = time.monotonic()
            try:
                connection = connection or self._connect()
                connection.request(self._method, "/", self._body)
                response = connection.getresponse()
                response.read()
                good = response.status < 400
                if response.will_close:
                    connection.close()
                    connection = None
            except (OSError, http.client.HTTPException):
                good = False
                if connection:
                    connection.close()
                connection = None
                self._stopping.wait(0.01)  # avoid a busy loop while the balancer is down
            self._count((time.monotonic() - started) * 1000 if good else None)

    def counted(self) -> "tuple[int, int]":
        """Return the numbers of successful and lost requests so far."""
        with self._lock:
            return len(self._ms), self._lost

    def _count(self, ms: "float | None") -> None:
        with self._lock:
            if ms is None:
                self._lost += 1
            else:
                self._ms.append(ms)

    def _connect(self) -> http.client.HTTPConnection:
        plain = socket.create_connection((self._address, self._port), TIMEOUT)
        try:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock = self._context.wrap_socket(plain, server_hostname=self._domain)
        except OSError:
            with contextlib.suppress(OSError):
                plain.close()
            raise
        connection = http.client.HTTPConnection(self._domain, timeout=TIMEOUT)
        connection.sock, connection.auto_open = sock, 0
        return connection


def _percentile(percent: int, ordered: "list[float]") -> float:
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)] if ordered else 0.0


if __name__ == "__main__":
    load = Load(sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[5])
    print(json.dumps(load.run(int(sys.argv[4]), lambda _: sys.stdin.buffer.read())), flush=True)
