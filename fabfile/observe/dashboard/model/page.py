"""Build the page's headline, key figures and findings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from nexus_agents.protocol.backup_health import BackupHealth
from nexus_agents.protocol.standby import StandbyHealth

from ....common.formatting import pluralize
from ....config.placement.outages import outage_table
from ....health.problems import Severity
from ....health.standbys import with_old_balancers
from ...doctor.diagnose import diagnose
from ...doctor.model import Finding
from .hosts import HostCard, HostState, Level, build_host_cards
from .services import ServiceRow, ServiceState, build_service_rows
from .state import DashboardState, DrillSummary, EvaluatedState, current_diagnostics
from .timeline import Timeline, build_timeline

_DAY = 86_400
_DIAGNOSTICS_MAX_AGE = 180.0  # seconds after which the full check, which runs once a minute, is overdue
_MAX_HEADLINE_NAMES = 3
_JOB_STATES = (ServiceState.JOB, ServiceState.JOB_RUNNING, ServiceState.JOB_HOST_DOWN, ServiceState.SUSPENDED)
_WITHOUT_INSTANCES = (*_JOB_STATES, ServiceState.STATIC, ServiceState.STOPPED)
CERTIFICATE_CHECK_NAMES = ("certificates", "custom certificates", "automatic certificates")  # `inv doctor` checks


@dataclass(frozen=True, slots=True)
class KeyFigure:
    """A figure in the summary row. `note` is shown below the value, and the Unix time `at` is shown as an age."""

    name: str
    value: str
    note: str = ""
    level: Level = "ok"
    at: float | None = None


@dataclass(frozen=True, slots=True)
class Page:
    """Everything that the page shows.

    Attributes:
        level: The color and symbol of the headline.
        headline: The most serious problems, in one sentence.
        findings: The findings other than risks, most severe first.
        notes: Information that is not a problem, such as a deliberate pause.
        services_at: The Unix time of the service data if it is out of date, 0 before any data, otherwise None.
        measured: Whether traffic data from the load balancers is available.
        empty: Whether the only problem is that hosts are not deployed yet.
        backups: None if backups are not enabled, or without a quorum.
        outages: The result of `outage_table`, as of the last full check.
    """

    cluster: str
    level: Level
    headline: str
    figures: tuple[KeyFigure, ...]
    findings: tuple[Finding, ...]
    risks: tuple[Finding, ...]
    notes: tuple[str, ...]
    hosts: tuple[HostCard, ...]
    services: tuple[ServiceRow, ...]
    timeline: Timeline
    drills: tuple[DrillSummary, ...]
    services_at: float | None
    measured: bool
    empty: bool = False
    backups: BackupHealth | None = None
    outages: tuple[tuple[str, ...], ...] = ()
    standbys: tuple[StandbyHealth, ...] = ()

    def lost_hosts(self, standby: StandbyHealth) -> list[str]:
        """Return the standby's hosts that do not respond. Its own report takes longer to show that."""
        lost = (HostState.UNREACHABLE, HostState.SILENT, HostState.DEAD)
        return [
            card.name
            for card in self.hosts
            if card.state in lost and card.name in (standby.record.active, standby.record.standby)
        ]


def build_page(state: DashboardState, now: float) -> Page:
    """Build the page from the collected state. `now` is the Unix time on the operator's machine."""
    diagnostics = current_diagnostics(state, now)
    diagnosis = diagnose(diagnostics) if diagnostics else None
    evaluated = EvaluatedState(state, now, diagnostics, diagnosis)
    hosts, services, timeline = build_host_cards(evaluated), build_service_rows(evaluated), build_timeline(state, now)
    problems = (*diagnosis.problems, *_dashboard_findings(evaluated)) if diagnosis else ()
    empty = bool(problems) and all(f.check == "deployed" for f in problems)
    level, headline = _headline(evaluated, hosts, services, problems, empty)
    return Page(
        state.cluster.name,
        level,
        headline,
        tuple(_key_figures(evaluated, hosts, services, timeline)),
        problems,
        tuple(f for f in diagnosis.findings if f.severity is Severity.RISK) if diagnosis else (),
        tuple(_notes(evaluated)),
        hosts,
        services,
        timeline,
        tuple(sorted(state.drills, key=lambda run: -run.started_at)),
        evaluated.services_at,
        state.traffic is not None,
        empty,
        backups=evaluated.status.backups,
        outages=tuple(outage_table(diagnosis.outages)) if diagnosis else (),
        standbys=_standbys(evaluated),
    )


