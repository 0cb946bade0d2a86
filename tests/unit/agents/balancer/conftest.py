"""Fixtures for the balancer tests: a harness with a fake Consul and Caddy, and a real Caddy with an instance."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from nexus_agents.balancer import agent
from tests.support.caddy.binaries import caddy_binary
from tests.support.caddy.config_reader import SETTINGS
from tests.support.caddy.fake import BalancerHarness
from tests.support.caddy.server import Balancer, echo_instance, running_balancer


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BalancerHarness]:
    fake = BalancerHarness(tmp_path)
    monkeypatch.setattr(agent, "now", lambda: fake.time)
    yield fake
    fake.close()


@pytest.fixture(scope="module")
def instance() -> Iterator[tuple[str, int]]:
    """Yield the address of an instance that echoes each request."""
    with echo_instance() as address:
        yield address


@pytest.fixture(scope="module")
def black_hole() -> Iterator[str]:
    """Yield an ADDRESS:PORT to which connections time out, because its queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture(scope="module", params=["2.6.2", "2.11.2"])
def balancer(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, black_hole: str
) -> Iterator[Balancer]:
    caddy_path = caddy_binary(request.param, tmp_path_factory.mktemp("caddy"))
    settings = {**SETTINGS, "internal": True, "hold": request.param != "2.6.2", "black_hole": black_hole}
    with running_balancer(caddy_path, tmp_path_factory.mktemp("balancer") / "lb", settings) as running:
        yield running
