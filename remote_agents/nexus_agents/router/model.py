"""Decide where a host sends each service's traffic, and what each of its instances may reach.

`plan_routing` validates every value that later appears in nftables rules or in the DNS server's hosts file.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network

from ..common.network_state import NetworkState
from ..protocol.applications import DEFAULT_APP, qualified_name, short_name
from ..protocol.delivery import FILE_PORT, PEER_PORT
from ..protocol.network import (
    APP_DNS_PORTS,
    DNS_PORT,
    INTERNAL_DNS_PORT,
    ONE_OFF_OCTETS,
    ClusterHost,
    Endpoint,
    EndpointState,
    ServiceEntry,
    resolver_address,
    serving_endpoints,
)
from ..protocol.spec import PortMapping, PortProtocol
from ..protocol.standby import BARRIER_PORT, STANDBY_PORT

# Consul's RPC and gossip, the mesh, metrics, and dnsmasq. Consul's HTTP API is a Unix socket, and its DNS is on loopback.
# 870 to 872 are the ports of protocol/backups.py.
CLUSTER_PORTS = (
    870,
    871,
    872,
    PEER_PORT,
    FILE_PORT,
    STANDBY_PORT,
    BARRIER_PORT,
    8300,
    8301,
    8302,
    8303,
    DNS_PORT,
    INTERNAL_DNS_PORT,
)
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
_APP = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")  # a DNS label, and a directory's name
_FIRST_APP_RESOLVER = 56  # the last octet of its address


@dataclass(frozen=True, slots=True)
class Resolver:
    """A local DNS server: its port on the mesh address, and the virtual address whose port 53 leads there, if it has one."""

    port: int
    address: str | None


@dataclass(frozen=True, kw_only=True)
class RouterSettings:
    """A host's place in the cluster network."""

    host: str
    address: str  # in the mesh
    range: str  # CIDR
    balancer: bool  # whether the host is a load balancer
    state: str  # the agent's state directory

    @cached_property
    def network(self) -> IPv4Network:
        return IPv4Network(self.range)

    @cached_property
    def subnet(self) -> IPv4Network:
        return IPv4Network(f"{self.address}/24", strict=False)

    @cached_property
    def service_range(self) -> IPv4Network:
        return list(self.network.subnets(4))[-1]

    @property
    def resolver(self) -> str:
        """The virtual address of the local DNS server."""
        return resolver_address(self.range)

    @property
    def internal_resolver(self) -> str:
        """The virtual address of the DNS server that refuses names outside the cluster."""
        return str(self.network[54])

    def app_resolvers(self, number: int) -> tuple[Resolver, Resolver]:
        """Return the recursive and the internal DNS server of a named application. Only the first 100 have addresses."""
        octet, port = _FIRST_APP_RESOLVER + 2 * number, APP_DNS_PORTS[2 * number]
        recursive, internal = (str(self.network[octet + n]) if octet < 256 else None for n in (0, 1))
        return Resolver(port, recursive), Resolver(port + 1, internal)


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """A local instance or one-off run. `owner` is its service's name, or the run's lease."""

    owner: str
    app: str
    networks: tuple[str, ...]
    internal: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRoute:
    """A service, as seen from this host."""

    address: str
    app: str
    aliases: tuple[str, ...]
    networks: tuple[str, ...]
    endpoints: tuple[Endpoint, ...]  # all in the table
    targets: tuple[Endpoint, ...]  # those that get new connections
    connected: tuple[Endpoint, ...]  # those whose TCP connections continue
    publish: tuple[PortMapping, ...]

    def destinations(self, port: int, protocol: PortProtocol) -> list[tuple[str, int]]:
        """Return the (address, port) to which a port of the service leads.

        During an update, the versions can differ in their ports. A port leads to the targets that declare it. If there are
        none, the main port of a version that is starting or draining leads to the main port of the targets.
        """
        declaring = [t for t in self.targets if any((p.host, p.protocol) == (port, protocol) for p in t.ports)]
        if not declaring and protocol is PortProtocol.TCP and any(endpoint.port == port for endpoint in self.endpoints):
            return [(target.address, target.target_port(target.port or port)) for target in self.targets]
        return [(target.address, target.target_port(port, protocol)) for target in declaring or self.targets]


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedPort:
    """A port that is open on this host. Without `targets`, a service on the host network listens on it directly."""

    service: str
    port: PortMapping
    targets: tuple[str, ...]  # addresses
    other_ports: Mapping[str, int] = field(default_factory=dict)  # of the targets whose version has another container port


