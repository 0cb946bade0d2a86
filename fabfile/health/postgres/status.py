"""Evaluate the proxy and the members of a replicated database as one service."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from nexus_agents.protocol.reports import RemarkKind

from ...common.formatting import format_bytes, sanitize_line
from ...config.model.cluster import majority
from ...config.model.postgres import RECIPE, UPDATE_COMMAND, find_databases, recipe_of
from ..problems import Problem, ProblemKind
from ..services import HOST_DOWN_LABEL, ServiceHealth, ServicesHealth
from .model import Member, Replica, find_leader


class MemberState(Enum):
    """Whether a member is ready, or why not. The values appear in tables and in `--json`."""

    READY = "ready"
    NOT_READY = "not-ready"
    HOST_DOWN = HOST_DOWN_LABEL
    DRAINED = "drained"
    VACANT = "vacant"


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberHealth(Member):
    """A member with its worker's report. `standby` is the leader's view of it."""

    service: ServiceHealth
    state: MemberState
    is_leader: bool
    standby: Replica | None

    @property
    def is_absent(self) -> bool:
        """Whether it cannot run until an operator acts or its host returns."""
        return self.state not in (MemberState.READY, MemberState.NOT_READY)

    @property
    def label(self) -> str:
        """Its role and lag, if it is ready and they are known. Otherwise its state."""
        if self.state is MemberState.READY and self.standby:
            role = "sync standby" if self.standby.is_synchronous else "standby"
            return f"{role}, lag {format_bytes(self.standby.lag)}"
        return "leader" if self.state is MemberState.READY and self.is_leader else self.state.value

    @property
    def reason(self) -> str:
        """Why it is not ready, starting with its name."""
        if self.state is MemberState.VACANT:
            return f"{self.name} has no worker"
        if self.is_absent:
            return f"{self.name} is on {self.host}, which is {'drained' if self.state is MemberState.DRAINED else 'down'}"
        notes = (
            self.status and self.status.note,
            *(n.text for n in self.service.explanations()),
            self.service.waiting_reason,
        )
        return sanitize_line(f"{self.name} on {self.host}: {next(filter(None, notes), 'not ready')}")

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        return self.service.json() | {
            "host": self.host or None,
            "state": self.state.value,
            "role": str(self.status.role) if self.status else None,
            "synchronous": bool(self.standby and self.standby.is_synchronous),
            "lag_bytes": self.standby.lag if self.standby else None,
        }


@dataclass(frozen=True, slots=True)
class DatabaseHealth:
    """A replicated database. Roles, lag and a pause are known only if `ServicesHealth.member_statuses` was fetched."""

    proxy: ServiceHealth
    members: tuple[MemberHealth, ...]

    @property
    def name(self) -> str:
        return self.proxy.name

    @property
    def services(self) -> tuple[ServiceHealth, ...]:
        return (self.proxy, *(member.service for member in self.members))

    @property
    def leader(self) -> MemberHealth | None:
        return next((member for member in self.members if member.is_leader), None)

    @property
    def unknown_roles_note(self) -> str:
        """Why no leader is shown although the members were queried, if a ready one did not respond. Otherwise empty."""
        names = ", ".join(m.short_name for m in self.members if m.state is MemberState.READY and not m.status)
        return f"roles unknown: the query of {names} failed or timed out" if names and not self.leader else ""

    @property
    def missing(self) -> list[MemberHealth]:
        return [member for member in self.members if member.state is not MemberState.READY]

    @property
    def ready(self) -> int:
        return len(self.members) - len(self.missing)

    @property
    def is_stopped(self) -> bool:
        return self.proxy.desired == 0

    @property
    def is_paused(self) -> bool:
        return any(member.status and member.status.is_paused for member in self.members)

    @property
    def is_writable(self) -> bool:
        """Whether a proxy's check finds a leader that commits, and the members, which know sooner, do not contradict it."""
        has_leader = any(m.is_ready for m in self.members)  # a ready standby reaches it, even if Consul does not
        may_commit = (m.is_writable if m.status else has_leader or m.state is MemberState.READY for m in self.members)
        return self.proxy.passing > 0 and (self.leader.is_writable if self.leader else any(may_commit))

    @property
    def is_down_for_lack_of_members(self) -> bool:
        return not (self.is_stopped or self.is_writable) and self.ready < majority(len(self.members))

    def problems(self) -> Iterator[Problem]:
        """Yield what makes it unhealthy. A member on a drained host is missing on purpose, like any other instance."""
        if self.is_stopped:
            return
        values = {"name": self.name, "ready": str(self.ready), "total": str(len(self.members))}
        if not self.is_writable:
            why = "; ".join(member.reason for member in self.missing) or "no proxy reaches a leader"
            yield Problem(ProblemKind.DATABASE_DOWN, values | {"why": why})
        for member in self.missing:
            if member.state is MemberState.VACANT:
                yield Problem(ProblemKind.DATABASE_VACANCY, values | {"why": member.reason})
            elif self.is_writable and member.state is not MemberState.DRAINED:
                details = {"why": member.reason, "member": member.name, "host": member.host}
                yield Problem(ProblemKind.STANDBY_MISSING, values | details)
        yield from remark_problems(self.services, RemarkKind.UNUSABLE)
        if self.is_paused:
            yield Problem(ProblemKind.FAILOVER_PAUSED, values)

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        return {
            "writable": self.is_writable,
            "leader": self.leader.name if self.leader else None,
            "failover_paused": self.is_paused,
            "members": [member.json() for member in self.members],
        }


