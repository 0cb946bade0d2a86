"""Render a host's nftables rules.

The `bridge` table is static. It binds each port to one address, and makes all traffic pass through the host's IP stack. The
`inet` table translates service addresses and published ports, and isolates instances. It always has the same chains and no
named sets, so an update replaces only rules, in one transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, collapse_addresses

from ..common.packet_mark import PERMIT_MARK
from ..protocol.delivery import FILE_PORT, PEER_PORT
from ..protocol.network import APP_DNS_PORTS, DNS_PORT, INSTANCE_OCTETS, INTERNAL_DNS_PORT, ONE_OFF_OCTETS
from ..protocol.spec import PortMapping
from ..protocol.standby import STANDBY_PORT
from .model import RouterSettings, Routing, protected_ports

TABLE = "nexus-router"
_BRIDGE, _MESH = '"nexus0"', '"nexus-wg"'
_DOCKER = '"docker0"'  # build steps, and containers that root starts manually
_FILTER_DOCKER = f"iifname {_DOCKER} jump from_docker"
_CLUSTER_DEVICES = f"{{ {_BRIDGE}, {_MESH} }}"
_TRANSPORT = "meta l4proto { tcp, udp }"
_LOOPBACK = "127.0.0.0/8"
# Link-local addresses, and the metadata services of Alibaba Cloud, Azure and Oracle Cloud outside that range.
_METADATA = "{ 169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192 }"
# A bound port has this interface group plus the last octet of its address, and a MAC address that ends in that octet.
_GROUP_BASE, _MAC_PREFIX = 0x4E5800, "02:4e:58:00:00"


def render_reset(settings: RouterSettings) -> str:
    """Render the commands that replace the `bridge` table and delete the `inet` table. `render_rules` must follow them.

    Some kernels cannot match a port's bridge, so the rules for unbound ports match only the cluster's addresses. Frames from
    bound ports get the mark, without which the `inet` table drops them.
    """
    octets, subnet = (*INSTANCE_OCTETS, *ONE_OFF_OCTETS), settings.subnet
    addresses = _set(f"{_GROUP_BASE + octet} . {subnet[octet]}" for octet in octets)
    macs = _set(f"{_GROUP_BASE + octet} . {_MAC_PREFIX}:{octet:02x}" for octet in octets)
    is_bound, is_managed = f"& 0xffffff00 == {_GROUP_BASE}", f"& ff:ff:ff:ff:ff:00 == {_MAC_PREFIX}:00"
    chains = {
        "from_instance": [
            "iifgroup . ether saddr != @macs drop",
            "iifgroup . arp saddr ip @addresses iifgroup . arp saddr ether @macs accept",
            f"ether daddr {_MAC_PREFIX}:01 iifgroup . ip saddr @addresses meta mark set {PERMIT_MARK} accept",
            "drop",
        ],
        "prerouting": [
            _hook("filter", "prerouting", -250),
            f"iifgroup {is_bound} goto from_instance",
            f"ether saddr {is_managed} drop",
            f"ether daddr {is_managed} drop",
            f"arp saddr ip {subnet} drop",
            f"ip daddr {subnet[2]}-{subnet[-1]} drop",
        ],
        # Frames for link-local groups skip prerouting, but the bridge would learn their source.
        "input": [_hook("filter", "input", -250), f"ether saddr {is_managed} iifgroup . ether saddr != @macs drop"],
        # With br_netfilter, a packet is bridged after DNAT. The `inet` table's forward chain still filters it.
        "forward": [
            _hook("filter", "forward", -250),
            f"iifgroup {is_bound} oifgroup . ip daddr @addresses accept",
            f"iifgroup {is_bound} drop",
            f"oifgroup {is_bound} drop",
        ],
        # A frame for a stopped instance would be flooded to all ports.
        "output": [
            _hook("filter", "output", -250),
            "oifgroup . ip daddr @addresses accept",
            "oifgroup . arp daddr ip @addresses accept",
            f"ether saddr {is_managed} drop",
        ],
    }
    return (
        "".join(f"{verb} table {family} {TABLE}\n" for family in ("inet", "bridge") for verb in ("add", "delete"))
        + f"table bridge {TABLE} {{\n"
        + f"\tset addresses {{ type devgroup . ipv4_addr; elements = {addresses}; }}\n"
        + f"\tset macs {{ type devgroup . ether_addr; elements = {macs}; }}\n"
        + f"{_chains(chains)}}}\n"
    )


def render_rules(settings: RouterSettings, routing: Routing, owns_forwarding: bool, dns_numbers: Mapping[str, int]) -> str:
    """Render the commands that replace the rules of the `inet` table.

    Args:
        owns_forwarding: Whether IP forwarding was off until the router enabled it. Other traffic is then not forwarded.
        dns_numbers: The number of the DNS servers of each of `routing.named_apps`.
    """
    hosts = _set([settings.address, *(host.address for host in routing.hosts.values())])
    to_delivery = f"ip daddr {hosts} tcp dport {{ {PEER_PORT}, {FILE_PORT}, {STANDBY_PORT} }} ct state new"
    chains = {
        "permit": [f"meta mark set meta mark | {PERMIT_MARK} accept"],
        "refuse": ["meta l4proto tcp reject with tcp reset", "reject"],
        "validate": _validate(settings),
        "services": [*_resolvers(settings, routing, dns_numbers), *_services(routing)],
        "published": _published(routing),
        "translate_incoming": [
            _hook("nat", "prerouting", -110),
            f"iifname {_MESH} accept",
            f"iifname {{ {_BRIDGE}, {_DOCKER} }} ip daddr {_virtual_ranges(settings)} goto services",
            f"ip daddr != {_LOOPBACK} fib daddr type local goto published",
        ],
        "translate_local": [
            _hook("nat", "output", -110),
            f"ip daddr {_virtual_ranges(settings)} goto services",
            # A published port 53 must not capture a local resolver, such as systemd-resolved on 127.0.0.53.
            "ip daddr != 127.0.0.2-127.255.255.255 fib daddr type local goto published",
        ],
        "translate_source": _translate_source(settings, routing),
        "input": _input(settings, routing),
        "from_instance": _from_instance(settings, routing),
        "to_other_apps": _to_other_apps(settings, routing),
        "from_docker": _from_docker(settings, routing),
        "forward": _forward(settings, routing, owns_forwarding),
        "output": [
            _hook("filter", "output", -10),
            f"ip daddr {_virtual_ranges(settings)} goto refuse",
            f"oifname {_BRIDGE} icmp type redirect drop",
            # A service with `network: host` has this host's address and may be root, but its sockets have no mark.
            f"{to_delivery} meta mark & {PERMIT_MARK} == 0 goto refuse",
        ],
    }
    return f"add table inet {TABLE}\nflush table inet {TABLE}\ntable inet {TABLE} {{\n{_chains(chains)}}}\n"


def _validate(settings: RouterSettings) -> Iterator[str]:
    """Drop forged packets before connection tracking sees them."""
    yield _hook("filter", "prerouting", -310)
    yield f"iifname {_BRIDGE} meta mark != {PERMIT_MARK} drop"
    yield f"iifname {_BRIDGE} meta mark set 0"
    yield f"iifname {_CLUSTER_DEVICES} ip daddr {_LOOPBACK} drop"  # route_localnet would let it through
    yield f'iifname != {{ "lo", {_BRIDGE}, {_MESH} }} ip saddr {settings.network} drop'
    yield f"iifname {_DOCKER} meta nfproto ipv4 fib saddr . iif oif missing drop"


def _resolvers(settings: RouterSettings, routing: Routing, numbers: Mapping[str, int]) -> Iterator[str]:
    """Send DNS queries to the servers of the client's application. All other clients get those of the default one."""
    to_dns = f"{_TRANSPORT} th dport 53 dnat ip to {settings.address}"
    for app, number in sorted(numbers.items()):
        servers = settings.app_resolvers(number)
        sources = {address: source for address, source in routing.sources.items() if source.app == app}
        if external := _set(address for address, source in sources.items() if not source.internal):
            yield f"ip saddr {external} ip daddr {settings.resolver} {to_dns}:{servers[0].port}"
        if sources:
            both = f"{{ {settings.resolver}, {settings.internal_resolver} }}"
            yield f"ip saddr {_set(sources)} ip daddr {both} {to_dns}:{servers[1].port}"
        yield from (f"ip saddr {settings.address} ip daddr {s.address} {to_dns}:{s.port}" for s in servers if s.address)
    if internal := _set(address for address, source in routing.sources.items() if source.internal):
        yield f"ip saddr {internal} ip daddr {settings.resolver} {to_dns}:{INTERNAL_DNS_PORT}"
    yield f"ip daddr {settings.resolver} {to_dns}:{DNS_PORT}"
    yield f"ip daddr {settings.internal_resolver} {to_dns}:{INTERNAL_DNS_PORT}"


