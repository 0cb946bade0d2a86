"""Check and describe what a deploy changes in the public DNS records. The provider is not contacted."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from nexus_agents.protocol.dns import managed_domains
from nexus_agents.protocol.network import DesiredHosts
from nexus_agents.protocol.routes import Route

from ...common.errors import InputError
from ...config.model.cluster import Cluster, Host
from ...config.model.service import Published
from ...session.facts.addresses import HostAddress, public_addresses


def check_public_addresses(cluster: Cluster, selected: Iterable[Host], addresses: Mapping[str, HostAddress]) -> None:
    """Raise InputError if `dns` is set and a selected load balancer has no address for the records."""
    if problems := [
        f"hosts.{host.name}.public: is required with `dns`, because no public IPv4 address was detected"
        for host in selected
        if cluster.dns and host.has_role("loadbalancer") and not public_addresses(cluster, host, addresses[host.name])
    ]:
        raise InputError(problems, f"set the address that users connect to in {cluster.source.name}: `public: 203.0.113.7`")


def route_domains(routes: Iterable[Route], zones: tuple[str, ...] = ()) -> list[str]:
    """Return the routes' DNS names, sorted. With `zones`, only the names in them."""
    return managed_domains((domain for route in routes for domain in route.domains), zones)


def may_adopt(cluster: Cluster, changed_hosts: Iterable[str]) -> bool:
    """Return whether a deploy can take over existing records. The setting only takes effect on the managers."""
    dns = cluster.dns
    return bool(dns and (dns.adopt or dns.adopt_from)) and any(cluster.host(n).has_role("manager") for n in changed_hosts)


def diff_records(cluster: Cluster, published: Published, planned: Published) -> Iterator[str]:
    """Yield a line for each domain whose records change, assuming that all load balancers are healthy."""
    old_addresses, addresses = _join_addresses(published.hosts), _join_addresses(planned.hosts)
    if not (cluster.dns and addresses):
        if old_addresses and not addresses:
            yield "! the records are no longer updated, and keep their last addresses"
        return
    old_routes, routes = published.routes, planned.routes
    before, managed = route_domains(old_routes) if old_addresses else [], route_domains(routes, cluster.dns.zones)
    for domain in route_domains(routes):
        if domain not in managed:
            if domain not in before:
                yield f"! {domain} is outside dns.zones, so its records are not updated"
        elif domain not in before:
            note = " (replaces its existing records)" if domain in cluster.dns.adopt else ""
            yield f"+ {domain} → {addresses}{note}"
        elif addresses != old_addresses:
            yield f"~ {domain} → {addresses}"
    yield from (f"- {domain}" for domain in managed_domains(before, cluster.dns.zones) if domain not in managed)


def _join_addresses(hosts: DesiredHosts | None) -> str:
    return ", ".join(sorted({ip for host in hosts.hosts.values() for ip in host.public_addresses})) if hosts else ""
