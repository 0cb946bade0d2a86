"""Probe the ports that hosts must reach on each other, and explain failures.

A worker runs health checks on its own host, so they do not detect another firewall or a network problem. Only a
connection from another host does.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import PortTargets

from ..common.errors import parsing_host_data
from ..common.formatting import join_truncated, sanitize_line
from ..config.model.network import MESH_DEVICE, MESH_PORT, ROUTER_MARK
from ..session.facts.firewalls import FIREWALLD_NAME, firewalld_commands
from ..session.facts.model import UnmanagedFirewall
from ..session.ssh.host_call import call
from ..session.ssh.remote import Remote
from .model import ClusterHealth, HostHealth
from .network import NetworkHealth

_GOSSIP_PORT = 8301
CONSUL_PORTS = {8300: "Consul RPC", _GOSSIP_PORT: "Consul gossip"}
_NEIGHBOUR_COUNT = 5  # non-managers that each host probes; a full mesh of 1,000 hosts would need a million probes
_PARALLEL_CONNECTIONS = 200  # per host; must match check_ports.py
_RETRY_TIMEOUT = 8.0  # seconds after which a host counts as unreachable, and not just as busy
_MAX_REASON_LENGTH = 80  # characters
_MAX_ITEMS_SHOWN = 5  # sources or ports per line
_SOURCE_SIDE_ERRORS = ("Network is unreachable", "Operation not permitted", "Permission denied")  # caused by the source


@dataclass(frozen=True, slots=True, order=True)
class Endpoint:
    """A port that other hosts must be able to reach. `description` names its purpose, such as `service web`."""

    host: str
    address: str
    port: int
    description: str


def endpoints_to_probe(
    health: ClusterHealth, addresses: Mapping[str, str], instances: Iterable[Endpoint]
) -> dict[str, tuple[Endpoint, ...]]:
    """Return the endpoints that each reachable host should probe, by host name.

    Every host probes the managers' ports and the gossip port of the next few hosts in a ring. Load balancers also probe
    the instances. Consul agents that are not running are skipped, because another check reports them.

    Args:
        health: The cluster's health.
        addresses: The cluster address of each host, by name.
        instances: The endpoints of the passing instances.
    """
    agents = [h for h in health.hosts if h.host.name in addresses and h.units.get("consul.service") == "active"]
    managers = [
        Endpoint(h.host.name, addresses[h.host.name], port_number, description)
        for h in agents
        if h.host.has_role("manager")
        for port_number, description in CONSUL_PORTS.items()
    ]
    others = [h.host.name for h in agents if not h.host.has_role("manager")]
    ring = [Endpoint(name, addresses[name], _GOSSIP_PORT, CONSUL_PORTS[_GOSSIP_PORT]) for name in others]
    services = tuple(sorted(set(instances)))
    probes = {}
    for h in (h for h in health.hosts if h.reachable):
        name = h.host.name
        endpoints = (
            *(p for p in managers if p.host != name),
            *_neighbours(ring, name),
            *(services if h.host.has_role("loadbalancer") else ()),
        )
        if endpoints:
            probes[name] = endpoints
    return probes


def _neighbours(ring: Sequence[Endpoint], name: str) -> Sequence[Endpoint]:
    """Return the endpoints that follow `name` in the ring. Managers are not in the ring and start at its beginning."""
    position = next((n for n, endpoint in enumerate(ring, 1) if endpoint.host == name), 0)
    return [endpoint for endpoint in (*ring[position:], *ring[:position]) if endpoint.host != name][:_NEIGHBOUR_COUNT]


def passing_endpoints(network: NetworkHealth, services: Iterable[str]) -> list[Endpoint]:
    """Return the main port of each passing instance of the services, at the instance's address."""
    return [
        Endpoint(e.host, e.address, e.target_port(e.port), f"service {name}")
        for name in services
        for e in network.passing.get(name, ())
        if e.port
    ]


