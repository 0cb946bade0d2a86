"""Assign host ports to imported services and update references to them.

Compose and Kamal write ports as `8080:80`, `127.0.0.1:5432:5432`, `6000-6010:6000-6010/udp`, or in the long syntax.

In those tools, a service is reached by its name and container port. In a cluster, `port` is a host port and must be
unique. A service keeps its container port if that is free. Otherwise it gets another port, and references in the other
services' variables and arguments are updated. References in mounted files are only reported.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from voluptuous import Invalid

from nexus_agents.protocol.spec import PortProtocol

from ..config.services.keys import ports
from ..config.services.keys.image import database_data_directory
from ..config.yaml.file_reader import FileReader
from ..config.yaml.interpolation import VariableLookup
from .model import ExposedPort, ProjectDraft, ServiceDraft, as_mapping
from .values import try_interpolate

_PORT_ENTRY = re.compile(
    r"(?:(?P<address>\[[^\]]*\]|[0-9]+(?:\.[0-9]+){3}|localhost):)?(?:(?P<host>[0-9]*(?:-[0-9]+)?):)?"
    r"(?P<inside>[0-9]+(?:-[0-9]+)?)(?:/(?P<protocol>tcp|udp))?"
)
_LOOPBACK_ADDRESS = re.compile(r"127\.|localhost|\[?::1\]?$")
_ALL_ADDRESSES = ("", "0.0.0.0", "::", "[::]")  # noqa: S104  only compared

_HOST_VARIABLE = re.compile(r"(HOST(NAME)?|SERVER|ADDR(ESS)?)$", re.IGNORECASE)
_NGINX_SERVER_NAME = re.compile(r"^\s*server_name\s+([^;]+);", re.MULTILINE)
_DOMAIN = re.compile(r"[a-z0-9-]+(\.[a-z0-9-]+)*\.[a-z][a-z0-9-]+")
_NGINX_TLS = re.compile(r"^\s*(listen\s[^;]*\bssl\b|ssl_certificate\s)", re.MULTILINE)
_ARGV_KEYS = ("args", "command", "entrypoint")

# Default ports of well-known images.
_DEFAULT_PORT_BY_IMAGE = {
    "postgres": 5432,
    "postgis": 5432,
    "pgvector": 5432,
    "timescaledb": 5432,
    "mysql": 3306,
    "mariadb": 3306,
    "redis": 6379,
    "valkey": 6379,
    "mongo": 27017,
    "rabbitmq": 5672,
    "memcached": 11211,
    "elasticsearch": 9200,
    "opensearch": 9200,
    "meilisearch": 7700,
    "minio": 9000,
    "clickhouse-server": 8123,
    "influxdb": 8086,
    "nginx": 80,
    "httpd": 80,
    "prometheus": 9090,
    "loki": 3100,
    "grafana": 3000,
    "immich-machine-learning": 3003,
    "nats": 4222,
    "qdrant": 6333,
    "vaultwarden": 80,
    "ghost": 2368,
    "n8n": 5678,
    "gitea": 3000,
    "forgejo": 3000,
    "nextcloud": 80,
    "wordpress": 80,
    "adminer": 8080,
    "phpmyadmin": 80,
    "mailpit": 1025,
    "postfix-relay": 25,
    "eclipse-mosquitto": 1883,
    "peertube": 9000,
}
# Data directories that identify a server regardless of its image name.
_DEFAULT_PORT_BY_DATA_DIR = {
    "/var/lib/postgresql": 5432,
    "/var/lib/mysql": 3306,
    "/data/db": 27017,
    "/var/lib/rabbitmq": 5672,
}
_SECONDARY_PORTS = (22, 25, 1935)  # SSH, SMTP and RTMP, which web applications expose in addition to HTTP
_SERVER_COMMAND = re.compile(
    r"(^|[;&] *|exec |-[a-z]*c |\.sh )(\S*/)?"
    r"(([a-z-]*server|mysqld|mariadbd|postgres|mongod|memcached|nginx|httpd)\b|docker-entrypoint\.sh +-)"
)


def parse_port_entry(value: Any) -> list[ExposedPort]:
    """Return the ports of one entry, or an empty list if its format is unknown."""
    if isinstance(value, dict):
        return _parse_long_port_entry(value)
    match = _PORT_ENTRY.fullmatch(str(value).strip().removeprefix(":"))  # `:80:80` binds to all addresses
    if match is None:
        return []
    return _expand_port_ranges(match["inside"], match["host"], match["protocol"] or "tcp", match["address"] or "")


def _parse_long_port_entry(value: dict[str, Any]) -> list[ExposedPort]:
    entry = as_mapping(value)
    target, published = str(entry.get("target", "")), str(entry.get("published") or "")
    if not re.fullmatch(r"[0-9]+", target) or not re.fullmatch(r"[0-9]*(-[0-9]+)?", published):
        return []
    return _expand_port_ranges(
        target, published, str(entry.get("protocol") or "tcp").lower(), str(entry.get("host_ip") or "")
    )


def _expand_port_ranges(container_port: str, host: str | None, protocol: str, address: str) -> list[ExposedPort]:
    if protocol not in ("tcp", "udp"):
        return []
    kind = PortProtocol.UDP if protocol == "udp" else PortProtocol.TCP
    container_ports, host_ports = _parse_port_range(container_port), _parse_port_range(host) if host else None
    public = bool(host_ports) and address in _ALL_ADDRESSES
    limited_to = "" if address in _ALL_ADDRESSES or _LOOPBACK_ADDRESS.match(address) else address
    return [
        ExposedPort(port, host_ports[n] if host_ports and n < len(host_ports) else None, kind, public, limited_to)
        for n, port in enumerate(container_ports)
    ]


def _parse_port_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first or 0), min(int(last or first or 0), 65535) + 1)


def format_port_entries(ports: list[ExposedPort]) -> list[int | str]:
    """Format ports for services.yml. Three or more consecutive ports become a range."""
    runs: list[list[ExposedPort]] = []
    for port in ports:
        previous = runs[-1][-1] if runs else None
        successor = previous and (previous.protocol, previous.container + 1, (previous.host or 0) + 1)
        if successor == (port.protocol, port.container, port.host):
            runs[-1].append(port)
        else:
            runs.append([port])
    parts = [part for run in runs for part in ([run] if len(run) > 2 else [[port] for port in run])]
    return [_format_port_entry(part[0], part[-1]) for part in parts]


def _format_port_entry(first: ExposedPort, last: ExposedPort) -> int | str:
    host, container_port = (
        f"{a}-{b}" if a != b else f"{a}" for a, b in ((first.host, last.host), (first.container, last.container))
    )
    text = (host if host == container_port else f"{host}:{container_port}") + "/udp" * (first.protocol == PortProtocol.UDP)
    return int(text) if text.isdecimal() else text


@dataclass(frozen=True, slots=True)
class PortReferences:
    """The ports of one service that other settings refer to.

    Attributes:
        in_values: The ports in variables and arguments, which can be rewritten.
        in_files: The mounted files that mention each port. Files are never rewritten.
    """

    in_values: tuple[int, ...]
    in_files: Mapping[int, tuple[str, ...]]

    @property
    def ports(self) -> list[int]:
        """All referenced ports, without duplicates."""
        return list(dict.fromkeys((*self.in_values, *self.in_files)))


def find_port_references(
    services: Iterable[ServiceDraft], read: FileReader, lookup: VariableLookup
) -> dict[str, PortReferences]:
    """Find the references to each service's ports, by service name."""
    drafts = list(services)
    files = {file: _read_text(file, read) for draft in drafts for file in _mounted_files(draft)}
    references = {}
    for draft in drafts:
        in_values = [
            port
            for other in drafts
            for port in (
                *_ports_in_addresses(draft.name, _env_and_argument_values(other)),
                *_ports_in_variables(draft.name, other, lookup),
            )
        ]
        in_files: dict[int, tuple[str, ...]] = {}
        for file, text in files.items():
            for port in dict.fromkeys(_ports_in_addresses(draft.name, [text])):
                in_files[port] = (*in_files.get(port, ()), file)
        references[draft.name] = PortReferences(tuple(in_values), in_files)
    return references


