"""Plan the members of a `Group`, so that a ready member stops only while all others are ready.

A member has one instance, on the host that its labels name, and always stops before its successor starts. A doubt counts
against the stop: the others must be confirmed as ready, but a member is protected as long as it may be serving.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, auto

from ...protocol import naming
from ...protocol.hosts import RemainingReason, RemainingService
from ...protocol.reports import InstanceState
from ...protocol.spec import ServiceSpec
from .model import Action, DesiredService, InstanceReports, ObservedState
from .replicas import ServicePlacement, is_up

# Seconds for which a member stays protected after its check last passed. While one member stops, the others fail their
# checks until they have a new leader, which is no reason to restart them too. A failover takes up to 45 s.
READINESS_GRACE = 60.0
AssignedSpecs = Mapping[str, Mapping[str, ServiceSpec]]  # by host and instance


def other_generations(assignments: AssignedSpecs, published: Mapping[str, ServiceSpec]) -> Iterator[Action]:
    """Yield the removal of each instance whose data has been superseded, even on a dead or paused host."""
    for host, assigned in sorted(assignments.items()):
        for _, spec in sorted(assigned.items()):
            current = published.get(spec.name) or published.get(spec.entry_name)
            if current and current.generation != spec.generation and not spec.is_job_run:
                yield Action("remove", spec.name, host, spec.revision, "its data has a new generation", spec.slot)


class ReadinessHistory:
    """Tracks when each member last passed its check. A new primary assumes that all of them just did."""

    def __init__(self) -> None:
        self._passed_at: dict[tuple[str, str], float] = {}

    def update(self, assignments: AssignedSpecs, reports: InstanceReports, now: float) -> frozenset[tuple[str, str]]:
        """Return `ObservedState.recently_ready`. `now` is monotonic, in seconds."""
        before, self._passed_at = self._passed_at, {}
        for host, assigned in assignments.items():
            for name in (name for name, spec in assigned.items() if spec.is_member):
                report = reports.get(host, {}).get(name)
                self._passed_at[name, host] = now if report and report.passing else before.get((name, host), now)
        return frozenset(key for key, at in self._passed_at.items() if now - at < READINESS_GRACE)


class _Delay(IntEnum):
    """For how long a member is expected to be missing."""

    BRIEF = auto()
    LONG = auto()  # as during its first copy
    NEEDS_OPERATOR = auto()


@dataclass(frozen=True, slots=True)
class MemberPlan:
    """The plan for one member. `wait_reason` follows its name, and `is_stuck` if the wait needs an operator."""

    actions: tuple[Action, ...] = ()
    wait_reason: str = ""
    is_stuck: bool = False
    drain_blockers: Mapping[str, RemainingService] = field(default_factory=dict)


class MemberPlanner:
    """The planner for one planning step."""

    def __init__(self, observed: ObservedState, desired: Mapping[str, DesiredService]) -> None:
        self._observed, self._desired = observed, desired
        self._stopping: set[str] = set()  # the members that this step stops

    def plan(self, placement: ServicePlacement) -> MemberPlan:
        """Return the next changes for a member."""
        member, observed = placement.desired, self._observed
        assigned = self._assigned(member.name)
        for volume in member.replicated_volumes:
            if (stored := observed.volume_placements.get(volume)) and stored.hold is not None:
                reason = f"its volume {volume} is held: {stored.hold}"
                removals = tuple(_remove(name, host, revision, reason) for name, host, revision in assigned)
                return MemberPlan(removals, f"is waiting: {reason}", is_stuck=True)
        if not assigned:
            return MemberPlan(self._start(placement))
        step = next(filter(None, (self._next_stop(placement, *instance) for instance in assigned)), None)
        if step is None:
            return MemberPlan()
        others = [other for other in self._desired.values() if other.group == member.group and other is not member]
        is_group_stopped = all(service.count == 0 for service in (member, *others))
        obstacles = [obstacle for other in others if (obstacle := self._obstacle(other))]
        unreadable = (name for name in observed.unreadable if name.startswith(member.group))  # they may be members
        obstacles += [(_Delay.NEEDS_OPERATOR, f"the spec of {name} cannot be read") for name in unreadable]
        if is_group_stopped or not obstacles or not self._is_protected(step):
            self._stopping.add(member.name)
            return MemberPlan((step,))
        delay, cause = max(obstacles)
        if not observed.instances[step.instance, step.host].passing:  # its protection is about to end
            delay = _Delay.BRIEF
        reason = f"it stops only while the other members are ready, and {cause}"
        blocker = RemainingService(code=RemainingReason.MEMBER_NOT_READY, reason=reason, stuck=delay > _Delay.BRIEF)
        blockers = {step.host: blocker} if observed.workers[step.host].drained else {}
        return MemberPlan((), f"is waiting: {reason}", delay is _Delay.NEEDS_OPERATOR and not blockers, blockers)

    def _assigned(self, member: str) -> list[tuple[str, str, str]]:
        """Return the name, host and revision of a member's instances. Only a restore can leave more than one."""
        hosts = sorted(self._observed.workers)
        return [(name, host, revision) for host in hosts for name, revision in self._observed.assigned(member, host).items()]

    def _start(self, placement: ServicePlacement) -> tuple[Action, ...]:
        """Return the placement of a member, once its previous instance has stopped or its host has stopped reporting."""
        member, observed = placement.desired, self._observed
        responsive = {host for host, worker in observed.workers.items() if worker.alive} - observed.stale
        if member.count == 0 or any(host in responsive or host in placement.free for host, _ in placement.draining):
            return ()
        reason = f"a member of {member.group}"
        return tuple(Action("place", member.name, host, member.revision, reason) for host in placement.free[:1])

    def _next_stop(self, placement: ServicePlacement, name: str, host: str, revision: str) -> Action | None:
        """Return the change that an instance needs, regardless of the other members."""
        member, worker = placement.desired, self._observed.workers[host]
        if worker.paused:
            return None
        if member.count == 0 or not worker.has_labels(member.labels) or name != member.name:
            return _remove(name, host, revision, "no longer desired on this worker")
        if worker.drained:
            return _remove(name, host, revision, "the worker is drained")
        if not worker.reachable or host in self._observed.stale:  # it would stop the member at an unknown time
            return None
        if revision != member.revision and any(replica.replaceable for replica in placement.well_placed):
            return Action("replace", member.name, host, member.revision, "members are updated one at a time")
        is_restart_due = revision == member.revision and (name, host) in member.restarting
        return _remove(name, host, revision, "members are restarted one at a time") if is_restart_due else None

    def _is_protected(self, step: Action) -> bool:
        """Return whether a step would stop an instance that may be serving, without the operator's permission."""
        key, worker = (step.instance, step.host), self._observed.workers[step.host]
        instance = self._observed.instances.get(key)
        if instance is None or worker.allow_downtime or not (worker.alive or worker.only_consul_down):
            return False
        cancels_update = step.kind == "replace" and instance.revision == step.revision
        may_serve = instance.passing or (key in self._observed.recently_ready and not instance.failures)
        return may_serve and not cancels_update

    def _obstacle(self, member: DesiredService) -> tuple[_Delay, str] | None:
        """Return for how long and why a member is missing. None if it is confirmed as ready."""
        name, observed = member.name, self._observed
        worker = next(filter(member.matches, observed.workers.values()), None)
        assigned = self._assigned(name)
        if assigned:
            worker = observed.workers[assigned[0][1]]
        elif worker is None or member.count == 0:
            return _Delay.NEEDS_OPERATOR, f"{name} has no host: inv add-worker"
        host, instance = worker.name, observed.instances.get((name, worker.name))
        if not worker.alive or worker.paused:
            return _Delay.NEEDS_OPERATOR, f"{host}, the host of {name}, is {'paused' if worker.alive else 'down'}"
        if worker.drained and (worker.allow_downtime or not assigned):  # otherwise it stays until its turn
            return _Delay.NEEDS_OPERATOR, f"{host}, the host of {name}, is drained"
        if host in observed.stale:
            return _Delay.LONG, f"{host}, the host of {name}, has stopped reporting"
        revision = observed.assigned(name, host).get(name)
        if instance and instance.revision == revision == member.revision and instance.state is InstanceState.CRASH_LOOP:
            return _Delay.NEEDS_OPERATOR, f"{name} keeps crashing on {host}"
        is_confirmed = name not in self._stopping and host not in observed.lagging
        if revision and is_confirmed and is_up(instance, revision):
            return None
        is_overdue = assigned and (name, host) not in observed.recently_ready
        return _Delay.LONG if is_overdue else _Delay.BRIEF, f"{name} is not ready"


def _remove(instance: str, host: str, revision: str, reason: str) -> Action:
    return Action("remove", naming.service_of(instance), host, revision, reason, naming.slot_of(instance))
