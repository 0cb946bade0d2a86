"""Predict where the primary will place services, by running its planner until nothing changes.

This is the only module of an agent that the operator's commands import, so that `plan` and `doctor` apply the same rules
as the primary. It assumes that every instance becomes healthy, and that only `depends_on` delays an update.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from ...protocol.capacity import Shortage
from ...protocol.network import ClusterHost
from ...protocol.spec import ServiceSpec
from ...protocol.standby import StandbyRecord
from .claims import ClaimTracker
from .members import other_generations
from .memory import MemoryBudget
from .model import Instance, ObservedState, VolumePlacement, Worker, desired_services
from .planner import plan_one_off, plan_placement

MAX_STEPS = 2000  # an update takes two steps per replica


@dataclass(frozen=True, slots=True)
class Forecast:
    """The state in which placement settles.

    Attributes:
        assignments: Host -> instance -> spec. A dead host keeps the instances that no other worker can take.
        shortages: The services and jobs that do not fit.
        stop_first: The services whose update is stop-first only because a second copy does not fit.
        free_mb: By live worker of known size. Negative if it is overcommitted.
        unreserved_apps: See `MemoryBudget`.
    """

    assignments: Mapping[str, Mapping[str, ServiceSpec]]
    shortages: Mapping[str, Shortage]
    stop_first: frozenset[str]
    free_mb: Mapping[str, int]
    unreserved_apps: frozenset[str]


def forecast(
    hosts: Mapping[str, ClusterHost],
    specs: Mapping[str, ServiceSpec],
    assignments: Mapping[str, Mapping[str, ServiceSpec]] | None = None,
    *,
    dead: Collection[str] = (),
    drained: Collection[str] = (),
    volume_hosts: Mapping[str, str] | None = None,
    counts: Mapping[str, int] | None = None,
    environments: frozenset[str] = frozenset(),
    standbys: Mapping[str, StandbyRecord] | None = None,
) -> Forecast:
    """Return the result of publishing `hosts` and `specs`.

    Args:
        assignments: The current ones, by host and instance.
        dead: The hosts that are down.
        drained: The hosts that are drained, without permission for downtime.
        volume_hosts: The host of each volume that has one. Any other volume is where its service is assigned.
        counts: The replica counts of autoscaled services. The default is their minimum.
        environments: The applications that are placed last.
        standbys: The hosts of each application's standby volumes.
    """
    workers = {
        name: replace(Worker.from_host(name, host), alive=name not in dead, drained=name in drained)
        for name, host in hosts.items()
        if "worker" in host.roles
    }
    assigned = {h: {n: s for n, s in (assignments or {}).get(h, {}).items() if not s.is_job_run} for h in workers}
    for action in list(other_generations(assigned, specs)):
        del assigned[action.host][action.instance]
    volumes = {name: VolumePlacement(host) for name, host in (volume_hosts or {}).items()}
    with_jobs = desired_services(specs, counts or {})
    desired = {name: service for name, service in with_jobs.items() if not specs[name].is_job}
    stop_first, blocked = set[str](), dict[str, Shortage]()
    awaited = {name for spec in specs.values() for name in spec.depends_on if name in desired}
    for _ in range(MAX_STEPS):
        revisions = {host: {name: spec.revision for name, spec in on_host.items()} for host, on_host in assigned.items()}
        instances = {(n, h): Instance(r, passing=True) for h in workers.keys() - dead for n, r in revisions[h].items()}
        observed = ObservedState(
            workers, revisions, instances, volume_placements=volumes, environments=environments, standbys=standbys or {}
        )
        observed = replace(observed, claims=ClaimTracker().update(observed, assigned, specs, {}))
        live = [spec for host in sorted(workers.keys() - dead) for spec in assigned[host].values()]
        held, pending = _held_versions(specs, live, awaited)
        plan = plan_placement(observed, desired | desired_services(held, counts or {}))
        if not plan.actions:
            if not held:
                break
            # The primary stops here. Continue without the order, to check the dependents too.
            blocked, awaited = {name: s for name, s in plan.shortages.items() if name in pending}, set()
        for action in plan.actions:
            if action.kind == "remove":
                del assigned[action.host][action.instance]
                continue
            assigned[action.host][action.instance] = replace(
                held.get(action.service, specs[action.service]), slot=action.slot
            )
            if action.kind == "replace" and desired[action.service].can_overlap:
                stop_first.add(action.service)
    shortages, memory = {**plan.shortages, **blocked}, MemoryBudget(observed, desired)
    for name in with_jobs.keys() - desired.keys():
        if shortage := plan_one_off(replace(with_jobs[name], count=1), observed, with_jobs).shortage:
            shortages[name] = shortage
    free = {name: memory.free(name) for name, w in workers.items() if w.alive and w.allocatable_mb is not None}
    return Forecast(assigned, shortages, frozenset(stop_first), free, memory.unreserved_apps)


def _held_versions(
    specs: Mapping[str, ServiceSpec], live: Collection[ServiceSpec], awaited: set[str]
) -> tuple[dict[str, ServiceSpec], set[str]]:
    """Return the old versions that stay until a dependency is deployed, and those of `awaited` that are not deployed yet."""
    services = [spec for spec in live if spec.name in specs and not specs[spec.name].is_job]
    old = {spec.name: spec for spec in services if spec.revision != specs[spec.name].revision}
    started = {spec.name for spec in services if spec.revision == specs[spec.name].revision}
    pending = {name for name in awaited if not specs[name].replicas.is_zero and (name in old or name not in started)}
    return {
        name: replace(spec, replicas=specs[name].replicas, labels=specs[name].labels)
        for name, spec in old.items()
        if name not in started and not specs[name].rolled_back_from and pending.intersection(specs[name].depends_on)
    }, pending
