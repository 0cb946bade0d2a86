"""Test a command's capability to bind privileged host ports."""

from __future__ import annotations

import pytest

from nexus_agents.protocol.spec import PortMapping, PortProtocol
from nexus_agents.worker.units.service import render_unit
from tests.support.messages import make_spec


def unit(port: int | None, *ports: PortMapping) -> str:
    return render_unit(make_spec(port=port, ports=ports))


@pytest.mark.parametrize(
    ("port", "ports", "low"),
    [
        (None, (PortMapping(host=25, container=25, public=True),), True),
        (8080, (PortMapping(host=53, container=53, protocol=PortProtocol.UDP),), True),
        (8080, (PortMapping(host=2222, container=2222),), False),
        (None, (), False),
    ],
)
def test_any_privileged_port_grants_bind_capability(port: int | None, ports: tuple[PortMapping, ...], low: bool) -> None:
    """A mail server can listen on port 25 without being root."""
    assert ("AmbientCapabilities=CAP_NET_BIND_SERVICE" in unit(port, *ports)) == low
