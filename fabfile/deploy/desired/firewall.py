"""The firewall rules of a host.

A host gets a dedicated nftables table, or ufw rules if ufw manages its firewall. With `firewall_coexist`, accept rules are
also inserted ahead of the rules of other firewalls.

The rules do not depend on the services: the router marks each packet that it permits, and every firewall accepts that mark.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache

from nexus_agents.protocol.delivery import FILE_PORT, PEER_PORT
from nexus_agents.protocol.spec import PortProtocol
from nexus_agents.protocol.standby import BARRIER_PORT, STANDBY_PORT

from ...common.scripts import load_shell_script
from ...common.templates import render_template
from ...config.model.cluster import Cluster, Host
from ...config.model.network import MESH_PORT, ROUTER_MARK
from ...config.model.ports import port_ranges_by_protocol
from ...session.facts.addresses import HostAddress
from ...session.facts.manifest import Directory, File, Manifest, Unit, compute_stamp, text_file
from ...session.facts.model import Facts, FileFact, UnmanagedChain
from ...session.facts.paths import (
    FIREWALL_COEXIST_FILE,
    FIREWALL_RULES_FILE,
    FIREWALL_SCRIPT,
    FIREWALL_UFW_FILE,
    FIREWALL_UNIT,
    FIREWALL_UNIT_FILE,
    NFTABLES_DROP_IN,
    XTABLES_DROP_INS,
    file_service_units,
    router_units,
)
from .backups import backup_ports

# Traffic that enters through these bridges comes from local containers. It reaches other hosts from the host's address.
_CONTAINER_BRIDGES = ("docker0", "br-*")
# Matches a line rendered from templates/firewall.
_CHAIN_LINE = re.compile(r"^into (\S+) (.+)$", re.MULTILINE)
PortRanges = tuple[tuple[PortProtocol, tuple[str, ...]], ...]  # (tcp, (8080, 6000-6010)), (udp, …)


@dataclass(frozen=True, slots=True)
class FirewallView:
    """Template context of the firewall files. Addresses and ports are sorted so that the output is deterministic.

    Attributes:
        cluster_addresses: The hosts' own IPv4 addresses. Empty if no rule needs them.
        mesh_port: The mesh's UDP port, or None on a single host. It is open to everyone, because the address of a peer
            behind NAT is unknown. WireGuard does not answer a packet without a peer's key.
        admin4, admin6: The networks in `admin_from`, by IP version.
        public_ports: The load balancer's ports, open to everyone.
        has_router: Whether the host runs the router, whose mark is then accepted.
        bridges: The network devices of local containers. A trailing `*` is a wildcard.
        others: The chains of other firewalls into which accept rules are inserted.
        ufw_chains: ufw has no syntax for a mark, so that rule is inserted into these chains.
        mesh_only: Whether only the mesh interface is filtered (`firewall: false`).
        metrics_from: Non-overlapping networks that may scrape the metrics.
        agent_ports: The TCP ports for backups and for the delivery of releases, open on the mesh.
    """

    cluster: str
    cluster_addresses: tuple[str, ...]
    admin4: tuple[str, ...]
    admin6: tuple[str, ...]
    ssh_ports: tuple[int, ...]
    public_ports: tuple[int, ...]
    has_router: bool
    mesh_port: int | None
    worker: bool
    bridges: tuple[str, ...]
    ufw: bool
    others: tuple[UnmanagedChain, ...] = ()
    metrics_from: tuple[str, ...] = ()
    ufw_chains: tuple[UnmanagedChain, ...] = ()
    mesh_only: bool = False
    agent_ports: tuple[int, ...] = ()
    mark: str = ROUTER_MARK

    @property
    def all_public_ports(self) -> PortRanges:
        """The ports that everyone can reach: the load balancer's and the mesh's."""
        mesh = [(PortProtocol.UDP, self.mesh_port)] if self.mesh_port else []
        return port_ranges_by_protocol([*((PortProtocol.TCP, port) for port in self.public_ports), *mesh])

    @property
    def ways(self) -> frozenset[str]:
        return frozenset(chain.backend.removesuffix("-legacy") for chain in self.others)

    @property
    def chains(self) -> tuple[UnmanagedChain, ...]:
        """All chains that get a jump to managed rules."""
        return tuple(dict.fromkeys((*self.others, *self.ufw_chains)))

    @property
    def nft(self) -> bool:
        """Whether nft may be needed to insert accept rules. It is the fallback if iptables cannot read its own table."""
        return any(not chain.backend.endswith("-legacy") for chain in self.others)


def cluster_addresses(addresses: Iterable[HostAddress]) -> tuple[str, ...]:
    """Return the hosts' own IPv4 addresses, sorted. Call it once per run: 1,000 addresses take milliseconds."""
    unique = {a for address in addresses for a in (address.bind, address.advertise)}
    parsed = ((ipaddress.ip_address(a), a) for a in unique)
    return tuple(a for _, a in sorted((int(ip), a) for ip, a in parsed if ip.version == 4 and not ip.is_unspecified))


