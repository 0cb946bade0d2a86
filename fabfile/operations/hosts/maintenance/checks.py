"""Decide whether a host or a unit may go down, and in which order.

A host may go down for a reboot or an update only while the other hosts are healthy, and the services that were healthy
have recovered. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from nexus_agents.protocol import naming

from ....common.errors import RefusedError
from ....common.refusals import Refusal
from ....config.model.cluster import Host
from ....health.model import ClusterHealth, HostHealth
from ....health.services import ServiceHealth
from ....session.consul_client.quorum import Quorum
from ....session.facts.paths import MANAGED_UNITS

CONSUL_UNIT = "consul.service"
ORCHESTRATOR_UNIT = "nexus-orchestrator.service"
CADDY_UNIT = "caddy.service"
FIREWALL_UNIT = "nexus-firewall.service"
_INSTANCE_UNIT_PREFIX = "nexus-svc-"
_CONTAINER_ENGINE_UNITS = ("docker.service", "docker.socket", "containerd.service")


def healthy_revisions(services: Iterable[ServiceHealth]) -> dict[str, str]:
    """Return the revision of each service that has all its instances, none of them unhealthy or in a crash loop."""
    stable = (service for service in services if not any(i.restarts and i.restarts.crash_loop for i in service.instances))
    return {service.name: service.revision for service in stable if not any(_service_blockers(service, "", False))}


def broken_elsewhere(services: Iterable[ServiceHealth], name: str) -> tuple[str, ...]:
    """Return the services with a problem that the loss of this host does not explain."""
    return tuple(
        service.name
        for service in services
        if any(_service_blockers(service, name, True)) or any(instance.stuck for instance in service.instances)
    )


def maintenance_blockers(
    health: ClusterHealth, quorum: Quorum | None, name: str, awaited: Mapping[str, str]
) -> tuple[str, ...]:
    """Return the reasons why the host cannot go down now, one line each.

    Problems on the host itself do not count, because they may be the reason for the reboot.

    Args:
        quorum: None if there is no Raft leader.
        name: The host. Pass "" to check the whole cluster.
        awaited: The `healthy_revisions` from before the operation. It cannot have broken the other services, so they do
            not block it. The drain still protects their serving instances.
    """
    services = health.consul.services_health
    were_healthy = [service for service in services.services if awaited.get(service.name) == service.revision]
    is_drained = name in {drained.host for drained in services.drained}
    return (
        *([] if health.consul.leader and quorum else ["the cluster has no Raft leader"]),
        *(f"{other} {problem}" for other, problem in sorted((quorum.unhealthy if quorum else {}).items()) if other != name),
        *([] if services.primary or not health.consul.leader else ["no orchestrator is primary"]),
        *(line for host in health.hosts if host.host.name != name for line in _host_blockers(host)),
        *(drained.text for drained in services.drained if drained.host != name),
        *(text if host == "all" else f"{host}: {text}" for host, text in sorted(services.paused.items()) if host != name),
        *(line for service in were_healthy for line in _service_blockers(service, name, is_drained)),
    )


def _host_blockers(health: HostHealth) -> Iterator[str]:
    """Yield the problems of another host. A host that was never deployed has none."""
    name = health.host.name
    if health.consul == "absent" and {*health.units.values()} == {"absent"}:
        return
    if not health.reachable:
        yield f"{name} is unreachable"
    elif health.consul != "alive":
        yield f"{name}: Consul is {health.consul}"
    else:
        yield from (f"{name}: {unit} is {state}" for unit, state in health.units.items() if state != "active")


def _service_blockers(service: ServiceHealth, name: str, is_drained: bool) -> Iterator[str]:
    """Yield the problems of the service on other hosts, which must carry its traffic in the meantime.

    If the host is drained, one instance may be missing: an instance that is tied to a volume there has been stopped.
    """
    unhealthy = sorted({i.host for i in service.instances if i.host != name and not i.passing and not i.paused})
    if unhealthy:
        yield f"service {service.name} is unhealthy on {', '.join(unhealthy)}"
    elif len(service.instances) < service.expected - is_drained:
        yield f"service {service.name} has {len(service.instances)} of {service.expected} instances"


def maintenance_order(
    hosts: Collection[Host], leader: str | None, primary: str | None, in_progress: Collection[str] = ()
) -> list[Host]:
    """Sort hosts for maintenance: workers, load balancers, then managers.

    The Raft leader and the primary go last, so that each role is handed over only once.

    Args:
        in_progress: Hosts that an interrupted run left unfinished. They go first, because they block the others.
    """

    def sort_key(host: Host) -> tuple[bool, int, bool, bool]:
        kind = 2 if host.has_role("manager") else 1 if host.has_role("loadbalancer") else 0
        return host.name not in in_progress, kind, host.name == primary, host.name == leader

    return sorted(hosts, key=sort_key)


def is_managed_unit(unit: str) -> bool:
    """Return whether the unit is one of the cluster's own, such as Consul or an agent."""
    return unit in MANAGED_UNITS


def refuse_instance_unit(unit: str) -> None:
    """Raise RefusedError for a service instance, which must be taken out of the load balancers before a restart."""
    if unit.startswith(_INSTANCE_UNIT_PREFIX):
        service = naming.service_of(unit.removeprefix(_INSTANCE_UNIT_PREFIX))
        raise RefusedError(
            Refusal.INVALID_ARGUMENT, f"{unit} is an instance of the service {service}", f"inv service.restart {service}"
        )


def refuse_multiple_engine_restarts(unit: str, hosts: Collection[Host]) -> None:
    """Raise RefusedError if the container engine would restart on more than one worker.

    The engine stops its containers and becomes healthy before they do, so a service could lose all of its replicas.
    """
    workers = [host.name for host in hosts if host.has_role("worker")]
    if unit in _CONTAINER_ENGINE_UNITS and len(workers) > 1:
        name = unit.removesuffix(".service")
        raise RefusedError(
            Refusal.OUTAGE_RISK,
            f"restarting {unit} stops its containers; on {len(workers)} workers in a row, all replicas could be down",
            f"inv host.restart {workers[0]} --unit {name}; do the next host when inv service.list shows all instances",
        )


def restart_order(hosts: Collection[Host], last: str | None) -> list[Host]:
    """Sort hosts in deploy order: managers, workers, then load balancers.

    `last` names the Raft leader or the primary, which goes after the other managers.
    """

    def sort_key(host: Host) -> tuple[int, bool]:
        return 0 if host.has_role("manager") else 2 if host.has_role("loadbalancer") else 1, host.name == last

    return sorted(hosts, key=sort_key)


def check_restart_quorum(quorum: Quorum | None, name: str, unit: str = CONSUL_UNIT) -> None:
    """Raise RefusedError if other servers are unhealthy and the quorum depends on this one. None means no leader."""
    if quorum and quorum.unhealthy and not quorum.survives_without(name):
        unhealthy = ", ".join(f"{other} {problem}" for other, problem in sorted(quorum.unhealthy.items()))
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"the quorum needs Consul on {name}: {unhealthy}",
            f"fix that first; to restart anyway: inv host.exec {name} -- systemctl restart {unit.removesuffix('.service')}",
        )
