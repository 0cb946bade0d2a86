"""The `port`, `target_port`, `ports` and `publish` keys.

An entry of `ports` or `publish` looks like `9000`, `"2222:22"` or `"6000-6010:6000-6010/udp"`, with the host port first.
`find_port_errors` checks the ports against a service's other keys, and `find_port_conflicts` checks them across services.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from voluptuous import Invalid, Schema

from nexus_agents.protocol.spec import PortMapping, PortProtocol

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ...yaml import schema, validators
from ...yaml.document import AmbiguousScalar, YamlDocument
from ...yaml.schema import Key, Validator, validator

_RESERVED_PORTS = {
    22: "SSH",
    80: "the load balancer (HTTP)",
    443: "the load balancer (HTTPS)",
    2019: "Caddy (admin API)",
    8300: "Consul (server RPC)",
    8301: "Consul (gossip)",
    8302: "the WireGuard mesh",
    8303: "the metrics endpoint",
    8500: "Consul (HTTP API)",
    8600: "Consul (DNS)",
}

MAX_PORTS_IN_RANGE = 100  # Docker runs one or two proxy processes per port
PORT_LIST_KEYS = ("ports", "publish")
_PORT_RANGE = r"([0-9]{1,5})(?:-([0-9]{1,5}))?"
_PORT_ENTRY = re.compile(rf"{_PORT_RANGE}(?::{_PORT_RANGE})?(?:/(tcp|udp))?")
_BIND_ADDRESS = re.compile(r"([0-9]+\.[0-9.]+|\[[0-9a-f:.]+\]):.*")


@validator(
    validators.validate_port.schema,
    "1–65535, except 22, 80, 443, 2019, 8300–8303, 8500, 8600 and a worker's SSH port; one service per port",
)
def validate_service_port(value: object) -> int:
    """Validate a TCP port that the cluster does not use itself."""
    if isinstance(value, str) and (pair := re.fullmatch(r"([0-9]{1,5}):([0-9]{1,5})", value)):
        raise Invalid(f"is a port mapping; use port: {pair[1]} and, for an image, target_port: {pair[2]}")
    number = int(validators.validate_port(value))
    if number in _RESERVED_PORTS:
        raise Invalid(f"is reserved for {_RESERVED_PORTS[number]}; choose another port")
    return number


def port_list_validator(public: bool) -> Validator:
    """Build a validator for a list of ports and ranges. It returns one PortMapping per port.

    Args:
        public: Whether the ports are reachable from outside the cluster.
    """
    entries_schema = Schema([lambda value: _validate_port_entry(value, public)])

    @validator(
        {"type": "array", "items": {"type": ["integer", "string"]}},
        f"each like `port`, or `HOST:CONTAINER`; ranges of up to {MAX_PORTS_IN_RANGE} ports; optional `/udp`",
    )
    def validate_ports(value: object) -> tuple[PortMapping, ...]:
        if not isinstance(value, list):
            raise Invalid('is not a list of ports, such as [9000, "2222:22"]')
        return tuple(port for mappings in entries_schema(value) for port in mappings)

    return validate_ports


def _validate_port_entry(value: object, public: bool) -> list[PortMapping]:
    """Parse one entry from its original text, because YAML reads 2222:22 as a base-60 number."""
    if not isinstance(value, AmbiguousScalar):
        return _parse_port_mappings(value, public)
    try:
        return _parse_port_mappings(value.text, public)
    except Invalid as e:
        raise schema.MessageOnlyError(f"{quote_value(value.text)} {e.msg}") from None


def _parse_port_mappings(value: object, public: bool = False) -> list[PortMapping]:
    text = str(value) if isinstance(value, (str, int)) else ""
    if _BIND_ADDRESS.fullmatch(text):
        raise Invalid("includes a bind address; remove it, because the firewall controls access to the port")
    parts = _PORT_ENTRY.fullmatch(text)
    if parts is None:
        raise Invalid('is not a port such as 9000, "2222:22" (host:container), 6000-6010 or 53/udp')
    host = _parse_port_range(parts[1], parts[2])
    container = _parse_port_range(parts[3], parts[4]) if parts[3] else host
    if len(host) != len(container):
        raise Invalid(f"maps {len(host)} on the host to {len(container)} in the container; the port counts must match")
    for number in host:
        try:
            validate_service_port(number)
        except Invalid as e:
            raise Invalid(f"uses port {number}, which {e.msg}") from None
    protocol = PortProtocol(parts[5] or "tcp")
    return [
        PortMapping(host=host_port, container=container_port, protocol=protocol, public=public)
        for host_port, container_port in zip(host, container, strict=True)
    ]


def _parse_port_range(first: str, last: str | None) -> range:
    ports = range(int(first), int(last or first) + 1)
    if not ports:
        raise Invalid("is a range that ends before it starts")
    if ports[0] < 1 or ports[-1] > 65535:
        raise Invalid(f"includes {ports[-1] if ports[0] else 0}, which is out of range (1-65535)")
    if len(ports) > MAX_PORTS_IN_RANGE:
        raise Invalid(f"is a range of more than {MAX_PORTS_IN_RANGE} ports")
    return ports


def find_port_errors(service: Mapping[str, Any], path: KeyPath, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each port that is remapped by a command or by a container on the host network."""
    reason = "maps to a different port, which requires image; a command listens directly on the host port"
    if "image" in service:
        reason = "maps to a different port; with network: host, the container listens directly on the host port"
        if service.get("network") != "host":
            return
    for subpath, ports in _declared_ports(service):
        if subpath != ("port",) and any(port.host != port.container for port in ports):
            yield tree.error_at((*path, *subpath), reason)


