"""Build the service rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from enum import Enum

from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.reports import RemarkKind
from nexus_agents.protocol.service_health import Availability
from nexus_agents.protocol.spec import ServiceSpec

from ....common.formatting import format_local_time, with_count
from ....config.model.postgres import VERSION_VARIABLE
from ....health.jobs import JobHealth
from ....health.postgres.status import DatabaseHealth, MemberState, listed_services, remark_problems
from ....health.services import InstanceHealth, ServiceHealth
from .hosts import Level
from .state import EvaluatedState, Traffic


class ServiceState(Enum):
    """The state shown in a service's row. The values are labels for display only."""

    HEALTHY = "healthy"
    UPDATING = "updating"
    REVERTED = "reverted"
    UPDATE_FAILED = "update failed"
    DEGRADED = "degraded"
    ERRORS = "returning errors"
    DOWN = "down"
    STOPPED = "stopped"
    SUSPENDED = "suspended"
    STATIC = "static site"
    JOB = "job"
    JOB_RUNNING = "running on {host}"
    JOB_HOST_DOWN = "started on {host}, which is down"
    UNMANAGED = "unmanaged"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ServiceRow:
    """The values shown for one service.

    Attributes:
        count: Passing and expected instances, such as `2 of 2`. For a job, its schedule.
        places: (host, whether its check passes, state) for each instance. Equal ones are merged, as in `w1(3)`.
        notes: One line per problem or detail.
        restarts: Whether to offer the Restart button.
        scales: Whether to offer the Scale button.
        desired: The desired number of instances, if the service has one.
        job_host: The host on which a job is running.
        app: The application. Empty if the cluster has only the default one.
    """

    name: str
    level: Level
    state: ServiceState
    count: str
    places: tuple[tuple[str, bool, str], ...] = ()
    version: str = ""
    notes: tuple[str, ...] = ()
    traffic: Traffic | None = None
    restarts: bool = False
    scales: bool = False
    desired: int | None = None
    job_host: str = ""
    app: str = ""

    @property
    def label(self) -> str:
        """The state as text."""
        return self.state.value.format(host=self.job_host)

    @property
    def is_managed(self) -> bool:
        return self.state is not ServiceState.UNMANAGED


def build_service_rows(evaluated: EvaluatedState) -> tuple[ServiceRow, ...]:
    """Build one row per service. Services with problems come first, then the rest by application and name."""
    # Without a quorum, the full check falls back to services.yml, whose versions may never have been deployed.
    checked = evaluated.diagnostics.specs if evaluated.diagnostics and evaluated.services_at is None else {}
    specs = {**checked, **evaluated.services.workload.specs}
    traffic = evaluated.state.traffic or {}
    dead = {name for name, alive in evaluated.status.members.items() if not alive}
    listed = listed_services(evaluated.services)
    managed = [
        _with_overrides(_database_row(db) if db else _service_row(s, specs.get(s.name), traffic.get(s.name), dead), s)
        for s, db in listed
    ]
    if any(s.app != DEFAULT_APP for s in evaluated.services.services):
        labeled = (replace(row, app=s.app) for row, (s, _) in zip(managed, listed, strict=True))
        managed = sorted(labeled, key=lambda row: row.app)
    unmanaged = [
        ServiceRow(name, "ok" if passing >= count else "bad", ServiceState.UNMANAGED, f"{passing} of {count}")
        for name, (passing, count) in sorted(evaluated.status.unmanaged_services.items())
    ]
    if evaluated.services_at is not None:
        managed = [replace(row, level="off", state=ServiceState.UNKNOWN, count="–", places=(), notes=()) for row in managed]
        unmanaged = [replace(row, level="off", count="–") for row in unmanaged]
    return tuple(sorted([*managed, *unmanaged], key=lambda row: row.level not in ("bad", "warn")))


def _with_overrides(row: ServiceRow, service: ServiceHealth) -> ServiceRow:
    if service.is_stopped:
        row = replace(row, level="off", state=ServiceState.SUSPENDED if service.job else ServiceState.STOPPED, scales=False)
    return replace(row, notes=tuple(filter(None, (*(o.text for o in service.overrides), service.deferral_note, *row.notes))))


def _service_row(
    service: ServiceHealth, spec: ServiceSpec | None, traffic: Traffic | None, dead: Collection[str]
) -> ServiceRow:
    if service.job:
        return _job_row(service.name, service.job, short_version(spec))
    if service.is_static:
        return ServiceRow(
            service.name, "ok", ServiceState.STATIC, "on load balancers", version=short_version(spec), traffic=traffic
        )
    if service.rollout and service.is_reverted:  # the specs are read less often than the health
        spec = service.rollout.previous
    level, state = _service_status(service)
    counts = Counter(
        (i.host, i.passing, "is down" if i.host_down or i.host in dead else _instance_status(i)) for i in service.instances
    )
    places = tuple((with_count(host, count), passing, text) for (host, passing, text), count in counts.items())
    return ServiceRow(
        service.name,
        level,
        state,
        f"{service.passing} of {service.expected}",
        places,
        short_version(spec),
        tuple(_service_notes(service)),
        traffic,
        bool(places),
        service.desired is not None,
        service.desired,
    )