def firewall_view(
    cluster: Cluster,
    host: Host,
    allowed_addresses: tuple[str, ...],
    ssh_ports: Iterable[int],
    ufw: bool,
    unmanaged_chains: Iterable[UnmanagedChain] = (),
    *,
    legacy_ufw: bool = False,
) -> FirewallView:
    """Return the template context for one host.

    Args:
        allowed_addresses: The result of `cluster_addresses`.
        ssh_ports: The ports on which the host's sshd listens.
        unmanaged_chains: Chains of other firewalls that block cluster traffic. IPv6-only chains matter only if the host
            can have a public port.
        legacy_ufw: Whether ufw uses iptables-legacy.
    """
    has_router = host.has_role("worker") or host.has_role("loadbalancer")
    public = cluster.has_mesh or has_router
    ufw_backends = ("iptables-legacy",) if legacy_ufw else ("iptables", "ip6tables")
    return FirewallView(
        cluster=cluster.name,
        cluster_addresses=allowed_addresses if cluster.admin_from else (),
        admin4=_collapse_networks(cluster.admin_from, 4),
        admin6=_collapse_networks(cluster.admin_from, 6),
        ssh_ports=tuple(sorted(set(ssh_ports))),
        public_ports=(80, 443) if host.has_role("loadbalancer") else (),
        has_router=has_router,
        mesh_only=not cluster.firewall,
        ufw_chains=tuple(UnmanagedChain(backend, "INPUT") for backend in ufw_backends if ufw and has_router),
        mesh_port=MESH_PORT if cluster.has_mesh else None,
        worker=host.has_role("worker"),
        bridges=_CONTAINER_BRIDGES,
        ufw=ufw,
        others=tuple(c for c in unmanaged_chains if public or not c.ipv6_only),
        metrics_from=tuple(network.removesuffix("/32") for network in _collapse_networks(cluster.metrics_from, 4)),
        agent_ports=_agent_ports(cluster, host),
    )


def _agent_ports(cluster: Cluster, host: Host) -> tuple[int, ...]:
    peers = (PEER_PORT,) if cluster.has_mesh and router_units(host) else ()
    files = (FILE_PORT,) if file_service_units(host, cluster.has_mesh) else ()
    standby = (STANDBY_PORT, BARRIER_PORT) if cluster.has_mesh and host.has_role("worker") else ()
    return (*backup_ports(cluster, host), *peers, *files, *standby)


def known_chains(facts: Mapping[str, Facts]) -> dict[str, tuple[UnmanagedChain, ...]]:
    """Return the blocking chains of other firewalls, by host.

    If nft could not list a host's rules, use the chains that iptables has listed and the chains in the deployed coexist
    file.
    """

    def chains_of(fact: Facts) -> tuple[UnmanagedChain, ...]:
        unlisted = deployed_chains(fact.files) if fact.unmanaged_chains is None else ()
        return fact.unmanaged_chains or tuple(sorted({*unlisted, *fact.iptables_chains}))

    return {name: chains_of(fact) for name, fact in facts.items()}


def deployed_chains(files: Mapping[str, FileFact]) -> tuple[UnmanagedChain, ...]:
    """Return the chains that the host's deployed coexist file names."""
    content = files[FIREWALL_COEXIST_FILE].content if FIREWALL_COEXIST_FILE in files else None
    return tuple(UnmanagedChain(*match) for match in _CHAIN_LINE.findall((content or b"").decode("utf-8", "replace")))


@lru_cache(maxsize=8)
def _collapse_networks(cidrs: tuple[str, ...], version: int) -> tuple[str, ...]:
    """Return the networks of one IP version, sorted and merged, because nft rejects overlapping intervals."""
    networks = [n for n in map(ipaddress.ip_network, cidrs) if n.version == version]
    return tuple(map(str, ipaddress.collapse_addresses(networks)))  # type: ignore[type-var]


@lru_cache(maxsize=32)  # many hosts share the same rules
def firewall_manifest(view: FirewallView) -> Manifest:
    """Return the firewall's manifest. New rules cause a reload, which replaces the old ones in one kernel transaction."""
    unit = text_file(FIREWALL_UNIT_FILE, render_template("systemd/nexus-firewall.service.j2", view))
    nftables = text_file(NFTABLES_DROP_IN, render_template("systemd/nftables-nexus.conf.j2", view))
    if view.ufw:
        rules = text_file(FIREWALL_UFW_FILE, render_template("firewall/nexus.ufw.j2", view))
    elif view.mesh_only:
        rules = text_file(FIREWALL_RULES_FILE, render_template("firewall/nexus.mesh.nft.j2", view))
    else:
        rules = text_file(FIREWALL_RULES_FILE, render_template("firewall/nexus.nft.j2", view))
    loader = text_file(FIREWALL_SCRIPT, load_shell_script("firewall"), "0755")
    extra_files = _coexist_files(view) if view.chains else ()
    reload_stamp = compute_stamp(
        (
            rules.sha256,
            loader.sha256,
            *(f.sha256 for f in extra_files if f.path == FIREWALL_COEXIST_FILE),
        )
    )
    dropins = (NFTABLES_DROP_IN, *(f.path for f in extra_files if f.path in XTABLES_DROP_INS))
    directories = ("/etc/nexus", "/usr/local/lib/nexus", *map(os.path.dirname, dropins))
    return Manifest(
        directories=tuple(Directory(path, "0755", "root", "root") for path in directories),
        files=(rules, loader, unit, nftables, *extra_files),
        units=(Unit(FIREWALL_UNIT, compute_stamp((unit.sha256,)), reload_stamp),),
    )


def _coexist_files(view: FirewallView) -> tuple[File, ...]:
    """Return the accept rules for other firewalls, and the drop-ins that reinsert them when iptables loads its rules."""
    dropin = render_template("systemd/xtables-nexus.conf.j2", None) if view.ways & {"iptables", "ip6tables"} else ""
    accepts = text_file(FIREWALL_COEXIST_FILE, render_template("firewall/nexus.others.j2", view))
    return (accepts, *(text_file(path, dropin) for path in XTABLES_DROP_INS if dropin))
