"""The `port`, `target_port`, `ports` and `publish` keys.

`port` and `ports` belong to the service's own address, so any service can use any number. Only `publish` and `network: host`
use ports of the hosts, which can be reserved or in use by another service.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from typing import Any

from voluptuous import Invalid, Schema

from nexus_agents.protocol.spec import PortMapping, PortProtocol, ServiceSpec

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ...model.routes import EVERYONE
from ...yaml import schema, validators
from ...yaml.document import AmbiguousScalar, YamlDocument
from ...yaml.schema import Key, validator

_RESERVED_PORTS = {
    22: "SSH",
    80: "the load balancer (HTTP)",
    443: "the load balancer (HTTPS)",
    870: "the key service for backups",
    871: "the backup server",
    872: "the backup server",
    874: "the delivery of images and sources",
    875: "the delivery of secrets and files",
    876: "the copies of standby volumes",
    877: "the write barrier of standby volumes",
    2019: "Caddy (admin API)",
    8300: "Consul (server RPC)",
    8301: "Consul (gossip)",
    8302: "the WireGuard mesh",
    8303: "the metrics endpoint",
    8304: "the cluster's DNS server",
    8305: "the cluster's DNS server",
    8500: "Consul (HTTP API)",
    8600: "Consul (DNS)",
}
_RESERVED_UDP_PORTS = (443, 8301, 8302, 8304, 8305, 8600)

MAX_PORTS_IN_RANGE = 100  # each port is an entry in the service's spec
PORT_LIST_KEYS = ("ports", "publish")
_PORT_RANGE = r"([0-9]{1,5})(?:-([0-9]{1,5}))?"
_PORT_ENTRY = re.compile(rf"{_PORT_RANGE}(?::{_PORT_RANGE})?(?:/(tcp|udp))?")
_BIND_ADDRESS = re.compile(r"([0-9]+\.[0-9.]+|\[[0-9a-fA-F:.]+\]):(.*)")
_ENTRY_JSON_SCHEMA = {"type": ["integer", "string"]}


def reserved_for(port: PortMapping) -> str | None:
    """Return the component of the cluster that uses this port of the hosts, if there is one."""
    return _RESERVED_PORTS.get(port.host) if port.protocol == PortProtocol.TCP or port.host in _RESERVED_UDP_PORTS else None


@validator(validators.validate_port.schema, "1–65535; with `network: host`, the limits of `publish` apply")
def _validate_main_port(value: object) -> int:
    if isinstance(value, str) and (pair := re.fullmatch(r"([0-9]{1,5}):([0-9]{1,5})", value)):
        raise Invalid(f"is a port mapping; use port: {pair[1]} and, for an image, target_port: {pair[2]}")
    return int(validators.validate_port(value))


@validator(validators.validate_networks.schema)
def _validate_sources(value: object) -> tuple[str, ...]:
    networks = validators.validate_networks(value)
    if {*networks} == {*EVERYONE}:
        return EVERYONE  # `access.resolve_access` removes it
    for n, network in enumerate(networks):
        if ":" in network:
            raise Invalid("is an IPv6 network; a port with allow_from accepts only IPv4 clients", [n])
    return tuple(sorted(set(networks)))


@validator({"enum": ["workers", "loadbalancers"]}, "`workers` or `loadbalancers`")
def _validate_via(value: object) -> object:
    if value not in ("workers", "loadbalancers"):
        raise Invalid("is not workers or loadbalancers")
    return value


_PUBLISH_ENTRY_KEYS = (
    Key(
        "port",
        lambda value: _validate_port_text(value, public=True),
        "the port or range: `[ADDRESS:]PORT[:TARGET][/udp]`",
        missing_message='is required: a port such as 5432 or "2222:22"',
        schema=_ENTRY_JSON_SCHEMA,
    ),
    Key(
        "allow_from",
        _validate_sources,
        "the networks that can connect. The port of a [restricted route](routes.md#restrictions) requires "
        'it; `[0.0.0.0/0, "::/0"]` admits everyone',
        "any address",
    ),
    Key("via", _validate_via, "the hosts on which the port is open", "`workers`: those that run the service"),
)
_PUBLISH_ENTRY_SCHEMA = Schema(schema.schema_for_keys(_PUBLISH_ENTRY_KEYS))


@validator(
    {"type": "array", "items": _ENTRY_JSON_SCHEMA},
    f"each `PORT[:TARGET][/udp]`; ranges of up to {MAX_PORTS_IN_RANGE} ports",
)
def _validate_ports(value: object) -> tuple[PortMapping, ...]:
    return _validate_port_list(value, public=False)


@validator(
    {"type": "array", "items": {"anyOf": [_ENTRY_JSON_SCHEMA, schema.json_schema_for_keys(_PUBLISH_ENTRY_KEYS)]}},
    "each `[ADDRESS:]PORT[:TARGET][/udp]` or `{port, allow_from, via}`; ranges as in `ports`; one service per port; "
    "not 22, 80, 443, 870–872, 874–877, 2019, 8300–8305, 8500, 8600 or a host's SSH port",
)
def _validate_publish(value: object) -> tuple[PortMapping, ...]:
    return _validate_port_list(value, public=True)


def _validate_port_list(value: object, public: bool) -> tuple[PortMapping, ...]:
    if not isinstance(value, list):
        raise Invalid('is not a list of ports, such as [9000, "2222:22"]')
    # As a mapping, because voluptuous stops at the first list entry that has a nested error.
    entries = Schema({int: lambda entry: validate_port_entry(entry, public)})(dict(enumerate(value)))
    return tuple(port for mappings in entries.values() for port in mappings)


def validate_port_entry(value: object, public: bool) -> list[PortMapping]:
    """Return one mapping for each port in an entry of `ports` or, if `public`, of `publish`. Raises Invalid."""
    if not (public and isinstance(value, dict)):
        return _validate_port_text(value, public)
    entry = _PUBLISH_ENTRY_SCHEMA(value)
    on_balancers = entry.get("via") == "loadbalancers"
    return [replace(port, allow_from=entry.get("allow_from", ()), on_balancers=on_balancers) for port in entry["port"]]


def _validate_port_text(value: object, public: bool) -> list[PortMapping]:
    """Parse one entry from its original text, because YAML reads 2222:22 as a base-60 number."""
    if not isinstance(value, AmbiguousScalar):
        return _parse_port_mappings(value, public)
    try:
        return _parse_port_mappings(value.text, public)
    except Invalid as e:
        raise schema.MessageOnlyError(f"{quote_value(value.text)} {e.msg}") from None


def _parse_port_mappings(value: object, public: bool) -> list[PortMapping]:
    text, address = str(value) if isinstance(value, (str, int)) else "", None
    if bound := _BIND_ADDRESS.fullmatch(text):
        if not public:
            raise Invalid("includes a bind address; to open a port on an address of the host, list it under publish")
        text, address = bound[2], _parse_bind_address(bound[1])
    parts = _PORT_ENTRY.fullmatch(text)
    if parts is None:
        raise Invalid('is not a port such as 9000, "2222:22" (port:target), 6000-6010 or 53/udp')
    ports = _parse_port_range(parts[1], parts[2])
    targets = _parse_port_range(parts[3], parts[4]) if parts[3] else ports
    if len(ports) != len(targets):
        raise Invalid(f"maps a range of {len(ports)} to a range of {len(targets)}; the port counts must match")
    protocol = PortProtocol(parts[5] or "tcp")
    return [
        PortMapping(host=port, container=target, protocol=protocol, public=public, address=address)
        for port, target in zip(ports, targets, strict=True)
    ]


def _parse_bind_address(text: str) -> str | None:
    """Return the address, or None if it stands for all addresses."""
    if text.startswith("["):
        raise Invalid("has an IPv6 bind address; use an IPv4 address of the host")
    try:
        address = IPv4Address(text)
    except ValueError:
        raise Invalid("has an invalid bind address; use an IPv4 address of the host, as in 127.0.0.1:5432:5432") from None
    if address.is_multicast or address.is_reserved:
        raise Invalid("has a multicast or reserved bind address; use an IPv4 address of the host")
    return None if address.is_unspecified else str(address)


def _parse_port_range(first: str, last: str | None) -> range:
    ports = range(int(first), int(last or first) + 1)
    if not ports:
        raise Invalid("is a range that ends before it starts")
    if ports[0] < 1 or ports[-1] > 65535:
        raise Invalid(f"includes {ports[-1] if ports[0] else 0}, which is out of range (1-65535)")
    if len(ports) > MAX_PORTS_IN_RANGE:
        raise Invalid(f"is a range of more than {MAX_PORTS_IN_RANGE} ports")
    return ports


def with_routed_ports(ports: tuple[PortMapping, ...], routed: Iterable[int | None]) -> tuple[PortMapping, ...]:
    """Add a port of the service's address for each route that names a published port, so that both have one target."""
    tcp = [port for port in ports if port.protocol == PortProtocol.TCP]
    missing = set(routed) - {port.host for port in tcp if not port.public}
    targets = {port.host: port.container for port in tcp if port.host in missing}
    return (*ports, *(PortMapping(host=port, container=target) for port, target in targets.items()))


