"""Preconditions of the cluster network. The checks are pure functions that raise before anything is changed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Network, ip_address

from nexus_agents.protocol.dns import DnsProvider, DnsSettings

from ...common.errors import InputError, RefusedError
from ...common.formatting import join_truncated
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...config.model.network import BRIDGE_DEVICE, MeshNode
from ..facts.addresses import HostAddress
from ..facts.identity import HostIdentity, consul_address
from ..facts.manifest import Manifest
from ..facts.model import Facts
from ..facts.paths import MESH_PEERS_FILE, file_service_units, router_units
from .peers import deployed_peers, parse_peers

_MAX_NAMES_SHOWN = 5
# Packages by the probe's name for what they provide.
_HOST_PACKAGES = {"ip": "iproute2", "nft": "nftables"}
_MESH_PACKAGES = {"wg": "wireguard-tools", "wireguard": "wireguard-go"}
_ROUTER_PACKAGES = {"dnsmasq": "dnsmasq-base", "conntrack": "conntrack"}
_FILE_SERVICE_PACKAGES = {"cryptography": "python3-cryptography"}
_DNS_PACKAGES = {
    DnsProvider.RFC2136: {"dnspython": "python3-dnspython"},
    DnsProvider.CLOUDFLARE: {"ca-certificates": "ca-certificates"},
}


def missing_packages(host: Host, facts: Facts, mesh: bool, dns: DnsSettings | None = None) -> tuple[str, ...]:
    """Return the packages that a host lacks. Without `mesh`, it is the only host and needs no WireGuard."""
    needed = _HOST_PACKAGES | (_MESH_PACKAGES if mesh else {}) | (_ROUTER_PACKAGES if router_units(host) else {})
    if file_service_units(host, mesh):
        needed |= _FILE_SERVICE_PACKAGES
    if dns and host.has_role("manager"):
        needed |= _DNS_PACKAGES.get(dns.provider, {})
    return tuple(package for need, package in needed.items() if need in facts.lacks)


def check_kernels(hosts: Iterable[Host], facts: Mapping[str, Facts]) -> None:
    """Raise RefusedError if the router of a host could not load its rules."""
    if names := [host.name for host in hosts if router_units(host) and "nft-bridge" in facts[host.name].lacks]:
        raise RefusedError(
            Refusal.KERNEL_UNSUPPORTED,
            f"{', '.join(names)}: the kernel lacks the bridge family of nftables (CONFIG_NF_TABLES_BRIDGE), "
            "which workers and load balancers need to isolate services",
            "boot the standard kernel of Debian or Ubuntu, or use another host; nothing was changed",
        )


def check_range_unchanged(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> None:
    """Raise RefusedError if the managers were deployed with another range. Every address would have to change."""
    for host in cluster.hosts_with_role("manager"):
        deployed = identities[host.name].network if host.name in identities else ""
        if deployed not in ("", cluster.network):
            raise RefusedError(
                Refusal.NETWORK_RANGE_CHANGED,
                f"the cluster network is {deployed}, not {cluster.network}: the range of a deployed cluster cannot change",
                f"set `network_range: {deployed}` in {cluster.source.name}; nothing was changed",
            )


def check_range_unused(cluster: Cluster, joining: Mapping[str, Facts], addresses: Mapping[str, HostAddress]) -> None:
    """Raise InputError if the range overlaps a route of a host in `joining`, or contains one of `addresses`."""
    if problems := list(_overlaps(IPv4Network(cluster.network), joining, addresses)):
        raise InputError(
            problems,
            f"if the cluster is not on the mesh yet, set network_range in {cluster.source.name} to an unused private range; "
            "otherwise renumber the host's network; nothing was changed",
        )


def _overlaps(network: IPv4Network, joining: Mapping[str, Facts], addresses: Mapping[str, HostAddress]) -> Iterator[str]:
    for name in {**addresses, **joining}:
        address = addresses.get(name)
        routes = joining[name].routes if name in joining else ()
        if route := next((route for route in routes if route.network.overlaps(network)), None):
            yield f"{name}: the cluster network {network} overlaps its route to {route.network} on {route.device}"
        elif address and (used := next((a for a in (address.bind, address.advertise) if ip_address(a) in network), None)):
            yield f"{name}: the cluster network {network} contains its address {used}"


def check_managers_keep_subnets(cluster: Cluster, facts: Mapping[str, Facts], addresses: Mapping[str, HostAddress]) -> None:
    """Raise RefusedError if the vault assigns a manager another address than its Consul uses in the cluster network."""
    for name in (host.name for host in cluster.hosts_with_role("manager") if host.name in facts):
        deployed, desired = consul_address(facts[name]) or "", addresses[name].mesh
        if deployed != desired and (BRIDGE_DEVICE, deployed) in facts[name].addresses:
            raise RefusedError(
                Refusal.MESH_SUBNET_CHANGED,
                f"{name} has the mesh address {deployed}, but the secrets on this machine assign it {desired}",
                f"make all managers reachable; if {name} was removed earlier: inv destroy --hosts {name}",
            )


def check_peers_known(unselected: Mapping[str, Facts], selected: Mapping[str, MeshNode]) -> None:
    """Raise RefusedError if a deployed host that is not selected lacks the current key of a selected one."""
    checked = set()  # most hosts have the same list
    for name, facts in unselected.items():
        file = facts.files.get(MESH_PEERS_FILE)
        checksum = file.sha256 if file else None
        if checksum in checked or (peers := deployed_peers(facts)) is None:
            continue
        checked.add(checksum)
        if missing := [n for n, node in selected.items() if n not in peers or peers[n].public_key != node.public_key]:
            raise RefusedError(
                Refusal.MESH_PEER_UNKNOWN,
                f"{name} does not have {join_truncated(missing, _MAX_NAMES_SHOWN)} as a mesh peer yet",
                "deploy all hosts: inv deploy --hosts all",
            )


def check_rollback_peers(host: str, previous: Manifest, facts: Facts) -> None:
    """Raise RefusedError if a rollback would disconnect a host that was added, or admit one that was removed."""
    file = next((file for file in previous.files if file.path == MESH_PEERS_FILE), None)
    before, now = parse_peers(file.content if file else None), deployed_peers(facts)
    if now is None:  # the lists are too large to compare line by line
        differing: Collection[str] = () if file and file.sha256 == facts.files[MESH_PEERS_FILE].sha256 else ("some hosts",)
    else:
        pairs = {(n, p.identity) for n, p in before.items()} ^ {(n, p.identity) for n, p in now.items()}
        differing = sorted({name for name, _ in pairs})
    if differing:
        raise RefusedError(
            Refusal.ROLLBACK_CHANGES_PEERS,
            f"{host}: the previous generation has different mesh peers ({join_truncated(differing, _MAX_NAMES_SHOWN)})",
            "change hosts.yml and deploy instead",
        )
