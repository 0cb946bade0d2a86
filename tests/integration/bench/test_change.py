"""Tests for bench.change.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest

from fabfile.chaos.runner.load import LoadTarget
from fabfile.common.errors import NexusError
from tests.bench.change import benchmark
from tests.bench.change.uplink import Uplink
from tests.support import versioned_server
from tests.support.local_servers import free_ports
from tests.support.mixed_load import MixedLoad
from tests.support.polling import wait_for


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[LoadTarget]:
    monkeypatch.setenv("VERSION", "one")
    with versioned_server.Server(("127.0.0.1", 0), versioned_server.Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield LoadTarget("127.0.0.1", "site.test", port=running.server_port, tls=False)
        running.shutdown()


def test_load_sends_every_kind_of_request_and_waits_for_slow_ones(server: LoadTarget) -> None:
    with MixedLoad(server, rate=200) as load:
        benchmark.wait_until_serving(load, "one")
        with pytest.raises(NexusError, match="two was never served"):
            benchmark.wait_until_serving(load, "two", timeout=0)
        slow = load.post("/slow/0.1")
    assert slow.done()
    assert len({(response.method, response.kept) for response in load.responses}) == 4
    assert load.failed() == []


def test_load_counts_refused_connections() -> None:
    with MixedLoad(LoadTarget("127.0.0.1", "site.test", port=free_ports(1)[0], tls=False), rate=200) as load:
        wait_for(lambda: len(load.responses) > 12)
    assert load.failed() == load.responses
    assert not load.serves("")


@pytest.mark.linux
def test_uplink_relays_both_directions_and_counts_the_upload() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, Uplink() as uplink:
        port = uplink.relay(*listener.getsockname())
        with socket.create_connection(("127.0.0.1", port), 30) as client, listener.accept()[0] as server:
            for sender, receiver, data in ((client, server, bytes(50_000)), (server, client, b"done")):
                sender.sendall(data)
                sender.shutdown(socket.SHUT_WR)
                with receiver.makefile("rb") as reader:
                    assert reader.read() == data
        assert uplink.uploaded == 50_000
