"""Tests for bench.clouds.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socket

import pytest

from tests.bench.clouds.client import connect_to_any


@pytest.mark.linux
def test_client_falls_back_to_the_next_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        connect_to_any(["127.0.0.2", "127.0.0.1"], port).close()
        with pytest.raises(ConnectionError):
            connect_to_any(["127.0.0.2"], port)
