"""The latest data from each of the dashboard's sources."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ....common.errors import HostError
from ....config.model.cluster import Cluster
from ....config.placement.outages import predict_outages
from ....health.history import LoggedEvent
from ....health.model import ConsulStatus, evaluate_health
from ....health.postgres.model import MemberStatus
from ....health.services import ServicesHealth
from ....session.audit.model import AuditRecord
from ....session.facts.diagnostics import ClockOffset, HostDiagnostics
from ...doctor.model import ConsulMember, Diagnosis, Diagnostics

_STATUS_MAX_AGE = 15.0  # seconds; a working manager answers a blocking query at least every 5 s


@dataclass(frozen=True, slots=True)
class HostReading:
    """A host's latest vitals, or the error from reading them. `at` is the Unix time on the operator's machine."""

    at: float
    vitals: HostDiagnostics | None = None
    clock: ClockOffset | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class DrillSummary:
    """The result of one drill.

    Attributes:
        started_at: The Unix time of the start.
        recovered: The measured recovery time in seconds.
        guaranteed: The guaranteed recovery time in seconds.
        page: The file name of the HTML report, or an empty string if it is missing.
    """

    drill: str
    verdict: str
    started_at: float
    target: str = ""
    recovered: float | None = None
    guaranteed: float | None = None
    failed_requests: int = 0
    page: str = ""


@dataclass(frozen=True, slots=True)
class Traffic:
    """A service's traffic at the load balancers. `requests` and `errors` are per second; `p50` and `p95` are in ms."""

    requests: float
    errors: float = 0.0
    p50: float | None = None
    p95: float | None = None


@dataclass(frozen=True, slots=True)
class DashboardState:
    """The latest data from every source. Times are Unix times.

    Attributes:
        status: The cluster status from Consul, received at `status_at`. None until a manager has responded.
        services: The service health last reported by a manager with a quorum, at `services_at`.
        diagnostics: The result of the last full check, as in `inv doctor`. None until the first one finishes.
        member_statuses: What the members of databases last reported, by service.
        host_readings: The latest reading of each host.
        events: The orchestrator's events, oldest first.
        audit: The audit records of commands that changed something.
        traffic: The traffic of each service. None if it is not measured.
        cpu_history: Each host's CPU usage in percent, oldest first.
        stale: Whether hosts.yml has changed since the dashboard started.
        diagnostics_error: Why the last full check failed. Empty if it succeeded.
    """

    cluster: Cluster
    status: ConsulStatus | None = None
    status_at: float = 0.0
    services: ServicesHealth | None = None
    services_at: float = 0.0
    diagnostics: Diagnostics | None = None
    host_readings: Mapping[str, HostReading] = field(default_factory=dict)
    events: tuple[LoggedEvent, ...] = ()
    audit: tuple[AuditRecord, ...] = ()
    drills: tuple[DrillSummary, ...] = ()
    traffic: Mapping[str, Traffic] | None = None
    cpu_history: Mapping[str, tuple[float | None, ...]] = field(default_factory=dict)
    stale: bool = False
    diagnostics_error: str = ""
    member_statuses: Mapping[str, MemberStatus] = field(default_factory=dict)

    def is_current(self, now: float) -> bool:
        """Return whether a manager has responded recently. An older status would show a lost cluster as healthy."""
        return bool(self.status and self.status.server) and now - self.status_at <= _STATUS_MAX_AGE

    def consul(self, now: float) -> ConsulStatus:
        """Return the latest Consul status, or that of a recent full check. It is empty if there is neither."""
        if self.status and self.is_current(now):
            services = self.status.services_health
            services = replace(services, member_statuses=self.member_statuses or services.member_statuses)
            return replace(self.status, services_health=services)
        if (check := self.diagnostics) and max(self.status_at, now - _STATUS_MAX_AGE) < check.now - check.duration:
            return check.health.consul
        return ConsulStatus()

    @property
    def known_services(self) -> ServicesHealth:
        """The services as last seen with a quorum. Their logs and their names remain valid during an outage."""
        return self.services or (self.status or ConsulStatus()).services_health

    @property
    def hosts_at(self) -> float:
        """The time of the latest successful reading of any host, or 0 before the first one."""
        return max((reading.at for reading in self.host_readings.values() if reading.vitals), default=0.0)


def current_diagnostics(state: DashboardState, now: float) -> Diagnostics | None:
    """Return the last full check updated with newer data, or None until the first one finishes.

    This lets the checks of `inv doctor` evaluate the current state without collecting everything again.
    """
    if state.diagnostics is None:
        return None
    diagnostics, readings = state.diagnostics, state.host_readings
    unreachable = {name: reading.error for name, reading in readings.items() if reading.error}
    facts = {name: fact for name, fact in diagnostics.facts.items() if name not in unreachable}
    errors = {h.host.name: h.error for h in diagnostics.health.hosts if h.host.name not in facts} | unreachable
    status = state.consul(now)
    checked = diagnostics.health  # only the full check reads the ACLs
    status = replace(status, acl_drift=checked.consul.acl_drift, other_version=checked.consul.other_version)
    vitals = {name: r.vitals.with_full_scan(diagnostics.vitals.get(name)) for name, r in readings.items() if r.vitals}
    clocks = {name: r.clock for name, r in readings.items() if r.clock}
    health = evaluate_health(state.cluster, facts, [HostError(name, why) for name, why in errors.items()], status)
    workload = status.services_health.workload
    # A prediction takes about 0.1 s for 100 services on 30 hosts, so the full check's is reused while it is current.
    is_unchanged = workload == checked.consul.services_health.workload and health.gaps == checked.gaps
    return replace(
        diagnostics,
        health=health,
        outages=diagnostics.outages if is_unchanged else predict_outages(workload, health.gaps),
        now=now,
        facts=facts,
        vitals={name: v for name, v in {**diagnostics.vitals, **vitals}.items() if name in facts},
        clocks={name: c for name, c in {**diagnostics.clocks, **clocks}.items() if name in facts},
        members=_update_members(diagnostics.members, status.members) if status.server else None,
    )


def _update_members(members: tuple[ConsulMember, ...] | None, alive: Mapping[str, bool]) -> tuple[ConsulMember, ...] | None:
    return members and tuple(replace(member, alive=alive.get(member.name, False)) for member in members)


@dataclass(frozen=True, slots=True)
class EvaluatedState:
    """The input for building each part of the page. `diagnosis` is None until the first full check finishes."""

    state: DashboardState
    now: float
    diagnostics: Diagnostics | None
    diagnosis: Diagnosis | None

    @property
    def status(self) -> ConsulStatus:
        """The Consul status, which is empty until a manager has responded."""
        return self.state.consul(self.now)

    @property
    def services(self) -> ServicesHealth:
        """The health of the services. Without a quorum, the last known health."""
        return self.status.services_health if self.status.leader else self.state.known_services

    @property
    def services_at(self) -> float | None:
        """The Unix time of `services` if it is out of date, 0 if there is no data yet, otherwise None."""
        return None if self.status.leader else self.state.services_at
