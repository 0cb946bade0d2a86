"""Test how an instance gets its host ports: Docker's `--publish` flags and a command's bind capability."""

from __future__ import annotations

import shlex

import pytest

from nexus_agents.protocol.spec import PortMapping, PortProtocol
from nexus_agents.worker.units.service import render_unit
from tests.support.messages import make_spec


def unit(port: int | None, *ports: PortMapping, image: str | None = None, target_port: int | None = None) -> str:
    command = None if image else ("run",)
    return render_unit(make_spec(command=command, image=image, port=port, target_port=target_port, ports=ports))


def test_docker_publishes_each_port_once() -> None:
    """The service's main port may also be listed in `ports`."""
    ports = (
        PortMapping(host=8080, container=80, public=True),
        PortMapping(host=2222, container=22, public=True),
        PortMapping(host=53, container=5353, protocol=PortProtocol.UDP),
    )
    args = shlex.split(
        next(line for line in unit(8080, *ports, image="x", target_port=80).splitlines() if line.startswith("ExecStart="))
    )
    assert [args[n + 1] for n, arg in enumerate(args) if arg == "--publish"] == ["8080:80", "2222:22", "53:5353/udp"]
    assert "--publish" not in unit(None, image="x")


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
