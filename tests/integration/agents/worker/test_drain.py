"""Test which connections delay a stop, with real sockets and the real `ss`."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from nexus_agents.common.probes import Target, probe
from nexus_agents.protocol.spec import NetworkMode
from nexus_agents.worker import drain
from nexus_agents.worker.connections import SS_COMMAND, Activity, Connection, parse_activity
from nexus_agents.worker.lifecycle import InstanceHistory, Unit
from tests.support.messages import make_spec

BALANCER, SERVICE = "127.0.0.1", "127.0.0.9"
DELAYED_ACK = 0.25  # seconds after which the kernel has acknowledged all data


class Server:
    """A listener on the host network, whose connections the test drives from both ends."""

    def __init__(self, stack: ExitStack, directory: Path, family: socket.AddressFamily) -> None:
        self._stack, self._drains = stack, drain.Drains(directory / "drains.json", "127.0.1.1")
        self._listener = stack.enter_context(socket.socket(family))
        self._listener.bind(("127.0.0.1" if family == socket.AF_INET else "::ffff:127.0.0.1", 0))
        self._listener.listen()
        self.port = self._listener.getsockname()[1]

    def connect(self, source: str) -> socket.socket:
        return self._stack.enter_context(socket.create_connection(("127.0.0.1", self.port), source_address=(source, 0)))

    def accept(self) -> socket.socket:
        return self._stack.enter_context(self._listener.accept()[0])

    def open_requests(self, *, routed: bool = True) -> int | None:
        spec = make_spec("web", port=self.port, network=NetworkMode.HOST, routed=routed)
        unit = Unit(spec.revision, "active")
        self._drains.update({"web": spec}, {"web": unit}, {"web": InstanceHistory()})
        return self._drains.open_requests("web", unit, 0)


@pytest.fixture(params=[socket.AF_INET, socket.AF_INET6], ids=["ipv4", "dual-stack"])
def server(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(drain, "read_activity", lambda *_: parse_activity(subprocess.check_output(SS_COMMAND, text=True)))
    with ExitStack() as stack:
        yield Server(stack, tmp_path, request.param)


def transfer(sender: socket.socket, receiver: socket.socket) -> None:
    sender.sendall(b"x")
    receiver.recv(1)


@pytest.mark.linux
def test_silent_stream_of_a_balancer_counts_until_it_closes(server: Server) -> None:
    client, _ = server.connect(BALANCER), server.accept()
    assert (server.open_requests(), server.open_requests(routed=False)) == (1, 0)
    client.close()
    assert server.open_requests() == 0


@pytest.mark.linux
def test_unaccepted_connection_counts(server: Server) -> None:
    server.connect(SERVICE)
    assert server.open_requests() == 1


@pytest.mark.linux
@pytest.mark.parametrize("messages", [1, 2, 3, 4])
def test_pooled_connection_counts_only_until_the_response(server: Server, messages: int) -> None:
    """The messages usually fall into one tick of the kernel's clock, like a slow query directly after BEGIN."""
    ends = [server.connect(SERVICE), server.accept()]
    for _ in range(messages):
        transfer(*ends)
        ends.reverse()
    time.sleep(DELAYED_ACK)
    assert server.open_requests() == messages % 2


@pytest.mark.linux
def test_response_counts_until_it_is_delivered(server: Server) -> None:
    server.connect(SERVICE)
    with server.accept() as connection:
        connection.send(bytes(1 << 24), socket.MSG_DONTWAIT)
    assert server.open_requests() == 1


def test_own_probe_does_not_count(server: Server) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(probe, Target(address="127.0.0.1", port=server.port, timeout=30, path="/"))
        with server.accept() as connection:
            connection.recv(1)
            assert server.open_requests() == 0


@pytest.mark.parametrize(
    ("sent_ago", "received_ago", "start_first", "stop_first"),
    [
        pytest.param(9, 8, True, True, id="request from before the drain"),
        pytest.param(9, 0, True, True, id="upload"),
        pytest.param(0.2, 0.1, True, False, id="next request of a busy pool"),
        pytest.param(0.1, 8, True, False, id="stream or subscription"),
        pytest.param(7, 8, False, False, id="idle"),
        pytest.param(300, 299, False, False, id="message without a response"),
    ],
)
def test_pools_do_not_extend_a_stop_first_gap(
    sent_ago: float, received_ago: float, start_first: bool, stop_first: bool
) -> None:
    connection = Connection(port=5432, peer=SERVICE, peer_port=40000)
    activity = Activity(sent_ago=sent_ago, received_ago=received_ago)
    assert drain.awaits_response(connection, activity, drain.DrainSettings(), elapsed=5) is start_first
    assert drain.awaits_response(connection, activity, drain.DrainSettings(stop_first=True), elapsed=5) is stop_first