def read_nginx_domains(draft: ServiceDraft, read: FileReader) -> tuple[list[str], list[str]]:
    """Return the domains in the service's nginx configuration files, and the files that configure TLS."""
    files = {file: _read_text(file, read) for file in _mounted_files(draft)}
    names = [name for text in files.values() for group in _NGINX_SERVER_NAME.findall(text) for name in group.split()]
    return list(dict.fromkeys(filter(_DOMAIN.fullmatch, names))), [
        file for file, text in files.items() if _NGINX_TLS.search(text)
    ]


def _mounted_files(draft: ServiceDraft) -> list[str]:
    return [str(entry).partition(":")[0] for entry in draft.keys.get("files", ())]


def _read_text(file: str, read: FileReader) -> str:
    try:
        return read(file).decode(errors="replace")
    except OSError:
        return ""


def _env_and_argument_values(draft: ServiceDraft) -> list[str]:
    argv = [item for key in _ARGV_KEYS for item in draft.keys.get(key, ())]
    return [*draft.variables.values(), *argv]


def _ports_in_addresses(name: str, texts: Iterable[str]) -> Iterator[int]:
    """Yield the ports in addresses such as `db:5432`, but not in `user:password` or `image:tag`."""
    pattern = re.compile(rf"(?<![\w.-]){re.escape(name)}:([0-9]{{2,5}})(?![\w.@])")
    for text in texts:
        yield from (int(port) for port in pattern.findall(text) if int(port) == 25 or 80 <= int(port) < 65536)


