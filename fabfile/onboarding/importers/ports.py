"""Convert the ports of imported services.

Compose and Kamal write ports as `8080:80`, `127.0.0.1:5432:5432`, `6000-6010:6000-6010/udp`, or in the long syntax.

Other services reach every port of a service by its name, so only published ports and the ports of routes need a decision.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from nexus_agents.protocol.spec import PortMapping, PortProtocol

from ...config.services.keys.ports import MAX_PORTS_IN_RANGE, reserved_for
from ...config.yaml.interpolation import VariableLookup
from .model import ACCESS_KEYS, ExposedPort, ProjectDraft, ProjectFiles, ServiceDraft, as_mapping
from .units import to_number
from .values import try_interpolate

_PORT_ENTRY = re.compile(
    r"(?:(?P<address>\[[^\]]*\]|[0-9]+(?:\.[0-9]+){3}|localhost|[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*(?=:[0-9-]*:)):)?"
    r"(?:(?P<host>[0-9]*(?:-[0-9]+)?):)?"
    r"(?P<inside>[0-9]+(?:-[0-9]+)?)(?:/(?P<protocol>tcp|udp))?",
    re.IGNORECASE,
)
_ADDRESS_SYNONYMS = {"0.0.0.0": "", "localhost": "127.0.0.1"}  # noqa: S104  only compared
_WEB_PORTS = (80, 443)

_NGINX_SERVER_NAME = re.compile(r"^\s*server_name\s+([^;]+);", re.MULTILINE)
_DOMAIN = re.compile(r"[a-z0-9-]+(\.[a-z0-9-]+)*\.[a-z][a-z0-9-]+")
_NGINX_TLS = re.compile(r"^\s*(listen\s[^;]*\bssl\b|ssl_certificate\s)", re.MULTILINE)

# HTTP ports of well-known images. A proxy reads the port from the image if its configuration names none.
_HTTP_PORT_BY_IMAGE = {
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
    "mailpit": 8025,
    "peertube": 9000,
}
_SECONDARY_PORTS = (22, 25, 1935)  # SSH, SMTP and RTMP, which web applications expose in addition to HTTP


def parse_port_entry(value: Any) -> list[ExposedPort]:
    """Return the ports of one entry, or an empty list if its format is unknown."""
    if isinstance(value, dict):
        return _parse_long_port_entry(value)
    match = _PORT_ENTRY.fullmatch(re.sub(r"^:(?!:.*:.*:)", "", str(value).strip()))  # `:80:80` binds to all addresses
    if match is None:
        return []
    return _expand_port_ranges(match["inside"], match["host"], (match["protocol"] or "tcp").lower(), match["address"] or "")


def _parse_long_port_entry(value: dict[str, Any]) -> list[ExposedPort]:
    entry = as_mapping(value)
    target, published = (to_number(str(entry.get(key) or "")) for key in ("target", "published"))
    if not re.fullmatch(r"[0-9]+", target) or not re.fullmatch(r"[0-9]*(-[0-9]+)?", published):
        return []
    return _expand_port_ranges(
        target, published, str(entry.get("protocol") or "tcp").lower(), str(entry.get("host_ip") or "")
    )


def _expand_port_ranges(container_port: str, host: str | None, protocol: str, address: str) -> list[ExposedPort]:
    if protocol not in ("tcp", "udp"):
        return []
    kind = PortProtocol.UDP if protocol == "udp" else PortProtocol.TCP
    host_ports = _parse_port_range(host or "")
    address = _ADDRESS_SYNONYMS.get(address, address.strip("[]"))
    return [
        ExposedPort(port, (host_ports[n] or None) if n < len(host_ports) else None, kind, address)
        for n, port in enumerate(_parse_port_range(container_port))
    ]


def _parse_port_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first or 0), min(int(last or first or 0), 65535) + 1)


def format_port_entries(ports: list[ExposedPort]) -> list[int | str]:
    """Format ports for services.yml. Three or more consecutive ports become a range."""
    runs: list[list[ExposedPort]] = []
    for port in ports:
        last = runs[-1][-1] if runs and len(runs[-1]) < MAX_PORTS_IN_RANGE else None
        if last and port == replace(last, container=last.container + 1, host=(last.host or 0) + 1):
            runs[-1].append(port)
        else:
            runs.append([port])
    parts = [part for run in runs for part in ([run] if len(run) > 2 else [[port] for port in run])]
    return [_format_port_entry(part[0], part[-1]) for part in parts]


def _format_port_entry(first: ExposedPort, last: ExposedPort) -> int | str:
    host, container_port = (
        f"{a}-{b}" if a != b else f"{a}" for a, b in ((first.host, last.host), (first.container, last.container))
    )
    text = host if host == container_port else f"{host}:{container_port}"
    if first.address:
        address = f"[{first.address}]" if ":" in first.address else first.address
        text = f"{address}:{host}:{container_port}"
    if first.protocol == PortProtocol.UDP:
        text += "/udp"
    return int(text) if text.isdecimal() else text


def read_nginx_domains(draft: ServiceDraft, project_files: ProjectFiles) -> tuple[list[str], list[str]]:
    """Return the domains in the service's nginx configuration files, and the files that configure TLS."""
    files = {file: _read_nginx_file(file, project_files) for file in _mounted_files(draft)}
    names = [name for text in files.values() for group in _NGINX_SERVER_NAME.findall(text) for name in group.split()]
    return list(dict.fromkeys(filter(_DOMAIN.fullmatch, names))), [
        file for file, text in files.items() if _NGINX_TLS.search(text)
    ]