def _database_row(database: DatabaseHealth) -> ServiceRow:
    version = f"postgres {database.members[0].spec.env.get(VERSION_VARIABLE, '')}"
    if database.is_stopped:
        return ServiceRow(database.name, "off", ServiceState.STOPPED, "0 of 0", version=version)
    ready = [member for member in database.members if member.state is MemberState.READY]
    statuses = map(_service_status, (database.proxy, *(member.service for member in ready)))
    level, state = min(statuses, key=lambda status: status[0] == "ok")
    if any(database.problems()):
        level, state = "bad", ServiceState.DEGRADED if database.is_writable else ServiceState.DOWN
    pause_notes = ["automatic failover is paused"] if database.is_paused else []
    notes = (
        *(f"{m.name} on {m.host}: {m.label}" if m in ready else m.reason for m in database.members),
        *pause_notes,
        *(f"{member.name}: {note}" for member in ready for note in _service_notes(member.service)),
        *(f"proxy: {note}" for note in _service_notes(database.proxy)),
    )
    places = tuple((member.host, member in ready, member.label) for member in database.members if member.host)
    count = f"{database.ready} of {len(database.members)}"
    return ServiceRow(database.name, level, state, count, places=places, version=version, notes=notes, restarts=True)


def _service_status(service: ServiceHealth) -> tuple[Level, ServiceState]:
    availability = service.verdict.availability
    if availability is Availability.STOPPED:
        return "off", ServiceState.STOPPED
    if availability is Availability.DOWN:
        return "bad", ServiceState.DOWN
    if availability is Availability.DEGRADED or service.waiting_reason:
        return "bad", ServiceState.DEGRADED
    if any(remark_problems([service], RemarkKind.UNUSABLE)):
        return "bad", ServiceState.DEGRADED
    if service.server_errors:
        return "bad", ServiceState.ERRORS
    if service.rollout and service.rollout.has_failed:
        return "warn", ServiceState.REVERTED if service.is_reverted else ServiceState.UPDATE_FAILED
    is_current = service.is_converged and not service.postponed_reason
    return ("ok", ServiceState.HEALTHY) if is_current else ("warn", ServiceState.UPDATING)


def _instance_status(instance: InstanceHealth) -> str:
    if instance.passing:
        return "passing" if instance.current else "passing, older version"
    return "not passing yet" if instance.state == "running" else instance.state


def _service_notes(service: ServiceHealth) -> Iterator[str]:
    yield from (f"{i.remark.kind}: {i.remark.text}" for i in service.instances if i.remark)
    if service.server_errors:
        yield service.server_errors.describe()
    if service.rollout_note:
        yield service.rollout_note
    if service.waiting_reason:
        yield service.waiting_reason
    if service.release_command_host:
        yield f"release command is running on {service.release_command_host}"
    yield from (f"{note.places}: {note.text}" for note in service.explanations())
    yield from service.restart_lines()
    yield from (f"temporarily excluded from {host}: {reason}" for host, reason in service.backoff_hosts)
    if service.shortfall:
        yield f"{service.shortfall} fewer than desired while hosts are drained"


def _job_row(name: str, job: JobHealth, version: str) -> ServiceRow:
    last = f"last: {job.recent_runs[0].describe()}" if job.recent_runs else "has not run yet"
    next_run = f"next: {format_local_time(job.next_due, '%Y-%m-%d %H:%M')}" if job.next_due else ""
    level: Level = "ok"
    state = ServiceState.JOB_RUNNING if job.running_on else ServiceState.JOB
    if job.host_down:
        level, state = "warn", ServiceState.JOB_HOST_DOWN
    earlier = f"earlier: {job.failure.describe()}" if job.failure and job.failure is not job.recent_runs[0] else ""
    lines = tuple(filter(None, (job.error, last, earlier, next_run)))
    return ServiceRow(
        name, level if job.ok else "bad", state, job.schedule, version=version, notes=lines, job_host=job.running_on or ""
    )


def short_version(spec: ServiceSpec | None) -> str:
    """Return a short version label: the image tag, or a prefix of the image digest, source checksum or revision."""
    if spec is None:
        return ""
    if image := spec.image:
        tag = image.partition("@")[0].rpartition("/")[2].partition(":")[2]
        digest = image.partition("@sha256:")[2][:8]
        return tag[:20] or digest or "latest"
    return (spec.source_sha256 or spec.static_sha256 or spec.revision)[:8]
