"""Connect to the load balancers' public addresses from the operator's machine.

The records agent probes through the mesh, so it cannot see a wrong `public` address or a provider's firewall.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

from nexus_agents.protocol.dns import BalancerState

from .dns import balancer_addresses
from .problems import Problem, ProblemKind
from .services import ServicesHealth

_TIMEOUT = 4.0  # seconds; TCP resends a lost SYN after 1 and 3
_NO_LOCAL_ROUTE = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)  # typically, this machine has no IPv6

Target = tuple[str, str, int]  # host, address and port


def public_targets(health: ServicesHealth) -> Iterator[Target]:
    """Yield the ports of the healthy load balancers. Private addresses may be out of the operator's reach."""
    if status := health.dns:
        ports = (80, 443) if status.domains.keys() - {"*"} else (80,)
        for host, addresses in balancer_addresses(health).items():
            if status.balancers.get(host) is BalancerState.HEALTHY:
                yield from ((host, ip, port) for ip in addresses if _is_global(ip) for port in ports)


def _is_global(address: str) -> bool:
    try:
        return ip_address(address).is_global
    except ValueError:
        return False


def find_closed_ports(targets: Iterable[Target]) -> tuple[Problem, ...]:
    """Connect to the targets in parallel, and return a problem for each that fails."""
    with ThreadPoolExecutor(16) as pool:
        return tuple(filter(None, pool.map(_connect, targets)))


def _connect(target: Target) -> Problem | None:
    host, address, port = target
    try:
        socket.create_connection((address, port), _TIMEOUT).close()
    except OSError as error:
        if error.errno not in _NO_LOCAL_ROUTE:
            return Problem(ProblemKind.PUBLIC_PORT_CLOSED, {"address": address, "port": str(port)}, host)
    return None
