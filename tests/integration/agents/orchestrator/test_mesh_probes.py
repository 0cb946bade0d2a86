"""The probe of a failed worker, with real sockets. tests/sim/test_consul_outage.py covers the use of its result."""

from __future__ import annotations

import socket

import pytest

from nexus_agents.orchestrator.mesh_probes import host_responds

pytestmark = pytest.mark.linux


def test_refused_connection_is_a_response() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert host_responds(*closed.getsockname())


@pytest.mark.slow
def test_timeout_is_not_a_response() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        assert host_responds(*server.getsockname())  # fills the backlog, so the kernel drops the next SYN
        assert not host_responds(*server.getsockname())