def _services(routing: Routing) -> Iterator[str]:
    yield from _skip_isolated(routing)
    for service in routing.services.values():
        for port, protocol in sorted({(p.host, p.protocol) for endpoint in service.endpoints for p in endpoint.ports}):
            destinations = service.destinations(port, protocol)
            if destinations != [(target.address, port) for target in service.targets]:
                targets = [f"{address}:{number}" for address, number in destinations]
                yield from _balance(f"ip daddr {service.address} {protocol.value} dport {port}", targets)
        yield from _balance(f"ip daddr {service.address}", [target.address for target in service.targets])


def _skip_isolated(routing: Routing) -> Iterator[str]:
    """Skip DNAT for connections that will be refused. With br_netfilter, the reset would not reach the client."""
    services = [service for service in routing.services.values() if not any(t.host_network for t in service.targets)]
    for networks in sorted({source.networks for source in routing.sources.values()}):
        if isolated := _set(service.address for service in services if set(networks).isdisjoint(service.networks)):
            clients = _set(address for address, source in routing.sources.items() if source.networks == networks)
            yield f"ip saddr {clients} ip daddr {isolated} accept"


def _published(routing: Routing) -> Iterator[str]:
    for published in routing.published:
        port = published.port
        match = f"meta nfproto ipv4 {_limits(port)}{port.protocol.value} dport {port.host}"
        yield from _balance(match, [f"{t}:{published.other_ports.get(t, port.container)}" for t in published.targets])


