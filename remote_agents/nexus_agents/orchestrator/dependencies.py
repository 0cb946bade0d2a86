"""Hold a new version until its dependencies are healthy and the release commands that it shares have succeeded.

A version waits only once. The primary then records it in `keys.APPROVED_VERSIONS`, so that repair, failover, scaling and
job runs never depend on another service, even when no instance is left. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ..common.consul import set_operation
from ..protocol import keys
from ..protocol.assignments import ReleaseState
from ..protocol.codec import to_data
from ..protocol.reports import InstanceState
from ..protocol.rollouts import Rollout, RolloutState
from ..protocol.spec import ServiceSpec
from ..protocol.view import KvView
from .assignments import Specs
from .placement.model import ObservedState
from .placement.replicas import is_up
from .release_commands import MAX_REASON_LENGTH, IndexedReleases, awaits_repeat, is_assigned, is_ready

ApprovedVersions = Mapping[str, ServiceSpec | None]  # by service; None if the stored value is invalid
_FAILED_STATES = {InstanceState.CRASH_LOOP: "keeps crashing", InstanceState.PULL_FAILED: "cannot pull its image"}


@dataclass(frozen=True, slots=True)
class Holds:
    """The services whose desired version must not start yet because of another service.

    Attributes:
        services: All of them.
        releases: Those that wait for a dependency, so that their release command must not start either.
        needed_releases: The services whose release command is awaited. It runs even if they have no replicas.
        blocked: Service -> why its wait needs an operator. A wait that ends automatically is not listed.
        deferred: Service -> the stopped service that it waits for, directly or through others.
    """

    services: frozenset[str]
    releases: frozenset[str]
    needed_releases: frozenset[str]
    blocked: Mapping[str, str]
    deferred: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Dependencies:
    """One snapshot of everything that a version can wait for.

    Attributes:
        specs: The published versions.
        blocked: The value of `keys.BLOCKED_SERVICES`. Each cycle passes a failure on to the next dependent.
    """

    specs: Specs
    approved: ApprovedVersions
    releases: IndexedReleases
    rollouts: Mapping[str, Rollout]
    observed: ObservedState
    blocked: Mapping[str, str]
    stopped: frozenset[str] = frozenset()

    def holds(self) -> Holds:
        """Return the services that must wait."""
        services, releases, needed, blocked = set[str](), set[str](), set[str](), dict[str, str]()
        awaited: dict[str, list[str]] = {}
        for name, spec in self.specs.items():
            if not spec.waits_for_others or self._has_started(spec):
                continue
            unhealthy = [self.specs[n] for n in spec.depends_on if n in self.specs and not self._is_healthy(self.specs[n])]
            owners = [
                self.specs[n] for n in spec.awaited_releases if n in self.specs and not self._is_released(self.specs[n])
            ]
            unreadable = self.observed.unreadable & {*spec.depends_on, *spec.awaited_releases}
            may_be_interrupted = spec.release and any(map(self._has_restarting_members, spec.depends_on))
            releases.update([name] if unhealthy or unreadable or may_be_interrupted else [])
            services.update([name] if name in releases or owners else [])
            needed.update(owner.name for owner in owners if _is_enabled(spec))
            awaited[name] = [other.name for other in (*unhealthy, *owners)]
            problems = [*map(self._release_problem, owners), *map(self._dependency_problem, unhealthy)]
            if problem := next(filter(None, problems), ""):
                blocked[name] = f"is waiting: {problem}"[:MAX_REASON_LENGTH]
        blocked = {name: text for name, text in blocked.items() if name in needed or _is_enabled(self.specs[name])}
        deferred = self._behind_stops(awaited)
        blocked = {name: text for name, text in blocked.items() if name not in self.stopped and name not in deferred}
        return Holds(frozenset(services), frozenset(releases), frozenset(needed - self.stopped), blocked, deferred)

    def _behind_stops(self, awaited: Mapping[str, list[str]]) -> dict[str, str]:
        causes = {name: name for name in self.stopped}
        while more := {n: causes[other] for n in awaited.keys() - causes.keys() for other in awaited[n] if other in causes}:
            causes |= more
        return {name: cause for name, cause in causes.items() if name != cause}

    def approvals(self, holds: Holds) -> dict[str, ServiceSpec | None]:
        """Return the changes to the approved versions. None deletes a record."""
        # A job has no instance from which to take its old version when it first has to wait.
        # Neither has an exclusive service during a move.
        exclusive = {name for name, spec in (*self.specs.items(), *self.approved.items()) if spec and spec.exclusive}
        # A version whose release command is repeated must still return after a stop or a move, even if the command fails.
        repeating = {name for name, spec in self.specs.items() if awaits_repeat(spec, self.releases.get(name))}
        needed = exclusive | repeating
        ordered = {n: spec for n, spec in self.specs.items() if spec.waits_for_others or spec.is_job or n in needed}
        changes: dict[str, ServiceSpec | None] = {
            name: spec
            for name, spec in ordered.items()
            if self.approved.get(name) != spec and name not in holds.services
            if is_ready(spec, self.releases.get(name), self.observed) or is_assigned(spec, self.observed)
        }
        return changes | dict.fromkeys(sorted(self.approved.keys() - ordered.keys() - self.observed.unreadable))

    def fallbacks(self) -> dict[str, ServiceSpec]:
        """Return the version to run for each waiting job or service that has no assigned instance."""
        return {
            name: replace(approved, schedule=spec.schedule)
            for name, spec in self.specs.items()
            if (approved := self.approved.get(name)) and _is_enabled(approved) and approved.is_job == spec.is_job
            if approved.generation == spec.generation
        }

    def _has_started(self, spec: ServiceSpec) -> bool:
        """Return whether a version no longer waits to start.

        A version waits again if a restore has undone a release command that it needs.
        """
        owners = (self.specs[name] for name in (spec.name, *spec.awaited_releases) if name in self.specs)
        if spec.rolled_back_from is None and any(awaits_repeat(owner, self.releases.get(owner.name)) for owner in owners):
            return False
        approved = self.approved.get(spec.name)
        is_approved = approved is not None and approved.revision == spec.revision
        return is_approved or spec.rolled_back_from is not None or is_assigned(spec, self.observed)

    def _is_healthy(self, spec: ServiceSpec) -> bool:
        """Return whether this version serves and has replaced all others. A service with no replicas is not awaited."""
        if not _is_enabled(spec):
            return True
        assigned, workers = self._assigned(spec), self.observed.workers
        return (
            spec.name not in self.stopped
            and self._rollout_state(spec) is not RolloutState.REVERTED
            and all(revision == spec.revision or workers[host].paused for (_, host), revision in assigned.items())
            and any(is_up(self.observed.instances.get(key), spec.revision) for key in assigned)
        )

    def _has_restarting_members(self, group: str) -> bool:
        """Return whether the group's leader may be about to change, which would close a migration's connection.

        An update that cannot proceed does not count, so that applications can be deployed while a member is missing.
        """
        members = [spec for spec in self.specs.values() if spec.member_of == group]
        return all(map(self._can_take_turn, members)) and not all(map(self._is_healthy, members))

    def _can_take_turn(self, member: ServiceSpec) -> bool:
        observed = self.observed
        if member.name in self.blocked or self._rollout_state(member) in (RolloutState.REVERTED, RolloutState.FAILED):
            return False
        hosts = {host for _, host in self._assigned(member).keys() & observed.recently_ready} - observed.stale
        return any(not observed.workers[host].paused for host in hosts)

    def _dependency_problem(self, spec: ServiceSpec) -> str:
        """Return why an unhealthy dependency needs an operator, or an empty string if it may still become healthy."""
        subject, state = f"its dependency {spec.name}", self._rollout_state(spec)
        if state in (RolloutState.REVERTED, RolloutState.FAILED):
            return f"the new version of {subject} {'was reverted' if state is RolloutState.REVERTED else 'failed'}"
        if reason := self.blocked.get(spec.name):
            return f"{subject} {reason}"
        current = [key for key, revision in self._assigned(spec).items() if revision == spec.revision]
        problems = [_FAILED_STATES.get(i.state) if (i := self.observed.instances.get(key)) else None for key in current]
        return f"{subject} {problems[0]}" if state is None and problems and all(problems) else ""

    def _is_released(self, owner: ServiceSpec) -> bool:
        release = self.releases.get(owner.name)
        if owner.rolled_back_from:  # the other services still have the code of the version that was rolled back
            return bool(release and release.record.state is ReleaseState.DONE and release.record.revision != owner.revision)
        return is_ready(owner, release, self.observed)

    def _release_problem(self, owner: ServiceSpec) -> str:
        release = self.releases.get(owner.name)
        if owner.rolled_back_from:
            return f"{owner.name} was rolled back before its release command succeeded; roll back this service too"
        if release and release.has_ended(ReleaseState.FAILED, owner.revision):
            return f"the release command of {owner.name}, which has the same source or image, failed"
        dependencies = [self.specs[name] for name in owner.depends_on if name in self.specs]
        problems = (
            f"is waiting: {p}"
            for spec in dependencies
            if not self._is_healthy(spec) and (p := self._dependency_problem(spec))
        )
        # Services that await each other's command would repeat each other's reason forever.
        reason = next(problems, "") if owner.awaited_releases else self.blocked.get(owner.name)
        return f"it needs the release command of {owner.name}, which {reason}" if reason else ""

    def _assigned(self, spec: ServiceSpec) -> dict[tuple[str, str], str]:
        """Return the revisions of a service on the live workers, by instance and host."""
        return {
            (instance, host): revision
            for host, worker in self.observed.workers.items()
            if worker.alive
            for instance, revision in self.observed.assigned(spec.name, host).items()
        }

    def _rollout_state(self, spec: ServiceSpec) -> RolloutState | None:
        rollout = self.rollouts.get(spec.name)
        return rollout.state if rollout and rollout.revision == spec.revision else None


def _is_enabled(spec: ServiceSpec) -> bool:
    return spec.is_job or not spec.replicas.is_zero


def read_approved_versions(values: KvView) -> dict[str, ServiceSpec | None]:
    """Return the approved versions by service. A corrupt one is None."""
    return {name: values.get(key) for name, key in values.keys_of(keys.APPROVED_VERSIONS).items()}


def approval_operation(name: str, spec: ServiceSpec | None) -> dict[str, Any]:
    """Return the KV operation for one result of `Dependencies.approvals`."""
    key = keys.APPROVED_VERSIONS.of(name)
    return set_operation(key, to_data(spec)) if spec else {"Verb": "delete", "Key": key}
