"""Track a running drill and decide when the fault is detected and the cluster has recovered."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.codec import try_decode

from ...config.model.cluster import Cluster
from ...health.services import ServiceHealth
from ..faults import bad_version
from ..verdict.record import EventKind, ObservedOutage, PrimaryChange, RowStats, Sample, TimelineEvent, total_rows
from .load import LoadTarget, RequestSample
from .outages import STABLE_AFTER, is_serving, observed_outages
from .plan import UNDO_MARGIN, DrillPlan
from .prober import PROBE_INTERVAL, Observation, unhealthy_hosts, unsettled_services

WAIT_FACTOR = 3.0  # a drill waits this multiple of the guaranteed recovery time, and at least MIN_WAIT seconds
MIN_WAIT = 30.0
OUTAGE_MARGIN = 15.0  # seconds for which a fault outlasts the failover target, because errors may start with its detection
RECONNECT_INTERVAL = 30.0  # seconds between Consul's attempts to reach a member that has been dead for as long
REVERTED_WAIT = 5.0  # seconds for which a bad version stays published after its revert, while the old one must keep serving
# A drill aborts if the failed requests of the last ABORT_WINDOW seconds exceed both this fraction and this count.
ABORT_WINDOW = 10.0
MAX_FAILED_SHARE = 0.5
MIN_FAILED_REQUESTS = 20
EventCallback = Callable[[float, EventKind, str], None]


@dataclass
class DrillRun:
    """The mutable state of a running drill.

    `started_at` is a time.monotonic() value, and points in time are seconds since then. `detected_s` and `recovered_s`
    are durations. `on_event` is called for each event as it occurs.
    """

    cluster: Cluster
    plan: DrillPlan
    on_event: EventCallback
    started_at: float
    events: list[TimelineEvent] = field(default_factory=list)
    observations: list[Observation] = field(default_factory=list)
    primaries: list[PrimaryChange] = field(default_factory=list)
    baseline: Observation | None = None  # the last observation before the fault
    fault_at_s: float | None = None
    healed_at_s: float | None = None
    repair_started_s: float | None = None  # start of the first repair command; recovery is measured from here
    detected_s: float | None = None
    recovered_s: float | None = None
    error_s: float = PROBE_INTERVAL
    abort_reason: str = ""
    connection_lost: bool = False  # a lost connection caused the abort
    problems: list[str] = field(default_factory=list)  # failures other than missed limits, such as a failed undo
    route_samples: dict[LoadTarget, list[RequestSample]] = field(default_factory=dict)  # the generators append to them
    database_rows: dict[str, RowStats] = field(default_factory=dict)
    committed_at_s: dict[str, float] = field(default_factory=dict)  # each database's last commit

    @property
    def rows(self) -> RowStats | None:
        return total_rows(self.database_rows.values())

    @property
    def outages(self) -> tuple[ObservedOutage, ...]:
        return tuple(observed_outages(self.plan, self.route_samples, self.database_rows))

    def observe_rows(self, database: str, rows: RowStats) -> None:
        self.committed_at_s[database] = time.monotonic() - self.started_at
        self.database_rows[database] = rows

    def unavailable_services(self, now_s: float) -> list[str]:
        """Return the services with a route that is failing, and the databases that are not committing."""
        failing = {target.service for target, samples in self.route_samples.items() if not is_serving(samples, now_s)}
        writing = (name for name, rows in self.database_rows.items() if rows.missing is None)
        return sorted(failing.union(name for name in writing if now_s - self.committed_at_s[name] > STABLE_AFTER))

    def is_undo_due(self, now_s: float) -> bool:
        """Return whether the fault has lasted long enough.

        The undo ends every outage, so an early one would make an outage that was not predicted look like a failover.
        """
        plan, fault_s = self.plan, now_s - (self.fault_at_s or now_s)
        is_expiring = plan.ttl and fault_s >= plan.ttl - UNDO_MARGIN / 2
        may_extend = fault_s < plan.failover_s + OUTAGE_MARGIN and not is_expiring
        # At first, the recent responses and commits are those from before the fault.
        is_too_early = (self.route_samples or self.database_rows) and fault_s < 2 * STABLE_AFTER
        undecided = set(self.unavailable_services(now_s)) - set(plan.down_services)
        if may_extend and (is_too_early or undecided):
            return False
        return fault_s >= self.max_fault_s or (not plan.hold and self.recovered_s is not None)

    def allow_for_reconnect(self, now_s: float) -> None:
        """Extend a limit that counts from the undo, if an outage kept the host away until Consul stopped gossiping to it."""
        plan, guarantee = self.plan, self.plan.expectation.guarantee
        was_extended = plan.fault.loses_host and plan.hold and now_s - (self.fault_at_s or now_s) > RECONNECT_INTERVAL
        if was_extended and guarantee.recover_s:
            limit = guarantee.recover_s + RECONNECT_INTERVAL
            self.plan = plan.with_guarantee(f"{limit:g} s after a longer fault", replace(guarantee, recover_s=limit))

    def add_event(self, at_s: float, kind: EventKind, text: str) -> None:
        event = TimelineEvent(round(at_s, 2), kind, text)
        self.events.append(event)
        self.on_event(event.at_s, kind, text)

    def mark_injected(self, at_s: float) -> None:
        """Record the start of the injection, from which detection and recovery are measured."""
        self.baseline, self.fault_at_s = self.observations[-1], at_s
        self.add_event(at_s, "fault", f"{self.plan.fault.name} on {self.plan.target.text}")
        if self.plan.expectation.detection == "none":
            self.detected_s = 0.0  # no detection is required

    def mark_healed(self, at_s: float) -> None:
        """Record the undo."""
        text = "fault undone" if self.repair_started_s is None else "commands finished"
        self.healed_at_s = at_s
        self.add_event(at_s, "healed", text)

    def observe(self, observation: Observation) -> None:
        """Record an observation and check it for detection and recovery.

        An event is timed by the response that showed it. Its error is the time since the previous probe was sent.
        """
        gap = observation.received_at - self.observations[-1].requested_at if self.observations else PROBE_INTERVAL
        self.observations.append(observation)
        requested_s, received_s = observation.requested_at - self.started_at, observation.received_at - self.started_at
        self._track_primary(observation, received_s)
        if self.fault_at_s is None or requested_s < self.fault_at_s:
            return
        self._track_stateful_services(observation, received_s)
        self._track_takeovers(observation, received_s)
        self._track_old_version(observation, received_s)
        self._track_moves(observation, received_s)
        self._track_connections(observation, received_s)
        if self.detected_s is None and self._is_detected(observation):
            self.detected_s = round(received_s - self.fault_at_s, 2)
            self.error_s = round(max(self.error_s, gap), 2)
            self.add_event(received_s, "detected", f"{self.detected_s:.1f} s after the fault")
        from_s = self.healed_at_s if self.plan.hold else self.fault_at_s
        if self.recovered_s is None and from_s is not None and requested_s >= from_s and self._is_recovered(observation):
            self.recovered_s = round(received_s - (from_s if self.repair_started_s is None else self.repair_started_s), 2)
            self.error_s = round(max(self.error_s, gap), 2)
            since = "fault" if not self.plan.hold else "undo" if self.repair_started_s is None else "first command"
            self.add_event(received_s, "recovered", f"{self.recovered_s:.1f} s after the {since}")
            if self.healed_at_s is None and self.recovered_s < self.plan.restart_after:
                limit = f"its restart_after of {self.plan.restart_after:g} s"
                self._add_problem(received_s, f"{self.plan.target.instance} was restarted before {limit}")

    def _track_primary(self, observation: Observation, at_s: float) -> None:
        last_epoch = self.primaries[-1].epoch if self.primaries else 0
        host, epoch = observation.services_health.primary, observation.services_health.epoch
        if host is None or epoch <= last_epoch:
            return
        self.primaries.append(PrimaryChange(host, epoch, round(at_s, 2) if last_epoch else min(0.0, round(at_s, 2))))
        if last_epoch:
            self.add_event(at_s, "primary", f"{host} is primary, epoch {epoch}")

    def _track_stateful_services(self, observation: Observation, at_s: float) -> None:
        """Record a problem if a stateful service is placed away from its data, where it would find an empty volume."""
        hosts = self.plan.target.hosts
        for service in observation.services_health.services:
            misplaced = [i.host for i in service.instances if i.host not in hosts]
            if misplaced and service.name in self.plan.stopped_services:
                placement = f"placed on {', '.join(misplaced)}, but its data is on {', '.join(hosts)}"
                self._add_problem(at_s, f"{service.name} was {placement}")

    def _track_takeovers(self, observation: Observation, at_s: float) -> None:
        """Add a note when a standby takes over. The note estimates how many seconds of writes may have been lost."""
        before = self.baseline.services_health.workload.standbys if self.baseline else {}
        for app, record in observation.services_health.workload.standbys.items():
            if (takeover := record.takeover) and app in before and takeover != before[app].takeover:
                lost = max(0.0, takeover.at - takeover.equal_at - (at_s - (self.fault_at_s or 0.0)))
                subject = f"{record.active} has taken over {', '.join(record.volumes)}"
                if not any(event.text.startswith(subject) for event in self.events):
                    observed = replace(takeover, was_protected=takeover.was_protected and bool(self.plan.protects_writes))
                    loss = observed.describe_loss(f"of about {lost:.0f} s before the fault")
                    self.add_event(at_s, "note", f"{subject}; {loss}")

    def _track_old_version(self, observation: Observation, at_s: float) -> None:
        """Record a problem if an old instance stops while the new version is failing."""
        if self.plan.fault.publishes_version and self.healed_at_s is None and observation.complete:
            for place in bad_version.replaced_instances(
                self._target_service(observation), self._target_service(self.baseline)
            ):
                self._add_problem(at_s, f"the old instance of {self.plan.target.service} on {place} stopped serving")

    def _track_moves(self, observation: Observation, at_s: float) -> None:
        """Record a problem if an instance leaves its host although the guarantee excludes that."""
        if not self.plan.fault.no_moves_for:
            return
        for before, now in self._compare_services(observation):
            left = {(i.host, i.slot) for i in before.instances} - {(i.host, i.slot) for i in now.instances}
            for host, _ in sorted(left):
                self._add_problem(at_s, f"an instance of {now.name} was moved off {host}")

    def _track_connections(self, observation: Observation, at_s: float) -> None:
        """Record a problem if a service accepted connections before the fault, and no longer does."""
        if (host := self.plan.client_host) is None or self.baseline is None:
            return
        before, now = (try_decode(tuple[str, ...], o.watch_output.get(host, "")) or () for o in (self.baseline, observation))
        for name, earlier_error, error in zip(self.plan.connections, before, now, strict=False):
            if error and not earlier_error:
                self._add_problem(at_s, f"{host} could not connect to {name}")

    def unspread_services(self, observation: Observation) -> list[str]:
        """Return the services that run on fewer hosts than before the fault."""
        return [
            now.name
            for before, now in self._compare_services(observation)
            if len({i.host for i in now.instances}) < len({i.host for i in before.instances})
        ]

    def _compare_services(self, observation: Observation) -> list[tuple[ServiceHealth, ServiceHealth]]:
        """Return each service's health before the fault and now, unless the autoscaler has changed its count."""
        before = {s.name: s for s in (self.baseline or observation).services_health.services}
        services = observation.services_health.services
        return [(before[s.name], s) for s in services if s.name in before and s.desired == before[s.name].desired]

    def failed_lookups(self, observation: Observation) -> list[str]:
        """Return one clause per target host on which names do not resolve, if the drill checks that."""
        hosts = self.plan.target.hosts if self.plan.fault.checks_dns else ()
        return [f"names do not resolve on {h}" for h in hosts if "Lookup=ok" not in observation.watch_output.get(h, "")]

    def late_request_problems(self, samples: Sequence[Sample]) -> list[str]:
        """Return a clause if requests failed that were sent after a hung instance had to be out of the load balancer.

        Earlier requests may be stuck in it. In a forced drill on the last instance, all of them are.
        """
        limit = self.plan.expectation.guarantee.detect_s
        if not self.plan.fault.awaits_restart or self.plan.refusal_reasons or limit is None or self.fault_at_s is None:
            return []
        failed = sum(not ok and at_s > self.fault_at_s + limit + self.error_s for at_s, _, ok in samples)
        return [f"{failed} of the requests sent more than {limit:g} s after the fault failed"] if failed else []

    def _add_problem(self, at_s: float, problem: str) -> None:
        """Record a problem unless it is already recorded."""
        if problem not in self.problems:
            self.problems.append(problem)
            self.add_event(at_s, "note", problem)

    def _target_service(self, observation: Observation | None) -> ServiceHealth:
        services = (observation or self.observations[0]).services_health.services
        name = str(self.plan.target.service)
        return next((s for s in services if s.name == name), ServiceHealth(name, 0, ()))

    def _is_detected(self, observation: Observation) -> bool:
        hosts, baseline = self.plan.target.hosts, self.baseline or self.observations[0]
        health = observation.services_health
        match self.plan.expectation.detection:
            case "primary_changed":
                return health.primary is not None and health.epoch > baseline.services_health.epoch
            case "member_failed":
                return bool(observation.members) and all(not observation.members.get(h, False) for h in hosts)
            case "instance_not_passing":
                instances = [i for i in self._target_service(observation).instances if i.slot == self.plan.target.slot]
                return observation.complete and not any(i.host in hosts and i.passing for i in instances)
            case "version_reverted":
                reason = bad_version.revert_reason(self._target_service(observation), self._target_service(baseline))
                if reason:
                    self.add_event(
                        observation.received_at - self.started_at, "note", f"reverted after a failure on {reason}"
                    )
                return bool(reason)
            case "service_waits":
                return any(s.waiting_reason for s in health.services if s.name == self.plan.target.service)
            case _:  # unit_restarted
                output = observation.watch_output
                return any(h in output and output[h] != baseline.watch_output.get(h) for h in hosts)

    def _is_recovered(self, observation: Observation) -> bool:
        """Check for recovery. A fault that is not held must be detected first: until then the cluster only looks healthy."""
        if self.plan.expectation.recovery == "writable":
            return all(self.database_rows.get(name, RowStats()).failovers for name in self.plan.failovers)
        if not self.plan.hold and self.detected_s is None:
            return False
        return not self.recovery_blockers(observation)

    def recovery_blockers(self, observation: Observation) -> tuple[str, ...]:
        """Return one clause for each condition of recovery that is not met yet."""
        plan, fault_active, output = self.plan, self.healed_at_s is None, observation.watch_output
        missing = list(unhealthy_hosts(observation, self.cluster, plan.exempt_hosts if fault_active else ()))
        if plan.expectation.detection == "unit_restarted":
            missing += [
                f"the unit on {h} is not active"
                for h in plan.target.hosts
                if "ActiveState=active" not in output.get(h, "").split("\n")
            ]
        if not fault_active:
            missing += (
                f"{h} has not reported since its return" for h in plan.target.hosts if self._is_outdated(observation, h)
            )
        rescheduled = fault_active and plan.exempt_hosts and "instances" in plan.fault.losses
        services = (
            self._missing_replacements(observation) if rescheduled else unsettled_services(observation.services_health)
        )
        return (*missing, *self.failed_lookups(observation), *services)

    def _is_outdated(self, observation: Observation, host: str) -> bool:
        """A host rejoins before its worker starts, so its old report briefly shows passing instances."""
        down = next((o for o in self.observations if o.complete and not o.members.get(host)), None)
        before = down.services_health.reported_at.get(host) if down else None
        return before is not None and before == observation.services_health.reported_at.get(host)

    def _missing_replacements(self, observation: Observation) -> list[str]:
        """Return one clause per service with too few passing instances outside the target.

        Replicas share the remaining hosts, unless a host can run only one. Services that are predicted to be down are
        not expected elsewhere. The failover of a database has its own guarantee.
        """
        missing = []
        for service in observation.services_health.services:
            if service.name in (*self.plan.down_services, *self.plan.failovers):
                continue
            capacity = self.plan.capacity_elsewhere.get(service.name, len(self.cluster.hosts_with_role("worker")))
            needed = capacity if service.desired is None else min(service.desired, capacity)
            passing = sum(i.passing and i.host not in self.plan.exempt_hosts for i in service.instances)
            if passing < needed:
                missing.append(f"{service.name} has {passing} of {needed} passing elsewhere")
        return missing

    @property
    def max_fault_s(self) -> float:
        """The maximum number of seconds from the fault to its undo."""
        if self.plan.fault.publishes_version and self.detected_s is not None:
            return min(self.plan.hold, self.detected_s + REVERTED_WAIT)
        limit = self.plan.expectation.guarantee.recover_s or MIN_WAIT
        return float(self.plan.hold or min(self.plan.ttl - UNDO_MARGIN / 2, max(MIN_WAIT, WAIT_FACTOR * limit)))

    def stop_reason(self, now_s: float, samples: Sequence[RequestSample]) -> str:
        """Return why the fault must be undone immediately, or an empty string to continue."""
        expectation, losses = self.plan.expectation, self.plan.fault.losses
        if expectation.guarantee.failed_requests is not None or not losses & {"balancer", "instances"}:
            # By completion time: a request that the load balancer holds fails long after it was sent.
            recent = [s for s in samples if s.ended_s > now_s - ABORT_WINDOW]
            failed = sum(not s.ok for s in recent)
            if failed > MIN_FAILED_REQUESTS and failed > MAX_FAILED_SHARE * len(recent):
                return f"{failed} of the last {len(recent)} requests failed"
        others = [h.name for h in self.cluster.hosts if h.name not in self.plan.target.hosts]
        since_fault = [
            o for o in self.observations[-3:] if o.members and o.requested_at - self.started_at > (self.fault_at_s or 0.0)
        ]
        lost = [n for n in others if len(since_fault) == 3 and not any(o.members.get(n, False) for o in since_fault)]
        return f"{', '.join(lost)} went down but is not a target" if lost else ""
