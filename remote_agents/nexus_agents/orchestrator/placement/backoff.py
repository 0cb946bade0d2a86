"""Avoid workers on which a service has failed to start.

A service can fail on one worker only, for example because its port is in use, its image cannot be pulled or the disk
is full. The planner then prefers every other worker for BACKOFF_DURATION. The backoffs are stored in Consul, so that a
new primary continues with them. A worker on which one replica of the revision is up gets no backoff.
This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ...protocol import naming
from ...protocol.assignments import PlacementFailure
from ...protocol.reports import InstanceState
from .model import DesiredService, Instance, ObservedState
from .replicas import is_up

MAX_FAILURES = 5  # exits without a passing check in between, as reported by the worker
START_TIMEOUT = 60.0  # seconds for which an instance may be down on the primary's clock, in addition to its start_period
MISSING_VERSION_TIMEOUT = 3.0  # seconds; until then, the worker's report may describe its previous assignment
BACKOFF_DURATION = 600.0  # seconds
EARLY_RETRY = 60.0  # seconds until one early retry, if a backoff leaves all replicas on one host
MAX_PER_SERVICE = 2  # workers to avoid per revision; if it also fails on a third, the service itself is the cause
MAX_TOTAL = 200  # so that the value fits in one transaction
PULLING, PULL_FAILED = InstanceState.PULLING, InstanceState.PULL_FAILED  # a pull has no time limit
# These states describe the assigned revision, even though no unit has that revision yet.
NOT_STARTED_STATES = (PULL_FAILED, InstanceState.WAITING)
_PROCESS_STATES = (InstanceState.RUNNING, InstanceState.STARTING)  # a worker reports a failing check as starting
ServiceHost = tuple[str, str]  # service, host


class BackoffTracker:
    """The active backoffs. Call `update` in each cycle, pass `reasons` to the planner, and store `dump` after a change."""

    def __init__(self) -> None:
        self._backoffs: dict[ServiceHost, PlacementFailure] = {}
        self._retried: set[tuple[str, str, str]] = set()  # (service, host, revision), until it is up there
        # (instance, host, revision, whether it is pulling) -> monotonic time
        self._down_since: dict[tuple[str, str, str, bool], float] = {}

    def load(self, stored: Mapping[str, Mapping[str, PlacementFailure]]) -> None:
        """Restore the backoffs from the value of `keys.PLACEMENT_FAILURES`."""
        self._backoffs = {(service, host): failure for service, hosts in stored.items() for host, failure in hosts.items()}

    def dump(self) -> dict[str, dict[str, PlacementFailure]]:
        """Return the value for `keys.PLACEMENT_FAILURES`, by service and host."""
        value: dict[str, dict[str, PlacementFailure]] = {}
        for (service, host), failure in sorted(self._backoffs.items()):
            value.setdefault(service, {})[host] = replace(failure, until=round(failure.until))
        return value

    def reasons(self, revisions: Mapping[str, str] | None = None) -> dict[ServiceHost, str]:
        """Return the reason for each backoff by service and host, optionally only for one revision of each service."""
        return {
            (service, host): failure.reason
            for (service, host), failure in self._backoffs.items()
            if revisions is None or revisions.get(service) == failure.revision
        }

    def add(self, service: str, revision: str, host: str, reason: str, unix_now: float) -> bool:
        """Add a backoff for a failure that the caller has detected, and return whether it is new."""
        if (service, host) in self._backoffs or len(self._backoffs) >= MAX_TOTAL:
            return False
        self._backoffs[service, host] = PlacementFailure(revision=revision, until=unix_now + BACKOFF_DURATION, reason=reason)
        return True

    def update(
        self,
        observed: ObservedState,
        desired: Mapping[str, DesiredService],
        now: float,
        unix_now: float,
        untimed: Collection[str] = (),
    ) -> bool:
        """Add and expire backoffs, and return whether they changed. `now` is monotonic and `unix_now` is Unix time.

        Args:
            untimed: The services that get no backoff for being down, because their rollout has its own deadline.
        """
        before = dict(self._backoffs)
        latest = unix_now + BACKOFF_DURATION  # the clock of the primary that wrote it may have been ahead
        self._backoffs = {
            (service, host): replace(failure, until=min(failure.until, latest))
            for (service, host), failure in self._backoffs.items()
            if failure.until > unix_now and service in desired and desired[service].revision == failure.revision
        }
        self._retry_early(observed, desired, unix_now)
        down_since: dict[tuple[str, str, str, bool], float] = {}
        down: list[tuple[DesiredService, str, Instance | None, float]] = []
        for host, revisions in sorted(observed.assignments.items()):
            up = {(naming.service_of(n), r) for n, r in revisions.items() if is_up(observed.instances.get((n, host)), r)}
            for name in sorted(revisions):
                service = desired.get(naming.service_of(name))
                worker = observed.workers.get(host)
                if worker is None or not worker.alive or worker.paused:
                    continue
                if service is None or service.revision != revisions[name]:
                    continue
                instance = observed.instances.get((name, host))
                if (service.name, service.revision) in up:
                    self._backoffs.pop((service.name, host), None)
                    self._retried.discard((service.name, host, service.revision))
                elif service.count is not None and not service.volumes:
                    state = instance.state if instance else None
                    if state is InstanceState.STOPPING:  # the previous process; the worker limits that time
                        continue
                    if instance and instance.awaits_route:  # the version is the cause, and a move would interrupt it
                        continue
                    if instance and instance.awaits_dependency:  # the worker limits the wait for a dependency
                        continue
                    key = (name, host, service.revision, state in (PULLING, PULL_FAILED))
                    if state != PULLING:
                        down_since[key] = self._down_since.get(key, now)
                        down.append((service, host, instance, now - down_since[key]))
                    elif key in self._down_since:  # a retried pull still counts from the first failure
                        down_since[key] = self._down_since[key]
        self._down_since = down_since
        timed_out_hosts = {host for service, host, instance, seconds in down if seconds >= _timeout(service, instance)}
        # If most workers time out at once, the cause is shared (lost tokens, for example), and moving would not help.
        widespread = len(timed_out_hosts) > 1 and 2 * len(timed_out_hosts) > sum(w.alive for w in observed.workers.values())
        for service, host, instance, seconds in down:
            if instance and instance.lacks_version and seconds >= MISSING_VERSION_TIMEOUT:
                # The host is certainly the cause, so MAX_PER_SERVICE does not apply.
                self.add(service.name, service.revision, host, instance.note, unix_now)
            self._evaluate(service, host, instance, 0.0 if widespread or service.name in untimed else seconds, unix_now)
        return self._backoffs != before

    def _retry_early(self, observed: ObservedState, desired: Mapping[str, DesiredService], unix_now: float) -> None:
        """End the backoffs that cost a service its redundancy. The fault may be over, and a move stops nothing first."""
        self._retried = {key for key in self._retried if key[0] in desired and desired[key[0]].revision == key[2]}
        for (service, host), failure in list(self._backoffs.items()):
            is_recent = failure.until - unix_now > BACKOFF_DURATION - EARLY_RETRY
            if is_recent or (service, host, failure.revision) in self._retried:
                continue
            replicas = [(name, on) for on in observed.assignments for name in observed.assigned(service, on)]
            are_up = all(is_up(observed.instances.get(replica), failure.revision) for replica in replicas)
            if are_up and len(replicas) > 1 == len({on for _, on in replicas}):
                self._retried.add((service, host, failure.revision))
                del self._backoffs[service, host]

    def _evaluate(
        self, service: DesiredService, host: str, instance: Instance | None, down_seconds: float, unix_now: float
    ) -> None:
        """Add a backoff if the instance has failed too often or has been down for too long."""
        current = instance if instance and instance.revision == service.revision else None
        failures = current.failures if current else 0
        timed_out = down_seconds >= _timeout(service, instance)
        if (service.name, host) in self._backoffs or (failures < MAX_FAILURES and not timed_out):
            return
        if sum(name == service.name for name, _ in self._backoffs) >= MAX_PER_SERVICE or len(self._backoffs) >= MAX_TOTAL:
            return
        current = instance if instance and instance.state in NOT_STARTED_STATES else current
        if current is None:
            reason = "its worker does not report it"
        else:
            reason = current.note or (
                "its check is failing" if current.state is InstanceState.RUNNING else f"it is {current.state}"
            )
        if timed_out:
            reason = f"not ready for {down_seconds:.0f} s: {reason}"
        self._backoffs[service.name, host] = PlacementFailure(
            revision=service.revision, until=unix_now + BACKOFF_DURATION, reason=reason
        )


def _timeout(service: DesiredService, instance: Instance | None) -> float:
    """Return the seconds for which the service may be down on a host before another host is tried.

    A move would end the requests of a busy instance, so it waits as long as a restart does.
    """
    may_be_busy = instance is not None and instance.state in _PROCESS_STATES
    if may_be_busy and service.readiness_only:
        return float("inf")
    return max(START_TIMEOUT + service.start_period, service.restart_after if may_be_busy else 0.0)
