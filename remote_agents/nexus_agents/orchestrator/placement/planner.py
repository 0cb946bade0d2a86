"""Plan the next assignment changes for all services.

Each service's replicas are spread across workers, in proportion to their memory once each has one. A healthy instance moves
only to restore that spread, never to even out the load. The result does not depend on the order of the input.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from ...protocol import naming
from ...protocol.capacity import Shortage
from ...protocol.hosts import RemainingReason, RemainingService
from .exclusive import stop_before_starting
from .members import MemberPlanner
from .memory import MemoryBudget
from .model import Action, DesiredService, ObservedState, PlacementPlan
from .replicas import ServicePlacement, current_placement
from .rollout import (
    count_missing_from_drains,
    drain_blockers,
    lacks_capacity,
    plan_service,
    service_notes,
    volume_drain_blockers,
)
from .shortages import delay, find_shortage, mark_temporary
from .volumes import VolumePlanner

MAX_SUMMARY_ITEMS = 6  # services, and actions, that a summary names
PAST_TENSE = {"place": ("placed", "on"), "remove": ("removed", "from"), "replace": ("changed", "on")}
LOAD_CHANGE = {"place": 1, "remove": -1, "replace": 0}
_HOST_DEAD = RemainingService(code=RemainingReason.HOST_DEAD, reason="the host is dead", stuck=True)
_SPEC_UNREADABLE = RemainingService(
    code=RemainingReason.SPEC_UNREADABLE, reason="the primary cannot read its spec", stuck=True
)


def plan_placement(observed: ObservedState, desired: Mapping[str, DesiredService]) -> PlacementPlan:
    """Return one safe step from the current assignments towards `desired`, which is keyed by service name.

    Planning again after each change of the input converges on a plan without actions.
    """
    if not observed.workers:  # an empty list must not clear every host
        no_workers = "the cluster has no workers: nothing was changed"
        return PlacementPlan((), (no_workers,), no_workers)
    actions = list(_remove_obsolete(observed, desired))
    assigned = {host: [naming.service_of(name) for name in observed.assignments.get(host, ())] for host in observed.workers}
    load = Counter(host for host, names in assigned.items() for name in names if name in desired)
    all_notes = [
        f"{w.name} is flapping: other workers are preferred"
        for _, w in sorted(observed.workers.items())
        if w.alive and w.flapping
    ]
    all_notes += [f"{name} is left unchanged: its spec cannot be read" for name in sorted(observed.unreadable)]
    placements, waiting, shortages = list[ServicePlacement](), dict[str, str](), dict[str, Shortage]()
    memory = MemoryBudget(observed, desired)
    volume_planner, member_planner = VolumePlanner(observed, desired, load, memory), MemberPlanner(observed, desired)
    remaining: dict[str, dict[str, RemainingService]] = {
        name: {} for name, worker in observed.workers.items() if worker.drained
    }
    deferred: list[Action] = []
    order = _by_priority(observed, desired, assigned) if memory.is_limited else sorted(desired)
    leaders = {name for (name, _), instance in observed.instances.items() if instance.is_leader}
    # Environments get what is left. A service that is held or delayed has reserved its memory by then. A database's leader
    # stops after its standbys, so that an update moves it only once.
    for name in sorted(order, key=lambda name: (desired[name].app in observed.environments, name in leaders)):
        service = desired[name]
        if service.volumes:
            volume_plan = volume_planner.plan(service)
            placement, notes, shortage = volume_plan.placement, volume_plan.notes, volume_plan.shortage
            steps, delayed = memory.admit(service, volume_plan.actions)
            waiting.update({name: volume_plan.wait_reason} if volume_plan.wait_reason else {})
            blockers = volume_drain_blockers(service, observed, steps)
        elif service.group:
            placement = current_placement(service, observed, load, memory)
            member_plan = member_planner.plan(placement)
            steps, delayed = memory.admit(service, member_plan.actions)
            waiting.update({name: member_plan.wait_reason} if member_plan.is_stuck else {})
            notes = (f"{name} {member_plan.wait_reason}",) if member_plan.wait_reason else ()
            shortage, blockers = find_shortage(placement, observed, memory), dict(member_plan.drain_blockers)
        else:
            placement = current_placement(service, observed, load, memory)
            steps, delayed = memory.admit(service, plan_service(placement))
            steps, later = stop_before_starting(placement, observed, steps)
            deferred += () if service.held else later
            notes, shortage = service_notes(placement, steps), find_shortage(placement, observed, memory)
            blockers = drain_blockers(placement, (*steps, *later, *delayed))
        if shortage or (delayed and not service.held):
            shortages[name] = shortage or delay(service, observed, memory, delayed)
        for host, blocker in blockers.items():
            remaining[host][name] = blocker
        steps = () if service.held else steps
        for step in steps:
            load[step.host] += LOAD_CHANGE[step.kind]
        placements.append(placement)
        actions += steps
        all_notes += notes
    for host, services in remaining.items():
        services.update({name: _SPEC_UNREADABLE for name in assigned[host] if name in observed.unreadable})
        if not observed.workers[host].alive:  # a dead worker cannot apply its assignments
            services.update(dict.fromkeys(assigned[host], _HOST_DEAD))
    missing_replicas = {
        p.desired.name: count for p in placements if (count := count_missing_from_drains(p, observed, actions))
    }
    shortages = mark_temporary(shortages, observed, desired)
    all_notes += [f"{name} is waiting: {shortage.describe()}" for name, shortage in shortages.items()]
    waiting |= {name: f"is waiting: {s.describe()}" for name, s in shortages.items() if not s.temporary}
    return PlacementPlan(
        actions=tuple(actions),
        notes=tuple(all_notes),
        summary=_summarize(sorted(placements, key=lambda p: p.desired.name), actions),
        waiting=waiting,
        drain_blockers=remaining,
        missing_replicas=missing_replicas,
        incomplete=frozenset(p.desired.name for p in placements if lacks_capacity(p)),
        deferred=tuple(deferred),
        shortages=shortages,
    )


def _by_priority(
    observed: ObservedState, desired: Mapping[str, DesiredService], assigned: Mapping[str, Sequence[str]]
) -> list[str]:
    """Return the services in the order in which they get memory. `assigned` has each host's services, once per instance.

    Repairs come before updates, and a service that is down before one that is degraded. Those with the fewest hosts to
    choose from are next, and then the largest, because small instances can still fill the gaps.
    """
    usable = [worker for worker in observed.workers.values() if worker.is_usable]
    running = Counter(name for worker in usable for name in assigned[worker.name])

    def priority(name: str) -> tuple[int, ...]:
        service = desired[name]
        hosts = sum(map(service.matches, usable))
        if service.count is None:
            return running[name] >= hosts, False, 0, -service.request_mb
        is_pinned = any(volume in observed.volume_placements for volume in service.volumes)
        return running[name] >= service.count, running[name] > 0, 0 if is_pinned else hosts, -service.request_mb

    return sorted(sorted(desired), key=priority)


@dataclass(frozen=True, slots=True)
class OneOffPlan:
    """Where a job run or a release command can start now. Without a `step`, the other fields may explain why."""

    step: Action | None
    shortage: Shortage | None = None
    wait_reason: str = ""
    notes: tuple[str, ...] = ()


def plan_one_off(service: DesiredService, observed: ObservedState, desired: Mapping[str, DesiredService]) -> OneOffPlan:
    """Return the step that would place or replace the service's first instance. `desired` has all services."""
    load = {host: len(revisions) for host, revisions in observed.assignments.items()}
    memory = MemoryBudget(observed, desired)
    if service.volumes:
        plan = VolumePlanner(observed, desired, load, memory).plan(service)
        steps, blocked = plan.actions, OneOffPlan(None, plan.shortage, plan.wait_reason, plan.notes)
    else:
        placement = current_placement(service, observed, load, memory)
        # Ignore surplus replicas. The previous version keeps one for as long as a move cannot finish.
        placement = replace(placement, count=max(placement.count, len(placement.well_placed)))
        steps, blocked = plan_service(placement), OneOffPlan(None, find_shortage(placement, observed, memory))
    steps, delayed = memory.admit(service, tuple(step for step in steps if step.kind != "remove")[:1])
    if delayed:
        return OneOffPlan(None, delay(service, observed, memory, delayed))
    if blocked.shortage:
        blocked = replace(
            blocked, shortage=mark_temporary({service.name: blocked.shortage}, observed, desired)[service.name]
        )
    return OneOffPlan(steps[0]) if steps else blocked