@dataclass(frozen=True, slots=True, kw_only=True)
class Routing:
    """Everything that determines a host's rules and names. The default permits nothing."""

    hosts: Mapping[str, ClusterHost] = field(default_factory=dict)
    services: Mapping[str, ServiceRoute] = field(default_factory=dict)
    sources: Mapping[str, Source] = field(default_factory=dict)  # by address
    published: tuple[PublishedPort, ...] = ()
    invalid: tuple[str, ...] = ()  # names of the hosts and services that were left out

    @property
    def named_apps(self) -> set[str]:
        """The applications, except the default one, that need DNS on this host.

        A one-off run on the host network has no lease, so an application with such a service needs it on every host.
        """
        on_host = (s for s in self.services.values() if not s.networks or any(e.host_network for e in s.endpoints))
        return ({source.app for source in self.sources.values()} | {service.app for service in on_host}) - {DEFAULT_APP}


@dataclass(frozen=True, slots=True, kw_only=True)
class Flows:
    """A filter for connection tracking entries. None matches any value."""

    protocol: PortProtocol | None = None
    source: str | None = None
    destination: str | None = None  # before DNAT
    port: int | None = None  # before DNAT
    target: str | None = None  # the destination after DNAT


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A TCP connection as its client sees it. Both ends are ADDRESS:PORT."""

    client: str
    server: str


def plan_routing(settings: RouterSettings, state: NetworkState | None, leases: Mapping[str, str]) -> Routing:
    """Return the host's routing. An invalid host, service or lease is left out, so that it cannot block the others.

    Args:
        leases: The one-off runs' lines `NAME internal|external APP NETWORK...`, by address.
    """
    if state is None:
        return Routing()
    table = state.table
    hosts = {name: host for name, host in table.hosts.items() if _is_valid_host(host, settings)}
    entries = {name: entry for name, entry in sorted(table.services.items()) if _is_valid_service(name, entry, settings)}
    sources = dict(_leased_sources(settings, leases))
    services, published = {}, list[PublishedPort]()
    reserved = protected_ports(hosts.get(settings.host))
    for name, entry in entries.items():
        states = state.endpoints(name)
        targets = _select(states)
        if entry.is_member and not targets:  # members must find each other even if Consul has no current results
            targets = tuple(e for e in entry.endpoints if not e.draining and e.host not in table.offline_hosts)
        local = tuple(target for target in targets if entry.prefer_local and target.host == settings.host)
        services[name] = ServiceRoute(
            address=entry.address,
            app=entry.app,
            aliases=entry.aliases,
            networks=entry.networks,
            endpoints=entry.endpoints,
            targets=local or targets,
            # A client of a dead host gets a reset instead of a long timeout, provided that it can reconnect elsewhere.
            connected=tuple(e for e in entry.endpoints if e.host in state.live_hosts or e in targets or not targets),
            publish=entry.publish,
        )
        published += (p for p in _published(settings, name, entry, states) if p.port.host not in reserved)
        source = Source(owner=name, app=entry.app, networks=entry.networks, internal=entry.internal)
        sources |= {e.address: source for e in entry.endpoints if e.host == settings.host and not e.host_network}
    invalid = sorted((table.hosts.keys() - hosts.keys()) | (table.services.keys() - entries.keys()))
    return Routing(hosts=hosts, services=services, sources=sources, published=tuple(published), invalid=tuple(invalid))


def protected_ports(host: ClusterHost | None) -> tuple[int, ...]:
    """Return the ports of a host that instances cannot reach, and that `publish` cannot take over."""
    return (*(host.ssh_ports if host else (22,)), *CLUSTER_PORTS)


def stale_flows(old: Routing, new: Routing) -> set[Flows]:
    """Return the tracked connections to delete after a change. The kernel would otherwise keep their old destination."""
    stale = {flows for _, flows in _valid_flows(old) - _valid_flows(new)}
    # A UDP client that was already sending has an entry without DNAT, or one that predates a narrower `allow_from`.
    opened = {p.port for p in new.published} - {p.port for p in old.published}
    return stale | {Flows(protocol=p.protocol, port=p.host) for p in opened if p.protocol is PortProtocol.UDP}


def dead_destinations(old: Routing, new: Routing, live_hosts: Collection[str]) -> set[str]:
    """Return the ADDRESS or ADDRESS:PORT of the endpoints on dead hosts that a change has given up on.

    Caddy would wait for their responses until the route's timeout. After a reset, it sends the GETs to another instance.
    Other clients could wait forever.
    """

    def destinations(routing: Routing) -> set[str]:
        dead = [e for service in routing.services.values() for e in service.connected if e.host not in live_hosts]
        on_host = {f"{e.address}:{port.container}" for e in dead if e.host_network for port in e.ports}
        return on_host | {e.address for e in dead if not e.host_network}

    return destinations(old) - destinations(new)


def _valid_flows(routing: Routing) -> set[tuple[str, Flows]]:
    """Return (owner, filter) for the connections that may continue. UDP has no end, so it follows the current targets."""
    valid = {(source.owner, Flows(source=address)) for address, source in routing.sources.items()}
    for name, service in routing.services.items():
        valid |= {(name, Flows(target=e.address)) for e in service.endpoints if not e.host_network}
        for protocol, endpoints in ((None, service.connected), (PortProtocol.UDP, service.targets)):
            valid |= {(name, Flows(protocol=protocol, destination=service.address, target=e.address)) for e in endpoints}
    for p in routing.published:
        if p.port.protocol is PortProtocol.UDP:
            valid |= {(p.service, Flows(protocol=p.port.protocol, port=p.port.host, target=target)) for target in p.targets}
    return valid


def _select(states: list[tuple[Endpoint, EndpointState]]) -> tuple[Endpoint, ...]:
    """Fall back to the failing endpoints. Some programs pass their check only after they have reached each other."""
    return serving_endpoints(states) or tuple(endpoint for endpoint, state in states if state is EndpointState.FAILING)


def _published(
    settings: RouterSettings, name: str, entry: ServiceEntry, states: list[tuple[Endpoint, EndpointState]]
) -> Iterator[PublishedPort]:
    local = tuple(e for e in _select([(e, state) for e, state in states if e.host == settings.host]) if not e.host_network)
    listens_on_host = any(e.host == settings.host and e.host_network for e in entry.endpoints)
    for port in entry.publish:
        if port.on_balancers and not settings.balancer:
            continue
        targets = _select(states) if port.on_balancers else local
        if targets or (listens_on_host and not port.on_balancers):
            other_ports = {
                target.address: own.container
                for target in targets
                for own in target.published
                if (own.host, own.protocol) == (port.host, port.protocol) and not _is_listed(own, entry.publish)
            }
            yield PublishedPort(service=name, port=port, targets=tuple(e.address for e in targets), other_ports=other_ports)


def _is_listed(port: PortMapping, ports: Collection[PortMapping]) -> bool:
    return any((p.host, p.container, p.protocol) == (port.host, port.container, port.protocol) for p in ports)


def _leased_sources(settings: RouterSettings, leases: Mapping[str, str]) -> Iterator[tuple[str, Source]]:
    for address in (str(settings.subnet[octet]) for octet in ONE_OFF_OCTETS):
        if len(words := leases.get(address, "").split()) >= 3 and _APP.fullmatch(words[2]):
            internal = words[1] != "external"
            yield address, Source(owner=leases[address], app=words[2], networks=tuple(words[3:]), internal=internal)


def _is_valid_host(host: ClusterHost, settings: RouterSettings) -> bool:
    return (
        _is_address(host.address, settings.network)
        and all(_is_address(address) for address in host.external_addresses)
        and all(0 < port < 65536 for port in host.ssh_ports)
    )


def _is_valid_service(name: str, entry: ServiceEntry, settings: RouterSettings) -> bool:
    ports = (*entry.publish, *(port for endpoint in entry.endpoints for port in (*endpoint.ports, *endpoint.published)))
    return (
        all(_NAME.fullmatch(text) for text in (name, *entry.aliases))
        and _APP.fullmatch(entry.app) is not None
        and name == qualified_name(entry.app, short_name(entry.app, name))  # or two services could have one short name
        and _is_address(entry.address, settings.service_range)
        and all(_is_address(endpoint.address, settings.network) for endpoint in entry.endpoints)
        and all(0 < number < 65536 for port in ports for number in (port.host, port.container))
        and all(0 < endpoint.port < 65536 for endpoint in entry.endpoints if endpoint.port)
        and all(port.address is None or _is_address(port.address) for port in ports)
        and all(_is_network(source) for port in ports for source in port.allow_from)
    )


def _is_address(text: str, within: IPv4Network | None = None) -> bool:
    try:
        address = IPv4Address(text)
    except ValueError:
        return False
    return within is None or address in within


def _is_network(text: str) -> bool:
    try:
        IPv4Network(text)
    except ValueError:
        return False
    return True
