"""Tests for the health of the public DNS records, and for the wait before a load balancer stops.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socket

from fabfile.health.problems import ProblemKind
from fabfile.health.public_ports import find_closed_ports


def test_closed_public_port_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        problems = find_closed_ports([("lb1", *listening.getsockname()), ("lb2", *closed.getsockname())])
    assert [(problem.kind, problem.host) for problem in problems] == [(ProblemKind.PUBLIC_PORT_CLOSED, "lb2")]
