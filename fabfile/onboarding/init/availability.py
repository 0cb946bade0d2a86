"""Name the single points of failure that remain in a proposal, each with its remedy. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from nexus_agents.protocol.dns import managed_domains
from nexus_agents.protocol.spec import writes_data

from ...config.model.cluster import Cluster, Role
from ...config.model.service import Service, Services
from .databases import POSTGRES, REDIS, database_of_image
from .model import ANY_DOMAIN, SinglePoint

_REDUNDANT_COUNTS: Mapping[Role, int] = {"manager": 3, "worker": 2, "loadbalancer": 2}


def manual_domains(cluster: Cluster, domains: Sequence[str]) -> list[str]:
    """Return the domains whose DNS records the operator must maintain."""
    automatic = managed_domains(domains, cluster.dns.zones) if cluster.dns else []
    return [name for name in managed_domains(domains, ()) if name not in automatic]


def cluster_points(cluster: Cluster, domains: Sequence[str]) -> Iterator[SinglePoint]:
    """Yield the single points of failure in the host roles, and in how clients find the load balancers."""
    for role, needed in _REDUNDANT_COUNTS.items():
        if 0 < len(hosts := cluster.hosts_with_role(role)) < needed:
            names = ", ".join(host.name for host in hosts)
            yield SinglePoint(
                names, f"too few hosts have the role {role}", f"give it to {needed} hosts: docs/guides/high-availability.md"
            )
    if len(cluster.hosts_with_role("loadbalancer")) < 2:
        return
    if set(domains) == {ANY_DOMAIN}:
        yield SinglePoint("URL", "it has the address of one host", "set a domain: docs/guides/domains.md")
    elif manual_domains(cluster, domains):
        cause = "clients that try only one address fail until a dead one is removed"
        yield SinglePoint(
            "DNS", cause, "set dns in hosts.yml to automate that: docs/guides/high-availability.md#set-up-dns-failover"
        )


def service_points(services: Services, reasons: Mapping[str, str]) -> Iterator[SinglePoint]:
    """Yield the single points of failure among the services. `reasons` is `Application.single_reasons`."""
    backends = {name for service in services if service.all_routes for name in service.depends_on}
    for service in (service for service in services if not service.replicas.is_zero):
        name = service.short_name
        paths = [mount.target for mount in service.volumes if writes_data(mount) and not mount.shared]
        is_built_server = service.image_build and (service.port or not service.command)
        is_web = service.all_routes or is_built_server or service.name in backends
        is_single = service.replicas.min == 1 and not service.replicas.all
        reason = f"; {reasons[name]}" if name in reasons else ""
        if service.postgres:
            if service.postgres.members == 1:
                remedy = f"{'fix that, then ' if reason else ''}set replicas to 3: docs/guides/postgres.md"
                yield SinglePoint(name, f"one member{reason}", remedy)
        elif service.pinned_volumes and all(m.source in services.standby_volumes for m in service.volumes if writes_data(m)):
            continue
        elif paths or service.pinned_volumes:
            yield SinglePoint(name, f"only one host has {', '.join(paths) or 'its volume'}", _volume_remedy(service))
        elif is_web and is_single:
            cause = f"one instance{reason or '; init cannot tell whether two can run together'}"
            yield SinglePoint(name, cause, "set replicas: 2 if it keeps no local state and migrates only in release")


def _volume_remedy(service: Service) -> str:
    database = database_of_image(service.image or "")
    if database is POSTGRES:
        return "move it to the `postgres` key, and replicate it: docs/guides/postgres.md"
    standby = "with three managers, give it a standby: docs/guides/volumes.md#give-a-volume-a-standby"
    if database is REDIS:
        return f"if it is only a cache, remove its volumes{', backup and restore' if service.backup else ''}; or, {standby}"
    return standby
