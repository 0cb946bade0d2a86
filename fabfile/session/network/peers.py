"""Choose the endpoints of each mesh peer, and read and write the peer list that hosts store.

No host can tell in advance which address of a peer is reachable: two clouds can use the same private subnet. A peer
therefore has several endpoints, and the host tries them in order until a handshake succeeds (see network.sh).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, ip_address

from ...config.model.network import MESH_PORT, MeshNode, subnet_of
from ..facts.addresses import UNSPECIFIED, HostAddress
from ..facts.model import Facts
from ..facts.paths import MESH_PEERS_FILE

_HEADER = """\
# Managed by Nexus Ops. The next deploy overwrites manual changes.
# NAME PUBLIC_KEY SUBNET ENDPOINT... Each host ignores its own line.
"""


@dataclass(frozen=True, slots=True)
class Peer:
    """One line of a peer list. `endpoints` are `ADDRESS:PORT`, in order of preference."""

    name: str
    public_key: str
    subnet: str
    endpoints: tuple[str, ...] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        """The endpoints without their port."""
        return tuple(endpoint.rpartition(":")[0].strip("[]") for endpoint in self.endpoints)

    @property
    def identity(self) -> tuple[str, str]:
        """The values that both ends of a link must agree on."""
        return self.public_key, self.subnet


@dataclass(frozen=True, slots=True)
class Vantage:
    """The properties of a host that decide how it reaches its peers. Hosts that have the same ones share a peer list.

    Attributes:
        private_networks: The private networks to which it has a route other than the default route.
        ipv6: Whether it has a global IPv6 address.
    """

    private_networks: tuple[IPv4Network, ...] = ()
    ipv6: bool = False


def vantage_of(facts: Facts) -> Vantage:
    """Return the vantage of a probed host."""
    networks = {route.network for route in facts.routes if route.is_external and route.network.is_private}
    return Vantage(tuple(sorted(networks)), bool(facts.ipv6_addresses))


def choose_endpoints(peer: HostAddress, vantage: Vantage) -> tuple[str, ...]:
    """Return a peer's endpoints: its addresses in a shared private network, its advertised address, then the others."""
    addresses = [ip_address(text) for text in (peer.bind, *peer.others)]
    shared = [a for a in addresses if any(a in network for network in vantage.private_networks)]
    public = [a for a in addresses if (vantage.ipv6 if a.version == 6 else a.is_global)]
    ordered = dict.fromkeys((*shared, ip_address(peer.advertise), *public, addresses[0]))
    return tuple(f"[{a}]:{MESH_PORT}" if a.version == 6 else f"{a}:{MESH_PORT}" for a in ordered if str(a) != UNSPECIFIED)


def list_peers(addresses: Mapping[str, HostAddress], nodes: Mapping[str, MeshNode], vantage: Vantage) -> tuple[Peer, ...]:
    """Return every host in `addresses` as a peer, sorted by name."""
    return tuple(
        Peer(name, nodes[name].public_key or "", subnet_of(address.mesh), choose_endpoints(address, vantage))
        for name, address in sorted(addresses.items())
    )


def render_peers(peers: Iterable[Peer]) -> str:
    """Return the content of the peer list."""
    return _HEADER + "".join(" ".join((p.name, p.public_key, p.subnet, *p.endpoints)) + "\n" for p in peers)


def parse_peers(content: bytes | None) -> dict[str, Peer]:
    """Parse a peer list into peers by name. Malformed lines are skipped."""
    rows = (line.split() for line in (content or b"").decode("utf-8", "replace").splitlines() if not line.startswith("#"))
    return {row[0]: Peer(row[0], row[1], row[2], tuple(row[3:])) for row in rows if len(row) >= 3}


def deployed_peers(facts: Facts) -> dict[str, Peer] | None:
    """Return the peers that a host has on disk, or None if the list is too large for the probe to return."""
    file = facts.files.get(MESH_PEERS_FILE)
    return None if file and file.content is None else parse_peers(file.content if file else None)
