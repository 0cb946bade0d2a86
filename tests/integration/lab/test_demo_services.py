"""The services of `inv demo`: the visit counter, its secret, and the responses that the demo prints.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from examples.visits import visits


class FakeRedis(socketserver.StreamRequestHandler):
    """Reply to AUTH and INCR as Redis does, with two errors if the password is wrong."""

    def handle(self) -> None:
        login, command = self.rfile.readline(), self.rfile.readline()
        is_valid = (login, command) == (b"AUTH s3cret\r\n", b"INCR visits\r\n")
        self.wfile.write(b"+OK\r\n:7\r\n" if is_valid else b"-WRONGPASS no\r\n-NOAUTH no\r\n")


@pytest.fixture
def web(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HTTPConnection]:
    """A connection to the visit counter, whose database has the password s3cret."""
    monkeypatch.setattr(visits, "PASSWORD", tmp_path / "password")
    monkeypatch.setenv("NEXUS_HOST", "w1")
    (tmp_path / "password").write_text("s3cret")
    any_port = ("127.0.0.1", 0)
    with socketserver.TCPServer(any_port, FakeRedis) as redis, ThreadingHTTPServer(any_port, visits.VisitHandler) as app:
        monkeypatch.setattr(visits, "REDIS", redis.server_address)
        for server in (redis, app):
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield HTTPConnection("127.0.0.1", app.server_port, timeout=30)
        for server in (redis, app):
            server.shutdown()


def get(web: HTTPConnection, path: str) -> tuple[int, str]:
    web.request("GET", path)
    response = web.getresponse()
    return response.status, response.read().decode()


def test_visit_is_counted_and_names_the_host(web: HTTPConnection) -> None:
    assert get(web, "/") == (200, "visit 7, answered by w1\n")
    assert get(web, "/favicon.ico")[0] == 404


def test_missing_database_gives_503_but_health_check_passes(web: HTTPConnection, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart would not bring the database back."""
    visits.PASSWORD.write_text("old")
    assert get(web, "/") == (503, "no database: redis returned -WRONGPASS no -NOAUTH no\n")
    monkeypatch.setattr(visits, "REDIS", ("127.0.0.1", 1))
    assert get(web, "/")[0] == 503
    assert get(web, "/health") == (200, "ok\n")
