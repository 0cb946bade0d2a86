"""The drill's load generator and its keep-alive connections, against a real HTTP server."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from fabfile.chaos.runner.load import ConnectionPool, LoadGenerator, LoadTarget, make_tls_context
from tests.support.local_servers import wait


class Server(ThreadingHTTPServer):
    """Responds with `ok`, and closes each connection after `per_connection` responses, announced or not."""

    daemon_threads = True
    status = 200
    per_connection, announced, drops_reused = 1_000_000, True, False

    def __init__(self) -> None:
        self.connections, self.requests, self.closed = 0, 0, 0
        super().__init__(("127.0.0.1", 0), Handler)

    def shutdown_request(self, request: Any) -> None:
        super().shutdown_request(request)
        self.closed += 1

    @property
    def target(self) -> LoadTarget:
        return LoadTarget("127.0.0.1", "web.test", port=self.server_address[1], tls=False)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def setup(self) -> None:
        super().setup()
        self.server.connections += 1
        self.response_count = 0

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        self.server.requests += 1
        if self.server.drops_reused and self.response_count:
            self.close_connection = True
            return
        self.response_count += 1
        last = self.response_count >= self.server.per_connection
        self.send_response(self.server.status)
        self.send_header("Content-Length", "2")
        if last and self.server.announced:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(b"ok")
        self.close_connection = self.close_connection or last


@pytest.fixture
def server() -> Iterator[Server]:
    http_server = Server()
    threading.Thread(target=http_server.serve_forever, args=(0.01,), daemon=True).start()
    yield http_server
    http_server.shutdown()
    http_server.server_close()


def make_pool(server: Server) -> ConnectionPool:
    return ConnectionPool(server.target, make_tls_context(server.target))


@pytest.mark.parametrize(
    ("before", "after", "ok"), [(401, 401, True), (404, 302, True), (200, 429, True), (200, 404, False), (503, 503, False)]
)
def test_client_error_is_a_failure_only_if_it_is_new(server: Server, before: int, after: int, ok: bool) -> None:
    server.status = before
    with LoadGenerator(replace(server.target, any_path=True), rate=40) as load:
        wait(lambda: bool(load.samples))
        server.status, count = after, server.requests
        wait(lambda: len(load.samples) > count + 2)
    assert (not load.failed()) == ok


def test_half_of_requests_use_keep_alive_connections(server: Server) -> None:
    """The pool opens an extra connection only when two requests overlap."""
    with LoadGenerator(server.target, rate=40) as load:
        wait(lambda: len(load.samples) >= 60)
    assert not load.failed()
    assert len(load.samples) > 30
    assert len(load.samples) / 2 <= server.connections <= len(load.samples) * 3 / 4


def test_pool_reuses_connection(server: Server) -> None:
    pool = make_pool(server)
    assert [pool.fetch() for _ in range(5)] == [(200, b"ok")] * 5
    assert server.connections == 1
    pool.close()


@pytest.mark.parametrize("announced", [True, False])
def test_connection_closed_between_requests_is_not_a_failure(server: Server, announced: bool) -> None:
    """The server may send `Connection: close`, or close the idle connection without notice."""
    server.per_connection, server.announced = 2, announced
    pool = make_pool(server)
    for closed in (1, 2, 3):
        assert [pool.fetch(), pool.fetch()] == [(200, b"ok")] * 2
        wait(lambda closed=closed: server.closed == closed)
    assert server.connections == 3


def test_connection_closed_during_request_fails_without_retry(server: Server) -> None:
    server.drops_reused = True
    pool = make_pool(server)
    pool.fetch()
    with pytest.raises(OSError, match="closed connection"):
        pool.fetch()
    assert server.requests == 2
    assert pool.fetch() == (200, b"ok")


def test_retry_applies_only_to_reused_connection(server: Server) -> None:
    """Browsers behave the same way."""
    server.drops_reused = True
    pool = make_pool(server)
    assert [pool.fetch(retry=True) for _ in range(3)] == [(200, b"ok")] * 3
    assert (server.connections, server.requests) == (3, 5)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        closer = threading.Thread(target=lambda: listener.accept()[0].close())
        closer.start()
        with pytest.raises(OSError, match=r"closed connection|reset"):
            ConnectionPool(replace(server.target, port=listener.getsockname()[1]), make_tls_context(server.target)).fetch(
                retry=True
            )
        closer.join()


def test_refused_connection_fails_pooled_and_unpooled_requests() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        target = LoadTarget("127.0.0.1", "web.test", port=unused.getsockname()[1], tls=False)
        with LoadGenerator(target, rate=100) as load:
            wait(lambda: len(load.samples) > 3)
    assert len(load.failed()) == len(load.samples) > 3