def find_port_conflicts(services: Mapping[str, Mapping[str, Any]], tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each host port that is used twice, because any two services can share a host.

    A service may list its own `port` under `publish`.
    """
    owners: dict[tuple[PortProtocol, int], tuple[str, KeyPath, int]] = {}
    for name, service in services.items():
        for path, ports in _declared_ports(service):
            for port in ports:
                claim = (name, path, port.container)
                first = owners.setdefault((port.protocol, port.host), claim)
                publishes_main_port = path[0] == "publish" and first == (name, ("port",), port.container)
                if first != claim and not publishes_main_port:
                    yield tree.error_at(("services", name, *path), _conflict_message(port, first, name))
                    break  # report a range only once


def declared_tcp_ports(service: Mapping[str, Any]) -> frozenset[int]:
    """Return all TCP host ports of an unvalidated service."""
    return frozenset(port.host for _, ports in _declared_ports(service) for port in ports if port.protocol == "tcp")


def _conflict_message(port: PortMapping, first: tuple[str, KeyPath, int], name: str) -> str:
    number, (owner, path, _) = str(port.host) + "/udp" * (port.protocol == "udp"), first
    if owner != name:
        return f"{number} is already used by {owner}; both services could run on the same host"
    return f"{number} is already listed in {path[0]}"


def _declared_ports(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, list[PortMapping]]]:
    """Yield (relative key path, ports) for each valid entry, starting with `port`."""
    number, target = service.get("port"), service.get("target_port")
    if isinstance(number, int) and not isinstance(number, bool):
        yield ("port",), [PortMapping(host=number, container=target if isinstance(target, int) else number)]
    for key in PORT_LIST_KEYS:
        entries = service.get(key)
        for n, value in enumerate(entries if isinstance(entries, list) else ()):
            try:
                yield (key, n), _validate_port_entry(value, False)
            except Invalid:
                continue


MAIN_PORT_KEYS = (
    Key("port", validate_service_port, "the host port on which each instance listens", "none"),
    Key(
        "target_port",
        validators.validate_port,
        "the port inside the container",
        "`port`",
        range="1–65535; requires `image` and `port`",
        requires=(("image", "requires image; a command listens directly on port"),),
    ),
)


EXTRA_PORT_KEYS = (
    Key(
        "ports",
        port_list_validator(public=False),
        "additional ports; like `port`, they are reachable from the cluster's hosts and containers",
        "none",
    ),
    Key(
        "publish",
        port_list_validator(public=True),
        "ports that are reachable from anywhere, on each host that can run the service; may include `port`",
        "none",
    ),
)