def probe_endpoints(remote: Remote, endpoints: Sequence[Endpoint]) -> tuple[str, ...]:
    """Return the connection error for each endpoint, or "" if it is reachable. Raises HostError if the probe fails."""
    request = PortTargets([(endpoint.address, endpoint.port) for endpoint in endpoints], _RETRY_TIMEOUT)
    errors = call(remote, calls.CHECK_PORTS, request, timeout=30 + 11 * len(endpoints) / _PARALLEL_CONNECTIONS)
    with parsing_host_data(remote.host.name, calls.CHECK_PORTS.subject):
        if len(errors) != len(endpoints):
            raise ValueError(f"expected {len(endpoints)} results")
    return tuple(sanitize_line(error)[:_MAX_REASON_LENGTH] for error in errors)


@dataclass(slots=True)
class _FailureGroup:
    ports: set[Endpoint] = field(default_factory=set)
    sources: set[str] = field(default_factory=set)


def describe_unreachable(
    health: ClusterHealth,
    probes: Mapping[str, Sequence[Endpoint]],
    results: Mapping[str, Sequence[str]],
) -> list[str]:
    """Return one line per target host and error, with the sources, the ports, the likely cause and a hint.

    `probes` and `results` are keyed by source host, and their values are in the same order.
    """
    groups: dict[tuple[str, str], _FailureGroup] = {}
    for source, errors in results.items():
        for endpoint, error in zip(probes[source], errors, strict=True):
            if error:
                group = groups.setdefault((endpoint.host, error), _FailureGroup())
                group.ports.add(endpoint)
                group.sources.add(source)
    hosts = {h.host.name: h for h in health.hosts}
    return [_describe_failure(hosts, name, reason, group) for (name, reason), group in sorted(groups.items())]


def _describe_failure(hosts: Mapping[str, HostHealth], name: str, reason: str, group: _FailureGroup) -> str:
    endpoints, sources = sorted(group.ports), sorted(group.sources)
    port_list = join_truncated(dict.fromkeys(f"{p.port} ({p.description})" for p in endpoints), _MAX_ITEMS_SHOWN)
    if reason in _SOURCE_SIDE_ERRORS:
        cause = f"check the routes and outbound firewall rules of {sources[0]}"
    else:
        cause = _likely_cause(hosts.get(name), endpoints[0], reason)
    source_names = join_truncated(sources, _MAX_ITEMS_SHOWN)
    return f"{name} is unreachable from {source_names} on {port_list}: {reason[:1].lower() + reason[1:]}; {cause}"


def _likely_cause(host: HostHealth | None, endpoint: Endpoint, reason: str) -> str:
    """Describe the likely cause and how to fix it."""
    firewalls = host.firewalls if host else ()
    for firewall in firewalls:
        if firewall.default_deny and not firewall.has_managed_rules:
            return f"{firewall.name} blocks incoming traffic by default: {_firewall_hint(firewall, endpoint)}"
    if firewalls:
        names = ", ".join(f.name for f in firewalls)
        return f"a rule of {names} may be blocking it: nft list ruleset"
    if reason == "Connection refused":
        return f"nothing is listening on {endpoint.address}:{endpoint.port}, or a firewall rejects it"
    return (
        f"no other firewall detected: run inv deploy, then check the network between them (UDP port {MESH_PORT}): inv doctor"
    )


def _firewall_hint(firewall: UnmanagedFirewall, endpoint: Endpoint) -> str:
    """Return example commands that admit the mesh. docs/guides/firewall.md has the full instructions."""
    name = firewall.name
    if name.startswith("iptables"):
        command = f"{name} -I INPUT -p udp --dport {MESH_PORT} -j ACCEPT; {name} -I INPUT -i {MESH_DEVICE} -j ACCEPT"
        command += f"; and in INPUT and FORWARD: -m mark --mark {ROUTER_MARK}/{ROUTER_MARK} -j ACCEPT"
    elif name == FIREWALLD_NAME:
        command = f"{firewalld_commands()}; firewall-cmd --reload"
    elif name == "ufw":
        return f"inv deploy --hosts {endpoint.host}"
    else:
        table = name.removeprefix("nftables ")
        command = (
            f"nft list {table}, then allow UDP port {MESH_PORT}, the interface {MESH_DEVICE} and the mark {ROUTER_MARK}"
        )
    alternative = "" if name == FIREWALLD_NAME else ", or set firewall_coexist: true in hosts.yml"
    return f"{command} (see docs/guides/firewall.md){alternative}"