def _balance(match: str, targets: Sequence[str]) -> Iterator[str]:
    """Choose a target uniformly: the first of n with probability 1/n, otherwise the second with 1/(n-1), and so on."""
    for index, target in enumerate(targets):
        remaining = len(targets) - index
        yield f"{match} {f'numgen random mod {remaining} 0 ' if remaining > 1 else ''}dnat ip to {target}"


def _translate_source(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    as_host = f"snat ip to {settings.address}"
    yield _hook("nat", "postrouting", 90)
    yield f"ip saddr {settings.subnet} ip daddr != {settings.network} fib daddr type != local masquerade"
    yield f"oifname {_MESH} ip saddr != {settings.subnet} {as_host}"  # peers accept only this host's subnet
    yield f"oifname {_BRIDGE} ip saddr {_LOOPBACK} {as_host}"
    if hairpins := _set(f"{address} . {address}" for address in routing.sources):
        yield f"ip saddr . ip daddr {hairpins} {as_host}"


def _input(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    yield _hook("filter", "input", -10)
    yield f"iifname {_BRIDGE} ct state established,related goto permit"
    yield f"iifname {_BRIDGE} ct state invalid drop"
    yield f"ct status dnat ct original ip daddr {settings.network[0]}/24 goto permit"  # a DNS server
    yield 'iifname "lo" accept'
    yield _FILTER_DOCKER
    # The primary relies on this reset; see `orchestrator.mesh_probes`.
    yield f"ip daddr {settings.address} {_TRANSPORT} th dport {{ {DNS_PORT}, {INTERNAL_DNS_PORT} }} goto refuse"
    app_ports = f"th dport {APP_DNS_PORTS[0]}-{APP_DNS_PORTS[-1]} ct direction original"  # replies can use any port
    yield f"ip daddr {settings.address} {_TRANSPORT} {app_ports} ct status & dnat == 0 goto refuse"
    if external := _external_sources(routing):
        protected = _set(protected_ports(routing.hosts.get(settings.host)))
        yield f"iifname {_BRIDGE} {_TRANSPORT} th dport {protected} goto refuse"
        yield f"iifname {_BRIDGE} jump to_other_apps"
        yield f"iifname {_BRIDGE} ip saddr {external} ip daddr != {_METADATA} goto permit"
    yield f"iifname {_BRIDGE} goto refuse"
    if declared := _set(_host_network_ports(settings, routing)):
        yield f"iifname {{ {_MESH}, {_DOCKER} }} meta l4proto . th dport {declared} goto permit"
    for port in (p.port for p in routing.published if settings.address in p.targets):
        yield f"{_was_sent_to(port)} goto permit"
    direct = [p.port for p in routing.published if not p.targets]
    yield from (f"{_limits(port)}{port.protocol.value} dport {port.host} goto permit" for port in direct)
    yield from (f"{port.protocol.value} dport {port.host} ct direction original drop" for port in direct if _limits(port))


def _host_network_ports(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    for service in routing.services.values():
        for endpoint in service.endpoints:
            if endpoint.host_network and endpoint.host == settings.host:
                yield from (f"{port.protocol.value} . {port.container}" for port in (*endpoint.ports, *service.publish))


def _from_instance(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    """Filter the new connections of local instances, after DNAT."""
    for network in sorted({network for source in routing.sources.values() for network in source.networks}):
        local = _set(address for address, source in routing.sources.items() if network in source.networks)
        services = (service for service in routing.services.values() if network in service.networks)
        if members := _set(e.address for service in services for e in service.endpoints if not e.host_network):
            yield f"ip saddr {local} ip daddr {members} goto permit"
    if external := _external_sources(routing):
        yield f"ip saddr != {external} goto refuse"
        yield f"ip daddr {_METADATA} goto refuse"
        yield "jump to_other_apps"
        hosts = routing.hosts.values()
        if hosts:
            yield _refuse_protected_ports(routing)
            yield f"ip daddr {_set(host.address for host in hosts)} goto permit"
        yield f"ct status dnat ct original ip daddr != {settings.service_range} goto permit"  # a published port
        yield f'ip daddr != {settings.network} oifname != {_DOCKER} oifname != "br-*" goto permit'
    yield "goto refuse"


def _to_other_apps(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    """Refuse the unpublished ports of services on the host network to the instances of other applications."""
    yield f"ct status dnat ct original ip daddr != {settings.service_range} return"  # a published port
    for service in routing.services.values():
        on_host = [endpoint for endpoint in service.endpoints if endpoint.host_network]
        if not on_host or not (others := _set(a for a, source in routing.sources.items() if source.app != service.app)):
            continue
        public = {(port.protocol, port.container) for port in service.publish if not port.on_balancers}
        for endpoint in on_host:
            declared = {(port.protocol, port.container) for port in (*endpoint.ports, *service.publish)}
            if ports := _set(f"{protocol.value} . {number}" for protocol, number in declared - public):
                host = "fib daddr type local" if endpoint.host == settings.host else f"ip daddr {endpoint.address}"
                yield f"ip saddr {others} {host} meta l4proto . th dport {ports} goto refuse"


def _from_docker(settings: RouterSettings, routing: Routing) -> Iterator[str]:
    """Restrict Docker's default bridge like an instance without networks. BuildKit cannot run a step on another bridge."""
    yield "ct direction reply return"
    yield "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } return"
    yield f"ct status dnat ct original ip daddr != {settings.service_range} return"  # a published port
    yield f"ip daddr {settings.network} goto refuse"
    yield f"{_TRANSPORT} th dport 53 return"  # several clouds serve DNS at their metadata address
    yield "meta nfproto ipv6 goto refuse"
    yield f"ip daddr {_METADATA} goto refuse"
    protected = f"{_TRANSPORT} th dport {_set(protected_ports(routing.hosts.get(settings.host)))} goto refuse"
    yield f"fib daddr type {{ local, broadcast, multicast }} {protected}"
    yield _refuse_protected_ports(routing) if routing.hosts else protected  # a first deploy builds before it publishes


def _refuse_protected_ports(routing: Routing) -> str:
    hosts = routing.hosts.values()
    pairs = (f"{a} . {p}" for h in hosts for a in (h.address, *h.external_addresses) for p in protected_ports(h))
    return f"{_TRANSPORT} ip daddr . th dport {_set(pairs)} goto refuse"


def _forward(settings: RouterSettings, routing: Routing, owns_forwarding: bool) -> Iterator[str]:
    yield _hook("filter", "forward", -10)
    yield f"oifname {_MESH} tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"
    for side in ("iifname", "oifname"):
        yield f"{side} {_CLUSTER_DEVICES} ct state established,related goto permit"
        yield f"{side} {_CLUSTER_DEVICES} ct state invalid drop"
    yield f"iifname {_BRIDGE} goto from_instance"
    if local := _set(routing.sources):
        yield f"iifname {_MESH} ip daddr {local} goto permit"  # the source's host has applied the networks
    yield f"iifname {_MESH} oifname {_DOCKER} ct status dnat goto permit"
    yield f"iifname {_MESH} goto refuse"
    yield _FILTER_DOCKER
    yield f"iifname {_DOCKER} ip daddr {_virtual_ranges(settings)} goto refuse"
    yield f"iifname {_DOCKER} oifname {_CLUSTER_DEVICES} goto permit"
    yield f"oifname {_CLUSTER_DEVICES} ct status dnat goto permit"  # a published port
    yield f"oifname {_CLUSTER_DEVICES} drop"
    for port in (p.port for p in routing.published if not p.targets and not _limits(p.port)):
        yield f"oifname {_DOCKER} {_was_sent_to(port)} goto permit"
    if owns_forwarding:
        # Docker sets no DROP policy if it finds forwarding enabled.
        yield from (f"iifname {device} accept" for device in (_DOCKER, '"br-*"'))
        yield "ct state established,related accept"
        yield "ct status dnat accept"
        yield "meta nfproto ipv4 drop"


def _external_sources(routing: Routing) -> str:
    return _set(address for address, source in routing.sources.items() if not source.internal)


def _virtual_ranges(settings: RouterSettings) -> str:
    return f"{{ {settings.network[0]}/24, {settings.service_range} }}"


def _limits(port: PortMapping) -> str:
    """Render the matches for a published port's address and sources. Each ends with a space."""
    sources = _set(collapse_addresses(map(IPv4Network, port.allow_from)))  # nft rejects overlapping intervals
    return (f"ip daddr {port.address} " if port.address else "") + (f"ip saddr {sources} " if sources else "")


def _was_sent_to(port: PortMapping) -> str:
    return f"ct status dnat meta l4proto {port.protocol.value} ct original proto-dst {port.host}"


def _set(elements: Iterable[object]) -> str:
    """Render an anonymous set, or "" for no elements, because nft has no syntax for that."""
    unique = sorted(set(map(str, elements)))
    return f"{{ {', '.join(unique)} }}" if unique else ""


def _hook(kind: str, hook: str, priority: int) -> str:
    return f"type {kind} hook {hook} priority {priority}; policy accept;"


def _chains(chains: Mapping[str, Iterable[str]]) -> str:
    return "".join(f"\tchain {name} {{\n" + "".join(f"\t\t{r}\n" for r in rules) + "\t}\n" for name, rules in chains.items())
