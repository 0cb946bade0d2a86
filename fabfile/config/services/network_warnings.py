"""Warn about connections that a service's settings expect but cannot get, and about those that bypass access control."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nexus_agents.protocol.applications import qualified_name
from nexus_agents.protocol.network import DEFAULT_NETWORK, HOST_NAMES
from nexus_agents.protocol.spec import NetworkMode, PortProtocol

from ..model.cluster import Cluster
from ..model.service import Service, Services

_LOOPBACK = r"(?:localhost|127\.0\.0\.1|\[::1\])"
_LOOPBACK_PORT = re.compile(rf"(?<![\w.-]){_LOOPBACK}:([0-9]{{1,5}})\b")
_LOOPBACK_BACKEND_URL = re.compile(
    rf"\b(postgres|mysql|mariadb|redis|amqp|mongodb|smtp)[\w+]*://([^/\s]*@)?{_LOOPBACK}(?![\w.-])"
)
_BACKEND_HOST_VARIABLE = re.compile(r"(.*_)?(DB|DATABASE|PG|POSTGRES|MYSQL|REDIS|MONGO|SMTP|MAIL)_*HOST(NAME)?", re.I)
_MAX_LISTED_SERVICES = 3

_Warnings = Iterator[tuple[tuple[str, ...], str]]


def find_network_warnings(service: Service, services: Services, cluster: Cluster) -> _Warnings:
    """Yield (key path, message), with the path relative to the service."""
    if service.is_static_site:
        return
    others = [other for other in services if other.name != service.name and not other.is_static_site]
    yield from _localhost_warnings(service, others)
    yield from _bypass_warnings(service, others)
    yield from _shadowed_domain_warnings(service, services)
    if any(port.on_balancers for port in service.ports) and not cluster.hosts_with_role("loadbalancer"):
        yield ("publish",), "no host has the role loadbalancer, so the ports with via: loadbalancers are not open"


def can_connect(client: Service, server: Service) -> bool:
    """Return whether their networks allow the connection."""
    if NetworkMode.NONE in (client.network, server.network):
        return False
    if server.uses_host_ports:
        return not client.internal
    return client.uses_host_ports or not {*client.networks}.isdisjoint(server.networks)


def _port_targets(service: Service) -> dict[int, int]:
    """Return the instance's port for each declared TCP port of the service's address."""
    main = {service.port: service.target_port or service.port} if service.port else {}
    return {p.host: p.container for p in service.ports if p.protocol == PortProtocol.TCP and not p.public} | main


def _localhost_warnings(service: Service, others: list[Service]) -> _Warnings:
    """Warn about settings that expect another program on localhost. Values are not quoted, because they may be secret."""
    own_ports = {*_port_targets(service).values(), *(n for port in service.ports for n in (port.host, port.container))}
    settings: dict[tuple[str, ...], str] = {
        **{("env", name): value for name, value in service.env.items()},
        **{("env", name): "".join(parts[::2]) for name, parts in service.secret_env.items()},
        ("args" if service.image else "command",): " ".join(service.command or ()),
    }
    for key, text in settings.items():
        ports = {int(port) for port in _LOOPBACK_PORT.findall(text)}
        if ports and ports <= own_ports:
            continue
        servers = (
            (other.short_name, port)
            for port in sorted(ports - own_ports)
            for other in others
            if port in _port_targets(other) and not (service.uses_host_ports and port in other.tcp_ports())
        )
        names_backend = _BACKEND_HOST_VARIABLE.fullmatch(key[-1]) and re.fullmatch(rf"{_LOOPBACK}(:[0-9]+)?", text)
        if server := next(servers, None):
            yield key, "localhost:{1} does not lead to the service {0}; use {0}:{1}".format(*server)
        elif not service.uses_host_ports and (names_backend or _LOOPBACK_BACKEND_URL.search(text)):
            yield key, f"localhost is the instance itself; use the name of a service, or {HOST_NAMES[0]} for the host"


def _bypass_warnings(service: Service, others: list[Service]) -> _Warnings:
    """Warn if other services can reach a route's port without the load balancers, which enforce its access control."""
    restricted = [route for route in service.all_routes if route.is_restricted]
    if not restricted:
        return
    problem = f"{restricted[0].domain}{restricted[0].path} is restricted"
    # Sharing a named network is a decision; sharing the default one is not.
    default = qualified_name(service.app, DEFAULT_NETWORK)
    clients = [
        other for other in others if can_connect(other, service) and {*other.networks} & {*service.networks} <= {default}
    ]
    if clients:
        names = ", ".join(client.short_name for client in clients[:_MAX_LISTED_SERVICES])
        if len(clients) > _MAX_LISTED_SERVICES:
            names += f" and {len(clients) - _MAX_LISTED_SERVICES} more"
        on_host = any(party.uses_host_ports for party in (service, *clients))
        hint = "use networks to separate them" + (", which has no effect on the host's network" if on_host else "")
        key = "domain" if restricted[0] is service.route else "routes"
        yield (key,), f"{problem}, but {names} can connect to the service directly; {hint}"


def _shadowed_domain_warnings(service: Service, services: Services) -> _Warnings:
    for name in dict.fromkeys(filter(None, (*service.aliases, service.hostname))):
        if any(name in (route.domain, *route.aliases) for other in services for route in other.all_routes):
            key = "hostname" if name == service.hostname else "aliases"
            yield (key,), f"inside services, {name} resolves to this service instead of the load balancers that serve HTTPS"
