"""Assign the restore drills that are due, and record their results.

One drill runs at a time in the cluster, because its copy of the service uses memory that placement does not count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from ...protocol import keys
from ...protocol.backups import (
    CLOCK_TOLERANCE,
    BackupPolicy,
    DrillAssignment,
    DrillResult,
    Failure,
    FailureReason,
    archive_name,
    repository_of,
    volume_of,
)
from ...protocol.capacity import can_run_on, drill_request_mb, missing_labels, request_mb
from ...protocol.hosts import is_active
from ...protocol.spec import ServiceSpec
from ...protocol.volumes import members_by_host
from .store import State

RETRY_INTERVAL = 3600.0  # seconds after a failed drill, unless the schedule is shorter
SLOW_RETRY_INTERVAL = 86400.0  # seconds after a database's drill that would only repeat its load and its outcome
CANCEL_INTERVAL = 600.0  # seconds after a cancelled drill
FIRST_DRILL_DELAY = 5400.0  # seconds before the first default drill; a new database's first dump is empty
DUMP_INTERVAL = 7 * 86400.0  # seconds between the drills of dumps, while the regular ones replay an archive
_MAX_BRIEF_DURATION = 60.0  # seconds of a drill that costs little to repeat
BASE_TIMEOUT = 3600.0  # seconds
MIN_RATE = 1_000_000  # bytes per second; extends the timeout for a large backup


def plan_drills(state: State, alive: Collection[str], now: float) -> Mapping[str, object]:
    """Return the messages to write next, by key. None deletes a key."""
    if state.drills:
        (host, volume), assignment = next(iter(state.drills.items()))
        return _finish(state, host, volume, assignment, alive=host in alive, now=now)
    if keys.DRILL_HOLD in state.values:
        return {}
    # An archive comes first, so its result is known when a dump fails to load.
    due = [(_due_at(state, name, every, now), name == volume_of(name), name) for name, every in _intervals(state)]
    for at, _, name in sorted(due):
        if at <= now and (changes := _assign(state, name, alive, now)):
            return changes
    return {}


def _intervals(state: State) -> Iterator[tuple[str, float]]:
    """Yield each volume and archive that has drills, with the seconds between them."""
    for volume, policy in state.policies.volumes.items():
        archive = archive_name(volume)
        if policy.drill_every and policy.continuous and any(state.status(archive, to).newest for to in policy.destinations):
            yield archive, policy.drill_every
            yield volume, max(policy.drill_every, DUMP_INTERVAL)
        elif policy.drill_every:
            yield volume, policy.drill_every


def _due_at(state: State, name: str, every: float, now: float) -> float:
    record, policy = state.drill_record(name), state.policies.volumes[volume_of(name)]
    spec, waits = state.services.get(policy.service), [(record.cancelled_at, CANCEL_INTERVAL)]
    if last := record.skipped or record.last:
        waits.append((last.at, _interval_after(last, every, is_database=bool(spec and spec.engine))))
    elif policy.is_default_drill:
        waits.append((policy.since, FIRST_DRILL_DELAY))
    # A time in the future means that a clock was set back.
    return max((since + min(wait, every) for since, wait in waits if 0 < since <= now + CLOCK_TOLERANCE), default=0)


def _interval_after(last: DrillResult, every: float, *, is_database: bool) -> float:
    if last.failure is None:
        return every
    is_wasteful = last.failure.reason is FailureReason.LOAD_FAILED or last.duration > _MAX_BRIEF_DURATION
    return SLOW_RETRY_INTERVAL if is_database and is_wasteful else RETRY_INTERVAL


def _finish(
    state: State, host: str, volume: str, assignment: DrillAssignment, *, alive: bool, now: float
) -> Mapping[str, object]:
    """Return the changes that end a drill, if it has a result or has timed out.

    A drill whose host is lost leaves no record, and is assigned again.
    """
    ended: dict[str, object] = {keys.DRILL_ASSIGNMENTS.of(host, volume): None}
    result = state.values.get(keys.DRILL_REPORTS.of(host, volume))
    policy = state.policies.volumes.get(volume)
    if policy is None or policy.drill_every is None:
        return ended
    if result is None or result.id != assignment.id:
        if not alive:
            return ended
        if assignment.at - CLOCK_TOLERANCE < now < assignment.deadline:
            return {}
        failure = Failure(reason=FailureReason.INTERRUPTED, detail=f"{host} reported no result before the deadline")
        result = DrillResult(id=assignment.id, host=host, at=assignment.at, duration=now - assignment.at, failure=failure)
    # The worker decides only the outcome. A date chosen by the worker could postpone all further drills.
    result = replace(
        result,
        host=host,
        at=assignment.at,
        destination=assignment.destination,
        snapshot=assignment.snapshot,
        own_host=assignment.own_host,
    )
    name = repository_of(volume, assignment.snapshot)
    record, reason = state.drill_record(name), result.failure.reason if result.failure else None
    if reason and (reason is FailureReason.CANCELLED or _was_disturbed(state, host, volume, assignment, now)):
        record = replace(record, cancelled_at=now)
    elif reason and reason.is_shortage and policy.is_default_drill:
        record = replace(record, skipped=result)
    else:
        record = record.with_result(result)
    return {**ended, keys.DRILL_RECORDS.of(name): record}


def _was_disturbed(state: State, host: str, volume: str, assignment: DrillAssignment, now: float) -> bool:
    """Return whether a deploy, a restore or host maintenance may have removed what the copy needed."""
    spec = state.services.get(assignment.spec.name)
    is_current = spec is not None and spec.revision == assignment.spec.revision
    return bool(state.placement(volume).hold) or not (is_current and _is_available(state, host, now))


def _assign(state: State, repository: str, alive: Collection[str], now: float) -> Mapping[str, object]:
    volume = volume_of(repository)
    policy, placement = state.policies.volumes[volume], state.placement(volume)
    spec = state.services.get(policy.service)
    destination = _next_destination(state, repository, policy)
    snapshot = state.status(repository, destination).newest
    if spec is None or snapshot is None or placement.hold:
        return {}
    # Only the hosts of a group's members have their secrets.
    copies = members_by_host(state.services.values(), volume) or dict.fromkeys(alive, spec)
    available = {name: copy for name, copy in copies.items() if name in alive and _is_available(state, name, now)}
    host = _choose_host(state, repository, available)
    if host is None:
        return {}
    assignment = DrillAssignment(
        id=f"{now * 1000:.0f}",
        at=now,
        deadline=now + BASE_TIMEOUT + min(max(snapshot.size, 0) / MIN_RATE, 86400),
        spec=copies[host],
        destination=destination,
        snapshot=snapshot,
        own_host=host == placement.host,
    )
    return {keys.DRILL_ASSIGNMENTS.of(host, volume): assignment}


def _next_destination(state: State, volume: str, policy: BackupPolicy) -> str:
    """Choose the destination of the next drill, in rotation.

    A destination whose drill failed is repeated, because only a successful drill of that destination clears its alert.
    """
    filled = [name for name in policy.destinations if state.status(volume, name).newest]
    names = [name for name in filled if not state.status(volume, name).failure] or filled
    last = state.drill_record(volume).last
    if last and last.destination in names:
        return last.destination if last.failure else names[(names.index(last.destination) + 1) % len(names)]
    return names[0] if names else ""


def _is_available(state: State, name: str, now: float) -> bool:
    pauses = (state.values.get(keys.PAUSES.of(target)) for target in (name, keys.ALL_HOSTS))
    return (
        name in state.hosts
        and "worker" in state.hosts[name].roles
        and keys.DRAINS.of(name) not in state.values
        and name not in state.values.mapping(keys.STALE_REPORTS)
        and not any(pause and is_active(pause.until, now) for pause in pauses)
    )


def _choose_host(state: State, repository: str, available: Mapping[str, ServiceSpec]) -> str | None:
    """Choose the host for a drill, or return None if no host can run it.

    Prefer a host with enough memory, then a host other than the volume's, then a host with the same architecture.

    Among equals, stay with the host of the last drill if it passed, so that few hosts ever see the volume's key and data.
    """
    holder, record = state.placement(volume_of(repository)).host, state.drill_record(repository)
    last = record.skipped or record.last
    architecture = state.hosts[holder].architecture if holder in state.hosts else None

    def may_run(name: str) -> bool:
        host, spec = state.hosts[name], available[name]
        has_labels = not missing_labels(spec.labels, name, host.labels)
        return name == holder or (has_labels and can_run_on(spec.architectures, host.architecture))

    def rank(name: str) -> tuple[bool, bool, bool, int, str]:
        history = (1 if last.failure else -1) if last and last.host == name else 0
        fits = _fits(state, name, available[name]) and not (record.skipped and record.skipped.host == name)
        return not fits, name == holder, state.hosts[name].architecture != architecture, history, name

    return min(filter(may_run, available), key=rank, default=None)


def _fits(state: State, host: str, spec: ServiceSpec) -> bool:
    assignment, allocatable = state.values.get(keys.ASSIGNMENTS.of(host)), state.hosts[host].allocatable_mb
    assigned = assignment.services.values() if assignment else ()
    return allocatable is None or drill_request_mb(spec) + sum(map(request_mb, assigned)) <= allocatable