def _ports_in_variables(name: str, draft: ServiceDraft, lookup: VariableLookup) -> Iterator[int]:
    """Yield the ports in variable pairs such as `DB_HOST: db` and `DB_PORT: 5432`."""
    for variable in _port_variable_names(name, draft):
        port = str(try_interpolate(draft.variables[variable], lookup))
        port = port.rpartition("-")[2].removesuffix("}")  # the default in ${NAME:-5432}
        if port.isdecimal() and int(port) < 65536:
            yield int(port)


def _port_variable_names(name: str, draft: ServiceDraft) -> list[str]:
    """Return the variables of `draft` that hold the port of the service `name`."""
    variables = draft.variables
    host_variables = [key for key, value in variables.items() if value == name and _HOST_VARIABLE.search(key)]
    names = [_HOST_VARIABLE.sub("port" if key[-1].islower() else "PORT", key) for key in host_variables]
    return [key for key in names if key in variables]


def rewrite_port_references(draft: ServiceDraft, name: str, old: int, new: int) -> bool:
    """Change the port of the service `name` in the variables and arguments of `draft`. Return whether any changed."""
    implicit_port = rf"|(?<=http://){re.escape(name)}(?![\w.:-])" if old == 80 else ""
    pattern = re.compile(rf"(?<![\w.-]){re.escape(name)}:{old}(?![\w.])" + implicit_port)
    port_variables, before = _port_variable_names(name, draft), _env_and_argument_values(draft)
    draft.rewrite_env(
        lambda key, value: str(new) if key in port_variables and value == str(old) else pattern.sub(f"{name}:{new}", value)
    )
    for key in _ARGV_KEYS:
        if key in draft.keys:
            draft.keys[key] = [pattern.sub(f"{name}:{new}", item) for item in draft.keys[key]]
    return before != _env_and_argument_values(draft)


def assign_ports(project: ProjectDraft, read: FileReader, lookup: VariableLookup) -> None:
    """Set `port`, `target_port`, `ports` and `publish` for each service."""
    services = project.services
    references = find_port_references(services, read, lookup)
    allocator = _PortAllocator(
        {
            exposed.host
            for draft in services
            for exposed in draft.exposed_ports
            if exposed.public and exposed.protocol == "tcp" and exposed.host
        }
    )
    main_ports = {
        d.name: None if "schedule" in d.keys else _main_port(d, references[d.name], services, lookup) for d in services
    }
    allocator.preferred = {main_port for main_port in main_ports.values() if main_port is not None}
    # Services that mounted files refer to get their ports first, because files are not rewritten.
    for draft in sorted(services, key=lambda service: not references[service.name].in_files):
        if (main_port := main_ports[draft.name]) is not None:
            _assign_main_port(draft, main_port, allocator, references[draft.name], services)
    _assign_domains(services, main_ports, read)
    for draft in services:
        if main_ports[draft.name] == 443 and "domain" in draft.keys:
            draft.set_key("scheme", "https")
    host_ports = {}
    for draft in services:
        main_port = main_ports[draft.name]
        if main_port is None and draft.is_container and "schedule" not in draft.keys:
            draft.note_decision(
                "port", "not detected; if other services connect to it by name, set the port that it listens on"
            )
        host_ports[draft.name] = _assign_extra_ports(draft, main_port, allocator, references[draft.name], services)
    for draft in services if len(services) > 1 else ():
        _report_moved_ports(draft, host_ports)


