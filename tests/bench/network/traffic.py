"""Measure one TCP path. This program runs on the lab's hosts, so it uses only the standard library.

usage: traffic.py PORT                   serve
       traffic.py PORT ADDRESS SECONDS   print the median round trip and connection time in ms, and the throughput in Mbit/s
"""

from __future__ import annotations

import socket
import socketserver
import sys
import time
from collections.abc import Callable
from statistics import median

_PING, _BLOCK = b"p", bytes(1 << 16)
_SAMPLES = 300


class _Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while data := self.request.recv(len(_BLOCK)):
            if data.endswith(_PING):
                self.request.sendall(_PING)


def _connect(address: tuple[str, int]) -> socket.socket:
    connection = socket.create_connection(address, timeout=30)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _ping(connection: socket.socket) -> None:
    connection.sendall(_PING)
    if connection.recv(1) != _PING:
        raise ConnectionError("the server closed the connection")


def _median_ms(action: Callable[[], None]) -> float:
    times = []
    for _ in range(_SAMPLES):
        started = time.perf_counter()
        action()
        times.append(time.perf_counter() - started)
    return 1000 * median(times)


def _throughput(connection: socket.socket, seconds: float) -> float:
    started, sent = time.perf_counter(), 0
    while time.perf_counter() - started < seconds:
        connection.sendall(_BLOCK)
        sent += len(_BLOCK)
    _ping(connection)  # the response shows that everything has arrived
    return 8 * sent / 1e6 / (time.perf_counter() - started)


def _measure(address: tuple[str, int], seconds: float) -> None:
    def ping_on_new_connection() -> None:
        with _connect(address) as new:
            _ping(new)

    with _connect(address) as connection:
        print(_median_ms(lambda: _ping(connection)), _median_ms(ping_on_new_connection), _throughput(connection, seconds))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        socketserver.ThreadingTCPServer(("", int(sys.argv[1])), _Handler).serve_forever()
    else:
        _measure((sys.argv[2], int(sys.argv[1])), float(sys.argv[3]))
