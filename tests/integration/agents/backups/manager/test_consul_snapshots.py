"""Downloading a Consul snapshot from a follower whose connection to the leader is reset."""

from __future__ import annotations

import gzip
import io
from http.server import BaseHTTPRequestHandler

import pytest

from nexus_agents.backups.manager.consul_snapshots import download
from tests.support.consul.api_socket import api_socket

ARCHIVE = gzip.compress(b"state")
# A reset causes one of these responses, depending on how much the follower has already sent.
REFUSED = (500, b"failed to decode response: read: connection reset by peer")
TRUNCATED = (200, gzip.compress(bytes(range(256)))[:100])


def respond_in_turn(responses: list[tuple[int, bytes]]) -> type[BaseHTTPRequestHandler]:
    """Return a handler that sends the next status and body for each request, and then repeats the last."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = responses.pop(0) if len(responses) > 1 else responses[0]
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(body)

    return Handler


def test_interrupted_download_is_retried_and_leaves_only_the_complete_snapshot() -> None:
    file = io.BytesIO()
    with api_socket(respond_in_turn([REFUSED, TRUNCATED, (200, ARCHIVE)])) as address:
        download(address, "token", file)
    assert file.getvalue() == ARCHIVE


def test_download_fails_if_every_attempt_is_truncated() -> None:
    with api_socket(respond_in_turn([TRUNCATED])) as address, pytest.raises(EOFError):
        download(address, "token", io.BytesIO())
