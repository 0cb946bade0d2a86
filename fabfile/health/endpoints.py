"""List the URLs and published ports of services. They come from the configuration; `url_checks` requests them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import PortProtocol

from ..common.errors import InputError
from ..config.model.cluster import Cluster, Host
from ..config.model.ports import port_ranges_by_protocol
from ..config.model.service import Service, Services
from ..session.ssh.openssh import SshConfigError, resolve_ssh_settings


def endpoint_lines(cluster: Cluster, services: Services, deployed: Iterable[Route]) -> list[str]:
    """Return an aligned line for each route and published port: `web  https://example.org/`.

    Args:
        deployed: The published routes, which also have the maintenance pages that an operator has turned on.
    """
    closed = {route.service for route in deployed if route.maintenance_page is not None}
    public = {host.name: public_address(cluster, host) for host in cluster.hosts}
    balancers = [public[host.name] for host in cluster.hosts_with_role("loadbalancer")]
    rows = []
    for service in services:
        workers = [public[host.name] for host in cluster.hosts if service.can_run_on(host)]
        urls = _urls(service, balancers, in_maintenance=service.name in closed)
        rows += [(service.name, text) for text in (*urls, *_ports(service, balancers, workers))]
    width = max((len(name) for name, _ in rows), default=0)
    return [f"{name:<{width}}  {text}" for name, text in rows]


def route_urls(cluster: Cluster, routes: Iterable[Route]) -> dict[str, list[str]]:
    """Return the URLs of deployed routes by service. A route without a domain uses the first load balancer's address."""
    urls: dict[str, list[str]] = {}
    for balancer in cluster.hosts_with_role("loadbalancer")[:1]:
        address = public_address(cluster, balancer)
        for route in routes:
            url = route_url(route.domain, route.path, address, in_maintenance=route.maintenance_page is not None)
            urls.setdefault(route.service, []).append(url)
    return urls


def public_address(cluster: Cluster, host: Host) -> str:
    """Return the address that SSH connects to, with IPv6 in brackets. The host's own address can be private."""
    name = host.ssh
    with suppress(InputError, SshConfigError):  # such a host is already reported as unreachable
        name = resolve_ssh_settings(cluster.ssh, host.ssh, host.user, host.port).hostname
    return f"[{name}]" if ":" in name else name


def _urls(service: Service, balancers: list[str], *, in_maintenance: bool) -> Iterator[str]:
    for route in service.all_routes if balancers else ():
        yield route_url(route.domain, route.path, balancers[0], in_maintenance=in_maintenance)


def route_url(domain: str, path: str, balancer: str, *, in_maintenance: bool = False) -> str:
    """Return a route's URL. The domain `*` is served over plain HTTP at `balancer`, a `public_address`."""
    origin = f"http://{balancer}" if domain == "*" else f"https://{domain}"
    return f"{origin}{path}{' (in maintenance)' if in_maintenance else ''}"


def _ports(service: Service, balancers: list[str], workers: list[str]) -> Iterator[str]:
    by_address: dict[str, list[tuple[PortProtocol, int]]] = {}
    for port in service.spec().ports:
        if port.public and (hosts := balancers[:1] if port.on_balancers else workers):
            address = port.address or (hosts[0] if len(hosts) == 1 else "")
            by_address.setdefault(address, []).append((port.protocol, port.host))
    for address, ports in by_address.items():
        for protocol, spans in port_ranges_by_protocol(ports):
            for span in spans:
                yield f"{protocol}://{address}:{span}" if address else f"port {span}/{protocol} on the workers that run it"