def _mounted_files(draft: ServiceDraft) -> list[str]:
    return [str(entry).partition(":")[0] for entry in draft.keys.get("files", ())]


def _read_nginx_file(file: str, project_files: ProjectFiles) -> str:
    """Return the text of a mounted file if it configures an nginx server. Other mounted files can be binary."""
    try:
        is_nginx = re.search(rb"(?m)^\s*(server_name|listen|ssl_certificate)\s", project_files.read(file))
    except OSError:
        return ""
    return project_files.text_of(file) if is_nginx else ""


def convert_ports(project: ProjectDraft, project_files: ProjectFiles, lookup: VariableLookup) -> None:
    """Set `port`, `ports` and `publish` for each service, and `domain` for those that published port 80 or 443."""
    services = [draft for draft in project.services if draft.keys.get("network") != "none"]
    for draft in services:
        if draft.keys.get("network") == "host":
            _use_host_ports(draft)
        if "schedule" not in draft.keys and (port := _main_port(draft, lookup)):
            draft.keys["port"] = port
    _assign_domains(services, project_files)
    for draft in services:
        if draft.keys.get("port") == 443 and "domain" in draft.keys:
            draft.keys["scheme"] = "https"
        _set_port_lists(draft)


def _use_host_ports(draft: ServiceDraft) -> None:
    """On the host's network, Docker ignores port mappings, and the program's own ports are open."""
    draft.exposed_ports = [replace(port, host=port.host and port.container) for port in draft.exposed_ports]
    if "schedule" not in draft.keys:
        draft.note_decision(
            "network", "host: the firewall opens only port and ports to the cluster, and only publish to other clients"
        )


def _assign_domains(services: Iterable[ServiceDraft], project_files: ProjectFiles) -> None:
    """Give each service that published port 80 or 443 a domain, from its nginx.conf or else from a variable."""
    frontends = [
        draft
        for draft in services
        if "domain" not in draft.keys
        and draft.is_container
        and any(_is_web_port(exposed) and exposed.container == draft.keys.get("port") for exposed in draft.exposed_ports)
    ]
    for draft in frontends:
        variable = "DOMAIN" if len(frontends) == 1 else re.sub(r"\W", "_", f"{draft.name}_DOMAIN".upper())
        names, with_tls = read_nginx_domains(draft, project_files)
        draft.keys["domain"] = names if len(names) > 1 else names[0] if names else f"${{{variable}}}"
        web = [exposed for exposed in draft.exposed_ports if _is_web_port(exposed)]
        name = ", ".join(names) or variable
        https_only = not any(exposed.host == 80 for exposed in web)
        draft.note_decision(
            "ports",
            f"{format_port_list(web)}: the load balancers use these ports; they serve {name} over HTTPS "
            f"and connect to the service over {'HTTPS' if https_only else 'plain HTTP'}",
        )
        if https_only:
            draft.keys["scheme"] = "https"
        elif with_tls:
            draft.note_decision("files", f"{', '.join(with_tls)}: remove the TLS configuration and any redirect to HTTPS")


