"""Determine what a fault would make completely unavailable.

Only hosts and instances that are healthy now count as remaining.

A fault with `recovers_in_place` may briefly take down the only instance, manager or load balancer: the drill exists to
measure that outage. It is refused only if several are configured and the target is the last healthy one. A hung service
does not recover immediately, so this exception does not apply to it.

What the loss of a host does to services comes from `placement.outages`. A failover is not a reason to refuse a drill, and
neither is a service that waits for its volume or its dependency. A replicated database must keep a majority of its members.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.delivery_health import Gap

from ...config.model.cluster import Cluster, majority
from ...config.model.service import Service, Services
from ...config.placement.capacity import Workload
from ...config.placement.outages import Cause, Effect, Outage, describe_impacts, predict_outage
from ...health.postgres.model import Member
from ...health.services import ServiceHealth, ServicesHealth
from .model import Fault
from .targets import Target

_NO_REPLACEMENT = (Cause.WORKER, Cause.CAPACITY, Cause.VERSION, Cause.MEMBERS)


def predict(fault: Fault, target: Target, workload: Workload, gaps: Collection[Gap]) -> Outage:
    """Return the outage if the fault takes away hosts or a database's leader, or the majority that a database would lose."""
    if fault.targets_leader:
        # The rest of the leader's host keeps running, so the member fails as if it had a host of its own.
        leader, own_host = str(target.service), ""
        others = {host: {n: s for n, s in specs.items() if s.name != leader} for host, specs in workload.assignments.items()}
        assignments = {**others, own_host: {leader: workload.specs[leader]}}
        return predict_outage(replace(workload, assignments=assignments), [own_host], gaps)
    if fault.targets_instance or "instances" not in fault.losses:
        return Outage()
    outage = predict_outage(workload, target.hosts, gaps)
    return outage if fault.loses_host else Outage(tuple(outage.caused_by(Cause.MEMBERS)))


def refusal_reasons(
    fault: Fault,
    target: Target,
    cluster: Cluster,
    services_health: ServicesHealth,
    alive: Mapping[str, bool],
    stopped_services: Collection[str] = (),
) -> tuple[str, ...]:
    """Return one sentence for each thing that the fault would take down. If there are none, the drill may run.

    Args:
        alive: Whether Consul lists each host as alive. Empty if unknown.
        stopped_services: The result of `stopped_stateful_services`. These services are not checked.
    """
    targeted = frozenset(target.hosts)
    remaining = frozenset(h.name for h in cluster.hosts if not alive or alive.get(h.name, False)) - targeted
    reasons: list[str] = []
    if "quorum" in fault.losses:
        reasons += _check_quorum(fault, targeted, remaining, cluster)
    if "primary" in fault.losses and not _hosts_with_role(cluster, "manager", remaining):
        reasons.append(f"{', '.join(target.hosts)} is the only live manager: no standby could take over.")
    if "balancer" in fault.losses:
        reasons += _check_balancers(fault, targeted, remaining, cluster)
    if "instances" in fault.losses and not fault.loses_host:
        members = {spec.name for spec in services_health.workload.specs.values() if spec.is_member}
        for service in services_health.services:
            affected = service.name == target.service if fault.targets_instance else service.name not in stopped_services
            if affected and service.name not in members:
                reasons += _check_service(fault, target, service, cluster)
    return tuple(reasons)


def outage_reasons(outage: Outage, running: Collection[str]) -> tuple[str, ...]:
    """Return a sentence for the running services that the other hosts could not take over."""
    down = (i for i in outage.impacts if i.effect is Effect.DOWN and i.service in running)
    return tuple(f"{text}." for text, _ in describe_impacts(i for i in down if i.cause in _NO_REPLACEMENT))


def takes_down(fault: Fault, target: Target, member: Member) -> bool:
    """Return whether the fault stops or partitions a member of a database."""
    is_target = member.name == target.service if fault.targets_instance else member.host in target.hosts
    return is_target and "instances" in fault.losses


def _hosts_with_role(cluster: Cluster, role: str, names: frozenset[str]) -> list[str]:
    return [h.name for h in cluster.hosts if role in h.roles and h.name in names]


def _check_quorum(fault: Fault, targeted: frozenset[str], remaining: frozenset[str], cluster: Cluster) -> Iterator[str]:
    managers = cluster.hosts_with_role("manager")
    needed = majority(len(managers))
    count = len(_hosts_with_role(cluster, "manager", remaining))
    if not any(h.name in targeted for h in managers) or count >= needed or (fault.recovers_in_place and len(managers) == 1):
        return
    yield f"The quorum would be lost: {count} of {len(managers)} managers would remain, and {needed} are required."


def _check_balancers(fault: Fault, targeted: frozenset[str], remaining: frozenset[str], cluster: Cluster) -> Iterator[str]:
    balancers = cluster.hosts_with_role("loadbalancer")
    lost = [h.name for h in balancers if h.name in targeted]
    if not lost or _hosts_with_role(cluster, "loadbalancer", remaining) or (fault.recovers_in_place and len(balancers) == 1):
        return
    yield f"No load balancer would remain without {', '.join(lost)}: requests would get no response."


def _check_service(fault: Fault, target: Target, service: ServiceHealth, cluster: Cluster) -> Iterator[str]:
    """Check that the service keeps a passing instance. A `desired` count of None means one per worker."""
    passing = [i for i in service.instances if i.passing]
    lost = [i for i in passing if i.host in target.hosts and (i.slot == target.slot or not fault.targets_instance)]
    desired = len(cluster.hosts_with_role("worker")) if service.desired is None else service.desired
    if not lost or len(lost) < len(passing) or (fault.recovers_in_place and desired <= 1):
        return
    hosts = ", ".join(sorted({i.host for i in passing}))
    if fault.recovers_in_place and len(passing) == 1:
        yield f"Of {desired} instances of {service.name}, only the one on {hosts} is passing: fix the others first."
    else:
        yield f"No instance of {service.name} would remain: all passing instances are on {hosts}."


def is_stateful(service: Service) -> bool:
    """Return whether the service's data is on a single host.

    With `replicas: all`, each worker has its own data, so no instance waits for another host.
    """
    return not service.replicas.all and any(volume.is_pinned for volume in service.volumes)


def stopped_stateful_services(
    fault: Fault, target: Target, services: Services, services_health: ServicesHealth
) -> tuple[str, ...]:
    """Return the stateful services that the fault stops or partitions, in the order of services.yml."""
    if "instances" not in fault.losses:
        return ()
    on_target = {s.name for s in services_health.services if any(i.host in target.hosts for i in s.instances)}
    return tuple(
        service.name
        for service in services
        if is_stateful(service)
        and service.name in on_target
        and (service.name == target.service or not fault.targets_instance)
        and (service.image is not None or not fault.stops_containers)
    )