def _report_moved_ports(draft: ServiceDraft, host_ports: Mapping[str, Mapping[int, int | None]]) -> None:
    """Report each port that other services can no longer reach under its own number.

    A name resolves to a host, so the old number may even lead to another service. Images and files can contain the address.

    Args:
        host_ports: For each service, the host port of each of its TCP ports.
    """
    own = host_ports[draft.name]
    exposed = [port.container for port in draft.exposed_ports if port.protocol == "tcp"]
    for port in dict.fromkeys([*own, *exposed]):
        if port != own.get(port):
            other = next((name for name, ports in host_ports.items() if name != draft.name and port in ports.values()), "")
            effect = f"can now reach {other} instead" if other else "no longer reaches the service"
            hint = f"use {draft.name}:{own[port]}" if own.get(port) else "give it a free host port under ports"
            draft.note_unsupported("port", f"{draft.name}:{port} {effect}; {hint}")


def _assign_domains(services: Iterable[ServiceDraft], main_ports: Mapping[str, int | None], read: FileReader) -> None:
    """Give each service that published port 80 or 443 a domain, from its nginx.conf or else from a variable."""
    frontends = [
        draft
        for draft in services
        if "domain" not in draft.keys
        and draft.is_container
        and any(
            exposed.host in (80, 443) and exposed.public and exposed.container == main_ports[draft.name]
            for exposed in draft.exposed_ports
        )
    ]
    for draft in frontends:
        variable = "DOMAIN" if len(frontends) == 1 else re.sub(r"\W", "_", f"{draft.name}_DOMAIN".upper())
        names, with_tls = read_nginx_domains(draft, read)
        draft.keys["domain"] = names if len(names) > 1 else names[0] if names else f"${{{variable}}}"
        web = [exposed for exposed in draft.exposed_ports if exposed.public and exposed.host in (80, 443)]
        name = ", ".join(names) or variable
        https_only = not any(exposed.host == 80 for exposed in web)
        draft.note_decision(
            "ports",
            f"{_format_port_list(web)}: the load balancers use these ports; they serve {name} over HTTPS "
            f"and connect to the service over {'HTTPS' if https_only else 'plain HTTP'}",
        )
        if https_only:
            draft.set_key("scheme", "https")
        elif with_tls:
            draft.note_decision("files", f"{', '.join(with_tls)}: remove the TLS configuration and any redirect to HTTPS")


@dataclass(slots=True)
class _PortAllocator:
    """Allocator for TCP ports on the hosts.

    Attributes:
        public: Ports that are published to everyone.
        allocated: Ports that have been assigned to a service.
        preferred: Ports that services listen on, which are reserved for those services.
    """

    public: set[int]
    allocated: set[int] = field(default_factory=set)
    preferred: set[int] = field(default_factory=set)

    def allocate(self, container_port: int, host_ports: Collection[int]) -> int:
        """Allocate the first free port among the container port, the service's own host ports, and 8080-8979."""
        unavailable = self.allocated | (self.public - {*host_ports}) | (self.preferred - {container_port})
        candidates = (container_port, *sorted(host_ports), *range(8080, 8980))
        port: int = next(
            candidate for candidate in candidates if _is_allowed_port(candidate) and candidate not in unavailable
        )
        self.allocated.add(port)
        return port


def _has_same_image(draft: ServiceDraft, other: ServiceDraft) -> bool:
    return other is not draft and all(draft.keys.get(key) == other.keys.get(key) for key in ("image", "build"))


