"""Lay out the cluster network: one subnet for each host, inside a configurable range."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from ipaddress import IPv4Address, IPv4Network

# Outside the defaults of the large clouds, Docker, Podman, k3s and Kubernetes.
DEFAULT_RANGE = "10.77.0.0/16"
LAB_RANGE = "198.19.0.0/16"  # reserved for testing (RFC 2544)
MIN_RANGE_PREFIX, MAX_RANGE_PREFIX = 8, 20
SUBNET_PREFIX = 24
# Not WireGuard's usual 51820, which a VPN on the same host is likely to use. No service can have this port.
MESH_PORT = 8302
ROUTER_MARK = "0x00100000"  # the bit of the packet mark that the router sets on the packets that it permits
MESH_DEVICE = "nexus-wg"
BRIDGE_DEVICE = "nexus0"


@dataclass(frozen=True, slots=True)
class MeshNode:
    """A host's place in the mesh. Keys are Curve25519 keys in base64.

    A removed host has no keys. Its subnet stays reserved until every other host has dropped it.

    Attributes:
        subnet: The number of its subnet in the range, starting at 1.
    """

    subnet: int
    public_key: str | None = None
    private_key: str | None = field(default=None, repr=False)


@cache
def host_capacity(network_range: str) -> int:
    """Return how many hosts fit in the range. Its first subnet and its last sixteenth are reserved."""
    subnets: int = 2 ** (SUBNET_PREFIX - IPv4Network(network_range).prefixlen)
    return subnets - subnets // 16 - 1


def host_address(network_range: str, subnet: int) -> str:
    """Return the host's own address in its subnet, such as 10.77.3.1 for subnet 3."""
    return str(IPv4Address(network_range.partition("/")[0]) + (subnet << (32 - SUBNET_PREFIX)) + 1)


def subnet_of(address: str) -> str:
    """Return the subnet of a host's address, such as 10.77.3.0/24."""
    return f"{address.rpartition('.')[0]}.0/{SUBNET_PREFIX}"