def _remove_obsolete(observed: ObservedState, desired: Mapping[str, DesiredService]) -> Iterator[Action]:
    """Yield removals for services that are no longer desired and for hosts that left the cluster."""
    for host, revisions in sorted(observed.assignments.items()):
        if host in observed.workers and observed.workers[host].paused:
            continue
        for instance, revision in sorted(revisions.items()):
            service, slot = naming.service_of(instance), naming.slot_of(instance)
            if service not in desired and service not in observed.unreadable:
                yield Action("remove", service, host, revision, "no longer desired", slot)
            elif host not in observed.workers:
                yield Action("remove", service, host, revision, "the worker left the cluster", slot)


def _summarize(placements: Sequence[ServicePlacement], actions: Sequence[Action]) -> str:
    degraded = [p for p in placements if p.up < p.count]
    listed = list(placements) if len(placements) <= MAX_SUMMARY_ITEMS else degraded[:MAX_SUMMARY_ITEMS]
    counts = [f"{p.desired.name} {p.up}/{p.count}{_waiting_suffix(p)}" for p in listed]
    if len(placements) > MAX_SUMMARY_ITEMS:
        counts += [f"{len(degraded) - MAX_SUMMARY_ITEMS} more not ready"] if len(degraded) > MAX_SUMMARY_ITEMS else []
        counts += [f"{len(placements) - len(degraded)} services ready"] if len(degraded) < len(placements) else []
    changes = [f"{PAST_TENSE[a.kind][0]} {a.instance} {PAST_TENSE[a.kind][1]} {a.host}" for a in actions]
    overflow = [f"{len(changes) - MAX_SUMMARY_ITEMS} more"] if len(changes) > MAX_SUMMARY_ITEMS else []
    return "; ".join(filter(None, (", ".join(counts) or "no services", ", ".join(changes[:MAX_SUMMARY_ITEMS] + overflow))))


def _waiting_suffix(placement: ServicePlacement) -> str:
    return f" ({placement.missing} waiting for a worker)" if placement.missing else ""
