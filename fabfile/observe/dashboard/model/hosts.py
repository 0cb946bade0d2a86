"""Build the host cards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from ....common.formatting import format_bytes, format_exact_seconds, with_count
from ....config.model.cluster import Host
from ....health.model import HostHealth
from ....health.problems import Severity
from ....session.facts.diagnostics import Disk, HostDiagnostics
from ...doctor.model import Diagnostics, Finding
from .state import EvaluatedState

Level = Literal["ok", "warn", "bad", "off"]  # off: unknown, or intentionally inactive
SEVERITY_LEVELS: Mapping[Severity, Level] = {
    Severity.DOWN: "bad",
    Severity.BROKEN: "bad",
    Severity.SOON: "warn",
    Severity.UNKNOWN: "warn",
    Severity.RISK: "ok",
}
_FULL_THRESHOLD = 0.9  # fraction of memory, disk or CPU at which a meter is highlighted
_READING_MAX_AGE = 20.0  # seconds; a host is read every 10, and a lost one causes an error only after a timeout
_ROLE_LABELS = {"manager": "manager", "worker": "worker", "loadbalancer": "balancer"}


class HostState(Enum):
    """The state shown on a host's card. The values are labels for display only."""

    PENDING = "checking"
    DEAD = "failed in Consul"
    UNREACHABLE = "unreachable"
    SILENT = "not responding"
    NOT_DEPLOYED = "not deployed"
    FAILING = "unhealthy"
    WARNING = "warning"
    DRAINED = "drained"
    HEALTHY = "healthy"


@dataclass(frozen=True, slots=True)
class Meter:
    """A usage bar. `share` is the fraction in use, from 0 to 1."""

    name: str
    share: float
    text: str

    @property
    def full(self) -> bool:
        return self.share >= _FULL_THRESHOLD


@dataclass(frozen=True, slots=True)
class ServiceChip:
    """A service instance on a host's card."""

    name: str
    passing: bool
    state: str


@dataclass(frozen=True, slots=True)
class HostCard:
    """The values shown for one host.

    Attributes:
        marks: Badges, such as `primary` and `Raft leader`.
        problems: One line per problem.
        details: (name, value) pairs for the expandable section.
        cpu_history: CPU usage in percent over the last day, oldest first.
    """

    name: str
    level: Level
    state: HostState
    roles: tuple[str, ...]
    marks: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    meters: tuple[Meter, ...] = ()
    services: tuple[ServiceChip, ...] = ()
    details: tuple[tuple[str, str], ...] = ()
    drained: bool = False
    cpu_history: tuple[float | None, ...] = ()

    @property
    def is_deployed(self) -> bool:
        return self.state is not HostState.NOT_DEPLOYED


def build_host_cards(evaluated: EvaluatedState) -> tuple[HostCard, ...]:
    """Build one card per host, in inventory order."""
    return tuple(_build_card(evaluated, host) for host in evaluated.state.cluster.hosts)


def _build_card(evaluated: EvaluatedState, host: Host) -> HostCard:
    diagnostics, name = evaluated.diagnostics, host.name
    health = next((h for h in diagnostics.health.hosts if h.host.name == name), None) if diagnostics else None
    findings = [f for f in evaluated.diagnosis.findings if name in f.hosts] if evaluated.diagnosis else []
    services, consul = evaluated.services, evaluated.status
    drained = next((d for d in services.drained if d.host == name), None)
    vitals = diagnostics.vitals.get(name) if diagnostics and health and health.reachable else None
    level, state = _host_status(evaluated, name, health, findings, drained is not None)
    marks = (("primary", consul.services_health.primary), ("Raft leader", consul.leader))
    current = services.services if evaluated.services_at is None else ()
    chips = Counter((s.name, i.passing, i.label) for s in current for i in s.instances if i.host == name)
    return HostCard(
        name,
        level,
        state,
        tuple(_ROLE_LABELS[role] for role in host.roles),
        tuple(mark for mark, holder in marks if holder == name),
        tuple(f.text for f in findings if f.severity is not Severity.RISK and f.check != "deployed"),
        tuple(_build_meters(diagnostics, name, vitals)),
        tuple(ServiceChip(with_count(service, count), passing, label) for (service, passing, label), count in chips.items()),
        tuple(_host_details(evaluated, host, health)),
        drained is not None,
        evaluated.state.cpu_history.get(name, ()),
    )