def _main_port(
    draft: ServiceDraft, references: PortReferences, others: Iterable[ServiceDraft], lookup: VariableLookup
) -> int | None:
    """Return the container port that clients most likely connect to, or None if it is unknown."""
    tcp = [exposed.container for exposed in draft.exposed_ports if exposed.protocol == "tcp"]
    web = [
        exposed.container
        for exposed in draft.exposed_ports
        if exposed.protocol == "tcp" and exposed.public and exposed.host == 80
    ]
    defaults = _default_image_ports(draft) if _is_server(draft) else []
    referenced = [port for port in references.ports if not tcp or port in (*tcp, *defaults)]
    if not (tcp or defaults or referenced) and not any(_has_same_image(draft, other) for other in others):
        defaults = _ports_from_env(draft, lookup)
    primary = [port for port in tcp if port not in _SECONDARY_PORTS]
    known = [*referenced, *web, *primary, *defaults, *tcp]
    checked = [draft.checked_port] if draft.checked_port and (not known or draft.checked_port in known) else []
    return draft.listen_port or next(iter([*referenced, *web, *checked, *known]), None)


def _default_image_ports(draft: ServiceDraft) -> list[int]:
    """Guess the image's default port from its name or its data directory."""
    name, _, tag = str(draft.keys.get("image", "")).partition("@")[0].rpartition("/")[2].partition(":")
    if "fpm" in tag:
        return [9000]
    if name in _DEFAULT_PORT_BY_IMAGE:
        return [_DEFAULT_PORT_BY_IMAGE[name]]
    targets = [str(volume).split(":")[1] for volume in draft.keys.get("volumes", ()) if ":" in str(volume)]
    return [
        port
        for directory, port in _DEFAULT_PORT_BY_DATA_DIR.items()
        if any(target.startswith(directory) for target in targets)
    ]


def _ports_from_env(draft: ServiceDraft, lookup: VariableLookup) -> list[int]:
    """Return the ports in the service's PORT, HTTP_PORT, LISTEN_PORT and <SERVICE>_PORT variables."""
    names = ("PORT", "HTTP_PORT", "LISTEN_PORT", re.sub(r"\W", "_", f"{draft.name}_PORT".upper()))
    values = [str(try_interpolate(draft.variables[name], lookup)) for name in names if name in draft.variables]
    return [int(value) for value in values if value.isdecimal() and 0 < int(value) < 65536]


def _is_server(draft: ServiceDraft) -> bool:
    """Return whether the service runs the image's server rather than a tool such as pg_dump."""
    argv = [*draft.keys.get("entrypoint", ()), *draft.keys.get("args", ())]
    return not argv or argv[0].startswith("-") or bool(_SERVER_COMMAND.search(" ".join(argv)))


def _assign_main_port(
    draft: ServiceDraft,
    container_port: int,
    allocator: _PortAllocator,
    references: PortReferences,
    services: Iterable[ServiceDraft],
) -> None:
    host_ports = {
        exposed.host
        for exposed in draft.exposed_ports
        if exposed.container == container_port and exposed.protocol == "tcp" and exposed.host
    }
    draft.keys["port"] = port = allocator.allocate(container_port, host_ports)
    local = {
        exposed.host
        for exposed in draft.exposed_ports
        if exposed.container == container_port and exposed.protocol == "tcp" and exposed.host
        if not exposed.public and not exposed.address
    }
    if old := sorted(local - {port}):
        draft.note_decision("ports", f"the port on its own host changed from {old[0]} to {port}")
    if port == container_port:
        return
    if not draft.is_container or draft.keys.get("network") == "host":
        draft.note_decision(
            "port", f"{container_port} is already in use on the hosts; configure the program to listen on {port}"
        )
        return
    draft.keys["target_port"] = container_port
    _update_clients(draft, container_port, port, references, services)


def _update_clients(
    draft: ServiceDraft, old: int, new: int, references: PortReferences, services: Iterable[ServiceDraft]
) -> None:
    """Update the other services after a port has changed, and note the files that the operator must edit."""
    for other in services:
        if other is not draft and rewrite_port_references(other, draft.name, old, new):
            draft.note_decision(
                "port",
                f"the address is now {draft.name}:{new}, because {old} is already in use on the hosts; "
                f"{other.name} was updated",
            )
    if files := references.in_files.get(old):
        draft.note_decision(
            "port", f"{', '.join(files)}: change {draft.name}:{old} to {draft.name}:{new}, because {old} is already in use"
        )


def _is_allowed_port(port: int) -> bool:
    try:
        ports.validate_service_port(port)
    except Invalid:
        return False
    return True