def _standbys(evaluated: EvaluatedState) -> tuple[StandbyHealth, ...]:
    """Return the current standbys. Only the full check asks the load balancers for their release."""
    checked = full.health.consul.services_health.standbys if (full := evaluated.state.diagnostics) else ()
    return with_old_balancers(evaluated.status.services_health.standbys, (h for each in checked for h in each.old_balancers))


def _dashboard_findings(evaluated: EvaluatedState) -> Iterator[Finding]:
    """Yield the findings that `inv doctor` does not report."""
    if (diagnostics := evaluated.state.diagnostics) and (age := evaluated.now - diagnostics.now) > _DIAGNOSTICS_MAX_AGE:
        text = f"findings may be out of date: the last full check was {age // 60:.0f} minutes ago"
        yield Finding("full check", Severity.UNKNOWN, text, ("inv doctor",))


def _headline(
    evaluated: EvaluatedState,
    hosts: tuple[HostCard, ...],
    services: tuple[ServiceRow, ...],
    problems: tuple[Finding, ...],
    empty: bool,
) -> tuple[Level, str]:
    """Summarize the cluster in one sentence."""
    if evaluated.diagnosis is None:
        return "off", "Checking hosts …"
    if empty:
        undeployed = problems[0].hosts
        text = "Nothing is deployed yet" if len(undeployed) == len(hosts) else f"{', '.join(undeployed)}: not deployed yet"
        return "off", text
    if not problems and (silent := [card.name for card in hosts if card.state is HostState.SILENT]):
        return "warn", f"{_join_names(silent)}: no response yet"
    if not problems:
        has_errors = any(row.state is ServiceState.ERRORS for row in services)
        return ("warn", "; ".join(_headline_problems(evaluated, hosts, services))) if has_errors else ("ok", "Healthy")
    summary = "; ".join(_headline_problems(evaluated, hosts, services)) or problems[0].line
    return "bad" if problems[0].severity <= Severity.BROKEN else "warn", summary


def _headline_problems(
    evaluated: EvaluatedState, hosts: tuple[HostCard, ...], services: tuple[ServiceRow, ...]
) -> Iterator[str]:
    """Yield the problems with quorum, services, reachability and backups, most severe first."""
    status = evaluated.status
    if not status.server:
        yield "No manager responds: the state of the services is unknown"
    elif not status.leader:
        yield "No quorum: failover is unavailable, and the state of the services is unknown"
    elif not status.services_health.primary:
        yield "No primary: failover is unavailable"
    for state in (ServiceState.DOWN, ServiceState.ERRORS, ServiceState.DEGRADED):
        if names := [row.name for row in services if row.state is state]:
            yield f"{_join_names(names)} {'is' if len(names) == 1 else 'are'} {state.value}"
    if unreachable := [card.name for card in hosts if card.state is HostState.UNREACHABLE]:
        yield f"{_join_names(unreachable)} {'is' if len(unreachable) == 1 else 'are'} unreachable"
    if status.backups and (names := [name for name, volume in status.backups.volumes.items() if volume.state.is_problem]):
        yield f"backups of {_join_names(names)} are failing or overdue"


def _join_names(names: list[str]) -> str:
    """Join names and shorten a long list: `w1, w2, w3 and 5 more`."""
    if len(names) > _MAX_HEADLINE_NAMES:
        return f"{', '.join(names[:_MAX_HEADLINE_NAMES])} and {len(names) - _MAX_HEADLINE_NAMES} more"
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _notes(evaluated: EvaluatedState) -> Iterator[str]:
    if evaluated.state.diagnostics_error:
        yield f"the full check failed ({evaluated.state.diagnostics_error}): run inv doctor --debug for details"
    if evaluated.state.stale:
        yield "hosts.yml has changed: restart the dashboard to load it"
    if evaluated.diagnostics:
        yield from evaluated.diagnostics.health.notes