def _host_status(
    evaluated: EvaluatedState, name: str, health: HostHealth | None, findings: list[Finding], drained: bool
) -> tuple[Level, HostState]:
    if evaluated.diagnostics is None or health is None:
        alive = evaluated.status.members.get(name)
        return ("bad", HostState.DEAD) if alive is False else ("off", HostState.PENDING)
    if not health.reachable:
        return "bad", HostState.UNREACHABLE
    if (reading := evaluated.state.host_readings.get(name)) and evaluated.now - reading.at > _READING_MAX_AGE:
        return "warn", HostState.SILENT
    if any(f.check == "deployed" for f in findings):
        return "off", HostState.NOT_DEPLOYED
    worst = min((f.severity for f in findings), default=Severity.RISK)
    if worst is not Severity.RISK:
        return SEVERITY_LEVELS[worst], HostState.FAILING if SEVERITY_LEVELS[worst] == "bad" else HostState.WARNING
    return ("off", HostState.DRAINED) if drained else ("ok", HostState.HEALTHY)


def _build_meters(diagnostics: Diagnostics | None, name: str, vitals: HostDiagnostics | None) -> Iterator[Meter]:
    if vitals is None:
        return
    cpus = diagnostics.facts[name].cpus if diagnostics and name in diagnostics.facts else 0
    if vitals.load is not None and cpus:
        unit = "CPUs" if cpus > 1 else "CPU"
        yield Meter("load", min(vitals.load / cpus, 1.0), f"{vitals.load:.1f} on {cpus} {unit}")
    if vitals.memory:
        used = vitals.memory - vitals.available_memory
        yield Meter("RAM", used / vitals.memory, f"{format_bytes(used)} of {format_bytes(vitals.memory)}")
    if disk := _fullest_disk(vitals):
        used = disk.size - disk.free
        mount = "" if disk.mount == "/" else f" at {disk.mount}"
        yield Meter("disk", used / disk.size, f"{format_bytes(used)} of {format_bytes(disk.size)}{mount}")


def _fullest_disk(vitals: HostDiagnostics) -> Disk | None:
    disks = [disk for disk in vitals.disks if disk.size and not disk.read_only]
    return min(disks, key=lambda disk: disk.free / disk.size, default=None)


def _host_details(evaluated: EvaluatedState, host: Host, health: HostHealth | None) -> Iterator[tuple[str, str]]:
    diagnostics, name = evaluated.diagnostics, host.name
    yield "address", host.ssh
    if diagnostics is None:
        return
    if facts := diagnostics.facts.get(name):
        yield "system", f"{facts.os_name or facts.os_id}, {facts.arch or facts.machine}"
    if member := next((m for m in diagnostics.members or () if m.name == name), None):
        yield "Consul", f"{member.version}, {'alive' if member.alive else 'dead'}"
    if clock := diagnostics.clocks.get(name):
        offset = abs(clock.offset)
        direction = "ahead of" if clock.offset > 0 else "behind"
        in_sync = offset <= clock.margin + 0.1
        yield "clock", "in sync" if in_sync else f"{format_exact_seconds(round(offset, 1))} {direction} this machine"
    if health and (inactive := [f"{u.removesuffix('.service')} {s}" for u, s in health.units.items() if s != "active"]):
        yield "units", ", ".join(inactive)
    elif health:
        yield "units", f"{len(health.units)} active"
    if host.labels:
        yield "labels", ", ".join(f"{key}={value}" for key, value in sorted(host.labels.items()))