def _assign_extra_ports(
    draft: ServiceDraft,
    main_port: int | None,
    allocator: _PortAllocator,
    references: PortReferences,
    services: Iterable[ServiceDraft],
) -> dict[int, int | None]:
    """Put the remaining public ports in `publish`, and the cluster-internal ones in `ports`.

    Returns:
        The host port of each TCP port of the service, including the main port.
    """
    public, closed = [exposed for exposed in draft.exposed_ports if exposed.public], list[ExposedPort]()
    for address in dict.fromkeys(exposed.address for exposed in draft.exposed_ports if exposed.address):
        limited = [replace(p, host=p.host or p.container) for p in draft.exposed_ports if p.address == address]
        draft.note_unsupported(
            "ports",
            f"{_format_port_list(limited)} was open only on {address}; it is not published, which would open it to all",
        )
    if public and database_data_directory(str(draft.keys.get("image", ""))):
        draft.note_decision(
            "ports",
            f"{_format_port_list(public)} was public and is now reachable only within the cluster. "
            f"Set publish: {_format_port_list(public)} to open it again",
        )
        public, closed = [], public
        allocator.public -= {exposed.host or 0 for exposed in closed}
    if "domain" in draft.keys:
        if any(exposed.container == main_port and exposed.host not in (80, 443) for exposed in public):
            draft.note_decision(
                "ports", "the service is reachable through its domain; use publish to also open the port to everyone"
            )
        public = [exposed for exposed in public if exposed.container != main_port]
    web = [exposed for exposed in public if exposed.host in (80, 443) and exposed.protocol == "tcp"]
    if web and "domain" not in draft.keys:
        draft.note_decision(
            "ports", f"{_format_port_list(web)}: the load balancers use these ports; set domain: NAME to serve it over HTTPS"
        )
    reserved = [
        exposed
        for exposed in public
        if exposed not in web and exposed.protocol == "tcp" and not _is_allowed_port(exposed.host or 0)
    ]
    if reserved:
        draft.note_unsupported(
            "ports", f"{_format_port_list(reserved)}: reserved on the hosts; choose another port under publish"
        )
    if published := [exposed for exposed in public if exposed not in web and exposed not in reserved]:
        draft.keys["publish"] = format_port_entries(published)
    # These need no internal port: they are published under the same number, or nothing refers to them.
    covered = {
        (exposed.protocol, exposed.container)
        for exposed in published
        if exposed.host == exposed.container or exposed.container not in references.ports
    }
    internal = {
        (exposed.protocol, exposed.container): None
        for exposed in draft.exposed_ports
        if exposed in closed or not exposed.public
    }
    internal |= {(PortProtocol.TCP, port): None for port in references.ports}
    assigned = _assign_internal_ports(
        draft,
        [exposed for exposed in internal if exposed not in covered and exposed != (PortProtocol.TCP, main_port)],
        allocator,
        references,
        services,
    )
    host_ports = {exposed.container: exposed.host for exposed in (*published, *assigned) if exposed.protocol == "tcp"}
    if main_port is not None and host_ports.get(main_port) != main_port:
        host_ports[main_port] = draft.keys["port"]
    for route in draft.keys.get("routes", ()):
        if "port" in route:  # the input names the port in the container, and services.yml the one on the host
            route["port"] = host_ports.get(route["port"], route["port"])
    return host_ports


def _assign_internal_ports(
    draft: ServiceDraft,
    ports: Iterable[tuple[PortProtocol, int]],
    allocator: _PortAllocator,
    references: PortReferences,
    services: Iterable[ServiceDraft],
) -> list[ExposedPort]:
    """Set `ports` for cluster-internal ports, and return them. Each keeps its number unless another service has it."""
    assigned = []
    needed = {*references.ports, *(route.get("port") for route in draft.keys.get("routes", ()))}
    for protocol, container_port in ports:
        if protocol == PortProtocol.UDP:
            assigned.append(ExposedPort(container_port, container_port, protocol))
        elif container_port in needed or (
            _is_allowed_port(container_port) and container_port not in allocator.allocated | allocator.public
        ):
            port = allocator.allocate(container_port, ())
            assigned.append(ExposedPort(container_port, port))
            if port != container_port:
                _update_clients(draft, container_port, port, references, services)
    if assigned:
        draft.keys["ports"] = format_port_entries(assigned)
    return assigned


def _format_port_list(ports: list[ExposedPort]) -> str:
    return "[" + ", ".join(map(str, format_port_entries(ports))) + "]"