def _key_figures(
    evaluated: EvaluatedState, hosts: tuple[HostCard, ...], services: tuple[ServiceRow, ...], timeline: Timeline
) -> Iterator[KeyFigure]:
    status, managers = evaluated.status, evaluated.state.cluster.hosts_with_role("manager")
    if not status.server and evaluated.diagnostics and services:
        yield KeyFigure("primary", "unknown", "no manager is reachable", "bad")
    elif status.server and status.leader:
        primary = status.services_health.primary
        since = timeline.failover.at if timeline.failover else None
        level: Level = "ok" if primary else "bad"
        yield KeyFigure("primary", primary or "none", f"epoch {status.services_health.epoch}", level, since)
    if status.server:
        alive = {manager.name for manager in managers if status.members.get(manager.name)}
        yield _quorum_figure(status.leader, len(alive.intersection(status.voters)), len(managers))
    up = sum(card.state not in (HostState.UNREACHABLE, HostState.SILENT) for card in hosts)
    if evaluated.diagnostics:
        yield KeyFigure("hosts", f"{up} of {len(hosts)}", "reachable", "ok" if up == len(hosts) else "bad")
    if services and evaluated.services_at is not None:
        yield KeyFigure("services", "unknown", "unavailable without a quorum", "off")
    elif counted := [row for row in services if row.state not in _WITHOUT_INSTANCES]:
        ready = sum(row.level == "ok" for row in counted)
        worst: Level = "bad" if any(row.level == "bad" for row in counted) else "ok" if ready == len(counted) else "warn"
        yield KeyFigure("services", f"{ready} of {len(counted)}", "ready", worst)
    yield from _maintenance_figures(evaluated)


def _quorum_figure(leader: str | None, voting: int, managers: int) -> KeyFigure:
    """Build the figure that shows how many more managers can fail."""
    if leader is None:
        return KeyFigure("quorum", "lost", "no Raft leader: changes are blocked", "bad")
    spare = voting - (managers // 2 + 1)
    tolerance = f"tolerates {pluralize(spare, 'failure')}" if spare > 0 else "tolerates no failure"
    return KeyFigure(
        "quorum", f"{voting} of {managers}", f"leader {leader}; {tolerance}", "ok" if voting == managers else "warn"
    )


def _maintenance_figures(evaluated: EvaluatedState) -> Iterator[KeyFigure]:
    if evaluated.diagnostics is None:
        return
    snapshot_times = [v.snapshot[0] for v in evaluated.diagnostics.vitals.values() if v.snapshot and v.snapshot[0]]
    if snapshot_times:
        overdue = any(f.check == "snapshots" for f in (evaluated.diagnosis.findings if evaluated.diagnosis else ()))
        yield KeyFigure("last snapshot", "", "of the cluster state", "bad" if overdue else "ok", max(snapshot_times))
    if first := min(evaluated.diagnostics.certificates, key=lambda certificate: certificate.not_after, default=None):
        left = first.not_after - evaluated.now
        # Rely on the doctor's findings: some certificates are valid for only hours and are renewed automatically.
        overdue = any(
            f.check in CERTIFICATE_CHECK_NAMES for f in (evaluated.diagnosis.findings if evaluated.diagnosis else ())
        )
        level: Level = "bad" if left < 0 else "warn" if overdue else "ok"
        subject = ", ".join(first.names[:1]) if first.kind in ("own", "users") else f"Consul on {first.host}"
        yield KeyFigure("certificates", _format_time_left(left), f"next to expire: {subject}", level)


def _format_time_left(seconds: float) -> str:
    if seconds < 0:
        return "expired"
    return f"{seconds / _DAY:.0f} days" if seconds >= 2 * _DAY else pluralize(int(seconds // 3600), "hour")