def find_port_errors(service: Mapping[str, Any], path: KeyPath, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each entry of an unvalidated service that is reserved or has an impossible target."""
    for subpath, ports in _declared_ports(service):
        if message := next(filter(None, (_port_problem(port, subpath, service) for port in ports)), None):
            yield tree.error_at((*path, *subpath), message)


def _port_problem(port: PortMapping, path: KeyPath, service: Mapping[str, Any]) -> str | None:
    host_network = service.get("network") == "host"
    if (port.public or host_network) and (component := reserved_for(port)):
        alternative = ", or use domain for HTTP" if port.public and port.host in (80, 443) else ""
        return f"port {port.host} of the hosts is reserved for {component}; choose another port{alternative}"
    if host_network and path != ("port",) and port.host != port.container:
        return "maps to a different port; with network: host, the service listens directly on the host port"
    main, target = service.get("port"), service.get("target_port")
    publishes_main = port.public and port.protocol == PortProtocol.TCP and port.host == port.container == main
    if publishes_main and isinstance(target, int) and target != main:
        return f'leads to port {main} of the container, but target_port is {target}; use "{main}:{target}"'
    return None


def ports_overlap(one: PortMapping, other: PortMapping) -> bool:
    """Return whether two mappings have the same number and protocol, on an address that both use."""
    addresses = {one.address, other.address}
    return (one.host, one.protocol) == (other.host, other.protocol) and (None in addresses or len(addresses) == 1)


def host_ports(spec: ServiceSpec) -> Iterator[tuple[str, PortMapping]]:
    """Yield each port that a service uses on the hosts themselves, with the key that declares it."""
    if spec.port and spec.uses_host_ports:
        yield "port", PortMapping(host=spec.port, container=spec.port)
    yield from (("publish" if p.public else "ports", p) for p in spec.ports if p.public or spec.uses_host_ports)


@dataclass(frozen=True, slots=True)
class _Claim:
    """One service's use of a port number."""

    service: str
    path: KeyPath
    port: PortMapping
    host_network: bool

    def conflicts_with(self, other: _Claim) -> bool:
        overlap = ports_overlap(self.port, other.port)
        if self.service == other.service:
            return overlap and self.port.public == other.port.public
        on_hosts = all(claim.port.public or claim.host_network for claim in (self, other))
        return overlap and on_hosts


def find_port_conflicts(services: Mapping[str, Mapping[str, Any]], tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each port that a service lists twice, or that two services use on the same host address.

    Any two services can share a host, and a host can be both a worker and a load balancer.
    """
    claims: dict[tuple[PortProtocol, int], list[_Claim]] = {}
    for name, service in services.items():
        for path, ports in _declared_ports(service):
            for port in ports:
                claim = _Claim(name, path, port, host_network=service.get("network") == "host")
                earlier = claims.setdefault((port.protocol, port.host), [])
                if first := next(filter(claim.conflicts_with, earlier), None):
                    yield tree.error_at(("services", name, *path), _conflict_message(first, name))
                    break  # report a range only once
                earlier.append(claim)


def declared_tcp_ports(service: Mapping[str, Any]) -> frozenset[int]:
    """Return all TCP ports that an unvalidated service lists, as its clients specify them."""
    return frozenset(port.host for _, ports in _declared_ports(service) for port in ports if port.protocol == "tcp")


def _conflict_message(first: _Claim, name: str) -> str:
    number = f"{first.port.host}/udp" if first.port.protocol == "udp" else str(first.port.host)
    if first.service != name:
        return f"{number} is already used by {first.service}; both services could run on the same host"
    return f"{number} is already listed in {first.path[0]}"


def _declared_ports(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, list[PortMapping]]]:
    """Yield (relative key path, ports) for each valid entry, starting with `port`."""
    number, target = service.get("port"), service.get("target_port")
    if isinstance(number, int) and not isinstance(number, bool):
        yield ("port",), [PortMapping(host=number, container=target if isinstance(target, int) else number)]
    for key in PORT_LIST_KEYS:
        entries = service.get(key)
        for n, value in enumerate(entries if isinstance(entries, list) else ()):
            try:
                yield (key, n), validate_port_entry(value, public=key == "publish")
            except Invalid:
                continue


MAIN_PORT_KEYS = (
    Key("port", _validate_main_port, "the main port, which the health check and `domain` use", "none"),
    Key(
        "target_port",
        validators.validate_port,
        "the container port to which `port` is forwarded",
        "`port`",
        range="1–65535; requires `image` and `port`",
        requires=(("image", "requires image; a command listens directly on port"),),
    ),
)


EXTRA_PORT_KEYS = (
    Key(
        "ports",
        _validate_ports,
        "additional ports. List a port if a route uses it, if it is forwarded to a different target port, "
        "or if the service has `network: host`",
        "none",
    ),
    Key(
        "publish",
        _validate_publish,
        "[host ports](../guides/networks.md#publish-a-port) that are forwarded to the service",
        "none",
        entry_keys=_PUBLISH_ENTRY_KEYS,
    ),
)