def _is_web_port(port: ExposedPort) -> bool:
    return port.public and port.host in _WEB_PORTS


def _main_port(draft: ServiceDraft, lookup: VariableLookup) -> int | None:
    """Return the port that the service's domain most likely leads to.

    A service without a domain gets no guessed `port`: that key also sets $PORT and a health check, which Docker does not.
    """
    tcp = [port for port in draft.exposed_ports if port.protocol == PortProtocol.TCP]
    web = [port.container for number in _WEB_PORTS for port in tcp if port.public and port.host == number]
    if not web and "domain" not in draft.keys:
        return draft.listen_port
    listed = [port.container for port in tcp]
    checked = [draft.checked_port] if draft.checked_port in listed else []
    primary = [port for port in listed if port not in _SECONDARY_PORTS]
    guessed = [*_ports_from_env(draft, lookup), _HTTP_PORT_BY_IMAGE.get(draft.image_name), draft.checked_port]
    return next(filter(None, (draft.listen_port, *web, *checked, *primary, *guessed, *listed)), None)


def _ports_from_env(draft: ServiceDraft, lookup: VariableLookup) -> list[int]:
    """Return the ports in the service's PORT, HTTP_PORT, LISTEN_PORT and <SERVICE>_PORT variables."""
    names = ("PORT", "HTTP_PORT", "LISTEN_PORT", re.sub(r"\W", "_", f"{draft.name}_PORT".upper()))
    values = [str(try_interpolate(draft.variables[name], lookup)) for name in names if name in draft.variables]
    return [int(value) for value in values if value.isdecimal() and 0 < int(value) < 65536]


def _set_port_lists(draft: ServiceDraft) -> None:
    """Set `publish`, and list the other exposed ports in `ports`."""
    published = _ports_to_publish(draft)
    if published:
        draft.keys["publish"] = format_port_entries(published)
    routed = {route.get("port") for route in draft.keys.get("routes", ())}
    covered = {port.unpublished() for port in published if port.container not in routed}
    covered.add(ExposedPort(draft.keys.get("port", 0)))
    others = [port for port in dict.fromkeys(port.unpublished() for port in draft.exposed_ports) if port not in covered]
    if others and "schedule" not in draft.keys:
        draft.keys["ports"] = format_port_entries([replace(port, host=port.container) for port in others])


def _ports_to_publish(draft: ServiceDraft) -> list[ExposedPort]:
    """Return the input's published ports that stay published, and add a note about the others."""
    remaining = list(dict.fromkeys(port for port in draft.exposed_ports if port.host))

    def withhold(matches: Callable[[ExposedPort], object]) -> str:
        withheld = list(filter(matches, remaining))
        remaining[:] = [port for port in remaining if not matches(port)]
        return format_port_list(withheld) if withheld else ""

    if "domain" in draft.keys:
        withhold(_is_web_port)  # the load balancers serve the domain on these
        if withhold(lambda port: port.public and port.unpublished() == ExposedPort(draft.keys.get("port", 0))):
            draft.note_decision(
                "ports", "the service is reachable through its domain; use publish to also open the port to everyone"
            )
    routes = (draft.keys, *draft.keys.get("routes", ()))
    if any(route.get(key) for route in routes for key in ACCESS_KEYS):
        routed = {ExposedPort(route.get("port", 0)) for route in routes}
        if ports := withhold(lambda port: port.unpublished() in routed and not port.address.startswith("127.")):
            draft.note_decision("ports", f"{ports}: not published, because that would bypass the restriction of a route")
    if ports := withhold(lambda port: ":" in port.address):
        draft.note_unsupported("ports", f"{ports}: a port cannot be published on an IPv6 address")
    if ports := withhold(lambda p: reserved_for(PortMapping(host=p.host or 0, container=p.container, protocol=p.protocol))):
        draft.note_unsupported("ports", f"{ports}: reserved on the hosts; choose another port under publish", required=True)
    for address in dict.fromkeys(port.address for port in remaining if port.address and port.address[:4] != "127."):
        draft.note_decision("ports", f"{address} must be an address of the worker; use labels to select that worker")
    return remaining


def format_port_list(ports: list[ExposedPort]) -> str:
    """Format ports as a YAML list, for a note."""
    return "[" + ", ".join(map(str, format_port_entries(ports))) + "]"