def remark_problems(services: Sequence[ServiceHealth], kind: RemarkKind) -> Iterator[Problem]:
    """Yield what the checks of one database report. `services` is its single server, or its proxy and then its members."""
    hosts: dict[str, list[str]] = {}
    for instance in (instance for service in services for instance in service.instances):
        if instance.remark and instance.remark.kind is kind:
            hosts.setdefault(instance.remark.text, []).append(instance.host)
    problem = ProblemKind.DATABASE_UNSAFE if kind is RemarkKind.UNSAFE else ProblemKind.DATABASE_UNUSABLE
    for text, names in hosts.items():
        yield Problem(problem, {"name": services[0].name, "places": ", ".join(names), "what": text})


def database_problems(health: ServicesHealth) -> Iterator[Problem]:
    """Yield the problems of all databases, except the missing instance of a single server."""
    for service, database in listed_services(health):
        yield from database.problems() if database else remark_problems([service], RemarkKind.UNUSABLE)


def database_notes(health: ServicesHealth) -> Iterator[Problem]:
    """Yield the stored settings with which a database can lose commits, and the databases that lack the current checks."""
    for service, database in listed_services(health):
        yield from remark_problems(database.services if database else [service], RemarkKind.UNSAFE)
    for name, deployed in find_databases(health.workload.specs.values()).items():
        if recipe_of(deployed.service) < RECIPE:
            yield Problem(ProblemKind.DATABASE_OUTDATED, {"name": name, "command": UPDATE_COMMAND})


def replicated_databases(health: ServicesHealth) -> dict[str, DatabaseHealth]:
    """Return the databases that have members, by name."""
    services, databases = {service.name: service for service in health.services}, {}
    for name, database in find_databases(health.workload.specs.values()).items():
        if not database.members or any(spec.name not in services for spec in database.specs):
            continue
        members = [Member(spec, health.member_statuses.get(spec.name)) for spec in database.members]
        leader = find_leader(members)
        standbys = {standby.name: standby for standby in leader.status.standbys} if leader and leader.status else {}
        evaluated = (
            MemberHealth(
                member.spec,
                member.status,
                service=services[member.name],
                state=_member_state(member, services[member.name], health),
                is_leader=member is leader,
                standby=standbys.get(member.short_name),
            )
            for member in members
        )
        databases[name] = DatabaseHealth(services[name], tuple(evaluated))
    return databases


def _member_state(member: Member, service: ServiceHealth, health: ServicesHealth) -> MemberState:
    if not member.host:
        return MemberState.VACANT
    if service.passing and (member.is_ready or member.status is None):
        return MemberState.READY
    if member.host in health.workload.drained:
        return MemberState.DRAINED
    is_down = member.host in health.workload.dead or member.host not in health.workload.hosts
    return MemberState.HOST_DOWN if is_down else MemberState.NOT_READY


def listed_services(health: ServicesHealth) -> list[tuple[ServiceHealth, DatabaseHealth | None]]:
    """Return the services as in services.yml: a proxy comes with its database, and the members are omitted."""
    databases = replicated_databases(health)
    members = {member.name for database in databases.values() for member in database.members}
    return [(service, databases.get(service.name)) for service in health.services if service.name not in members]


def services_json(health: ServicesHealth) -> list[dict[str, Any]]:
    """Return the stable `--json` representation of `listed_services`."""
    return [s.json() | ({"database": database.json()} if database else {}) for s, database in listed_services(health)]
