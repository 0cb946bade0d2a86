"""Decide where a database's members run, and which copy of its data continues. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.capacity import missing_labels, request_mb
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import RefusedError
from ...common.formatting import format_bytes
from ...common.refusals import Refusal
from ...config.model.cluster import majority
from ...config.model.postgres import MEMBER_OVERHEAD, MEMBERS, MIN_MEMBER_MEMORY_MB, VERSION_VARIABLE, Database, Layout
from ...config.model.secrets import Secrets
from ...config.model.service import Published, Services
from ...health.postgres.model import Member, find_leader
from ..volumes.postgres import Copy, Disk, next_generation
from ..volumes.risks import DataRisk, RiskKind
from .setup import Setup

_RUNBOOK = "docs/runbook/database-members-lost.md"


class Transition(Enum):
    """What a deploy does to a database besides publishing its specs."""

    KEEP = auto()  # the generation stays, but members may change hosts
    CREATE = auto()
    GROW = auto()
    SHRINK = auto()
    RECOVER = auto()  # a shrink without a leader
    REATTACH = auto()  # the specs are gone, and the members' volumes continue their generation


@dataclass(frozen=True, slots=True, kw_only=True)
class Workers:
    """The cluster's workers. Those in `free_mb` can take a member, because they are reachable and not drained."""

    hosts: Mapping[str, ClusterHost]
    free_mb: Mapping[str, float]

    def candidates(self, labels: Mapping[str, str]) -> list[str]:
        """Return the available workers with these labels. Those with the most free memory come first."""
        matching = (name for name in self.free_mb if not missing_labels(labels, name, self.hosts[name].labels))
        return sorted(matching, key=lambda name: (-self.free_mb[name], name))

    def architectures(self, names: Collection[str]) -> set[str]:
        return {host.architecture for name, host in self.hosts.items() if name in names and host.architecture}

    def reserving(self, names: Collection[str], size_mb: int) -> Workers:
        return replace(self, free_mb={name: mb - size_mb if name in names else mb for name, mb in self.free_mb.items()})


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseState:
    """What exists of a database.

    Attributes:
        deployed: The published service of its name, if that has the same volume. It may lack the `postgres` key.
        placed: The host in the volume's placement, if any.
        copies: By reachable worker that has PostgreSQL's data in the volume.
        unreachable: The workers that may have further copies.
        disks: By reachable worker. They are measured only if a member needs a host.
    """

    deployed: Database | None = None
    placed: str = ""
    copies: Mapping[str, Copy] = field(default_factory=dict)
    unreachable: frozenset[str] = frozenset()
    members: tuple[Member, ...] = ()
    disks: Mapping[str, Disk] = field(default_factory=dict)

    def small_disks(self, sources: Collection[str]) -> dict[str, str]:
        """Describe each host that lacks the space for a member, if the hosts in `sources` have the data."""
        size = max((disk.used for host, disk in self.disks.items() if host in sources), default=0)
        return {
            host: f"{host} has {format_bytes(disk.free)} of free disk space, and needs {format_bytes(needed)}"
            for host, disk in self.disks.items()
            if disk.free < (needed := MEMBER_OVERHEAD + (0 if host in sources else size))
        }

    @property
    def layout(self) -> Layout | None:
        return self.deployed.layout if self.deployed else None

    @property
    def member_copies(self) -> dict[str, Copy]:
        """The copies of the published generation, or else of the newest one. Empty if a single server has replaced them."""
        placed = self.copies.get(self.placed)
        is_single = not placed.generation if placed else bool(self.deployed)
        if is_single and not self.layout:
            return {}
        newest = max((copy.generation for copy in self.copies.values()), default=0)
        generation = self.layout.generation if self.layout else newest
        return {host: copy for host, copy in sorted(self.copies.items()) if generation and copy.generation == generation}


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabasePlan:
    """The result for one database.

    Attributes:
        layout: None for a single server.
        source: The host whose copy continues, and that becomes the volume's placement. Empty for `KEEP`.
    """

    name: str
    volume: str
    state: DatabaseState
    transition: Transition = Transition.KEEP
    layout: Layout | None = None
    source: str = ""
    risks: tuple[DataRisk, ...] = ()

    @property
    def joining(self) -> list[str]:
        """The hosts that get a new member, which must not find a leftover there."""
        before = self.state.layout.hosts if self.state.layout else self.state.member_copies
        return [host for host in (self.layout.hosts if self.layout else ()) if host not in ("", self.source, *before)]

    @property
    def paused(self) -> Member | None:
        """A member through which to turn on the failover that an interrupted shrink has left off."""
        return next((m for m in self.state.members if m.status and m.status.is_paused), None) if self.layout else None

    def lines(self) -> Iterator[str]:
        """Describe the changes. A saved plan compares these lines, so they omit the generation."""
        hosts = ", ".join(filter(None, self.layout.hosts)) if self.layout else ""
        texts = {
            Transition.CREATE: f"is created on {hosts}",
            Transition.GROW: f"grows to {hosts} from its data on {self.source}, and stops briefly",
            Transition.SHRINK: f"shrinks to its leader on {self.source}, and stops briefly",
            Transition.RECOVER: f"continues as one member from the copy on {self.source}",
            Transition.REATTACH: f"continues from its members' data on {', '.join(self.state.member_copies)}",
        }
        if self.transition in texts:
            yield f"> {self.name} {texts[self.transition]}"
        elif self.layout and self.state.layout:
            for number, (old, new) in enumerate(zip(self.state.layout.hosts, self.layout.hosts, strict=True), 1):
                if new != old:
                    effect = (
                        f"joins on {new}, and copies the data"
                        if new
                        else "is vacant until a worker has its labels, memory and disk space"
                    )
                    yield f"> {self.name}-{number} {effect}"
        if self.paused:
            yield f"> {self.name} resumes automatic failover"


@dataclass(frozen=True, slots=True)
class PasswordChange:
    """The new `password` of the owner `role` of a running database."""

    database: Database
    role: str
    password: str = field(repr=False)
    admin_password: str = field(repr=False)

    @property
    def line(self) -> str:
        return f"~ {self.database.name} (change the password of {self.role}; clients need the new one to reconnect)"


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseChanges:
    """The result for all databases of an application, and the inputs of the deploy's later steps.

    Attributes:
        services: With proxies, members and default backups.
        secrets: With `passwords`.
        published: With the placements that the plans choose.
        passwords: Those of new databases, by scoped name. The managers do not have them yet.
    """

    services: Services
    secrets: Secrets
    published: Published
    passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    plans: tuple[DatabasePlan, ...] = ()
    setups: tuple[Setup, ...] = ()
    password_changes: tuple[PasswordChange, ...] = ()

    @property
    def risks(self) -> tuple[DataRisk, ...]:
        return tuple(risk for plan in self.plans for risk in plan.risks)

    def check_and_describe(self, specs: Mapping[str, ServiceSpec]) -> Iterator[str]:
        """Describe the changes that lead to the final `specs`. Raises like `check_members_can_update`."""
        for plan in self.plans:
            check_members_can_update(plan, specs, self.published.versions.active if self.published.versions else ())
            yield from plan.lines()
        for setup in self.setups:
            yield from setup.lines()
        yield from (change.line for change in self.password_changes)


def plan_database(spec: ServiceSpec, members: int, state: DatabaseState, workers: Workers, now: float) -> DatabasePlan:
    """Plan how a database gets this number of members.

    Args:
        spec: Its entry in services.yml, before the expansion.
        now: Unix seconds.

    Raises:
        RefusedError: There are too few workers, or it is not known which copy is current.
    """
    plan = DatabasePlan(name=spec.name, volume=spec.pinned_volumes[0], state=state)
    if not state.layout:
        plan = replace(plan, risks=_check_for_later_copies(plan))
    if members == 1:
        return _shrink(plan) if state.layout or state.member_copies else plan
    if state.layout:
        return replace(plan, layout=fill_vacancies(state.layout, spec, workers, state))
    if state.member_copies:
        return _reattach(plan, spec, workers)
    source = _find_source(plan)
    if spec.memory_mb and spec.memory_mb < MIN_MEMBER_MEMORY_MB:
        message = f"{spec.name} has a memory limit of {spec.memory_mb}M, too little for PostgreSQL, Patroni and etcd"
        raise RefusedError(Refusal.NO_CAPACITY, message, f"set `memory: {MIN_MEMBER_MEMORY_MB}M` or more")
    hosts = _choose_hosts(spec, source, workers, state.small_disks([source]))
    generation = next_generation(now, *(copy.generation or copy.left for copy in state.copies.values()))
    return replace(
        plan,
        transition=Transition.GROW if source else Transition.CREATE,
        layout=Layout(generation, hosts),
        source=hosts[0],
        risks=(*plan.risks, *_architecture_risks(spec.name, workers.architectures(hosts))),
    )


def check_version(name: str, version: int, state: DatabaseState) -> None:
    """Raise RefusedError if the data has another major version. The published one counts only if no copy can be read."""
    copy = next(iter(state.member_copies.values()), None) or state.copies.get(state.placed)
    published = state.deployed.specs[-1].env.get(VERSION_VARIABLE) if state.deployed else None
    found = copy.versions if copy else {published} if published and state.placed in state.unreachable else set()
    if found and str(version) not in found:
        raise RefusedError(
            Refusal.DATABASE_VERSION,
            f"{name} has the data of PostgreSQL {max(found)}, which version {version} cannot read",
            f"set `postgres: {max(found)}`; a major upgrade is a dump and a restore: docs/guides/postgres.md",
        )


def fill_vacancies(layout: Layout, spec: ServiceSpec, workers: Workers, state: DatabaseState) -> Layout:
    """Vacate the hosts that are no longer workers, and use spare ones with the labels, memory and disk space for `spec`.

    A member never leaves a worker that is only down, and never brings in another architecture.
    """
    architectures = workers.architectures(layout.hosts)
    excluded = {*layout.hosts, *state.small_disks(layout.hosts)}
    spares = (
        name
        for name in workers.candidates(spec.labels)
        if name not in excluded and workers.free_mb[name] >= request_mb(spec)
        if not architectures or workers.architectures([name]) <= architectures
    )
    return replace(layout, hosts=tuple(host if host in workers.hosts else next(spares, "") for host in layout.hosts))


def check_members_can_update(plan: DatabasePlan, specs: Mapping[str, ServiceSpec], active: Sequence[ServiceSpec]) -> None:
    """Raise RefusedError if `specs` give two ready members a new version while the third stays vacant.

    The primary would stop neither, so this deploy and all later ones would fail. Unready members may be repaired, and
    a pending change may be undone by returning to one of the `active` versions.
    """
    ready = [member for member in plan.state.members if member.is_ready]
    stays_vacant = plan.layout is not None and not all(plan.layout.hosts)
    if not stays_vacant or len(ready) < majority(MEMBERS):
        return
    known = {(spec.name, spec.revision) for spec in (*active, *(member.spec for member in ready))}
    if any((member.name, specs[member.name].revision) not in known for member in ready):
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"{plan.name} cannot change while a member is vacant: restarting one of the other two would stop writes",
            f"first run inv add-worker ADDRESS; to deploy only the other services, undo the change to {plan.name}",
        )


def check_members_can_leave(name: str, members: Sequence[Member], hosts: Collection[str]) -> None:
    """Raise RefusedError unless two ready members remain without these live hosts.

    That also protects an unready member, which may have the last copy.
    """
    leaving, staying = [m for m in members if m.host in hosts], [m for m in members if m.host not in hosts]
    if leaving and sum(member.is_ready for member in staying) < majority(MEMBERS):
        causes = [f"{m.name} is {'not ready' if m.host else 'vacant'}" for m in staying if not m.is_ready]
        raise RefusedError(
            Refusal.QUORUM_AT_RISK,
            f"{name} cannot lose {', '.join(m.host for m in leaving)}: {', '.join(causes) or 'it needs two members'}",
            "take one member at a time while the others are ready (inv status), or first deploy `replicas: 1`",
        )


def _check_for_later_copies(plan: DatabasePlan) -> tuple[DataRisk, ...]:
    """Compare the copies with each other, because new managers can have an outdated placement, or none.

    Returns a risk if members may have continued after the placed copy. Raises RefusedError if a single server has
    continued after the members.
    """
    state = plan.state
    newest = max((copy.generation for copy in state.copies.values()), default=0)
    if state.member_copies:
        if later := [host for host, copy in state.copies.items() if copy.left >= newest]:
            host = max(later, key=lambda name: state.copies[name].left)
            message = f"{plan.name} has continued on {host} after its members on {', '.join(state.member_copies)} stopped"
            hint = f"use that copy: inv volume.move {plan.volume} {host}"
            if state.placed in (*state.copies, *state.unreachable):  # a move would copy that host's data over it
                hint = f"remove {plan.name} from services.yml, and their copies: inv volume.remove {plan.volume} --host HOST"
            raise RefusedError(Refusal.VOLUME_AMBIGUOUS, message, hint)
    elif not state.deployed and (placed := state.copies.get(state.placed)) and placed.left < newest:
        return (_stale_risk(plan.name, [state.placed]),)
    return ()


def _find_source(plan: DatabasePlan) -> str:
    """Return the host with the data of the single server, or an empty string if there is no data."""
    state = plan.state
    if state.placed in state.unreachable:
        message = f"{state.placed}, which has the data of {plan.name}, is unreachable"
        raise RefusedError(Refusal.HOST_UNREACHABLE, message, f"recover it, or run inv volume.restore {plan.volume}")
    if state.placed in state.copies:
        return state.placed
    if state.placed and (state.deployed or state.copies):
        message = f"{plan.name} cannot grow, because {plan.volume} on {state.placed} has no PostgreSQL data"
        raise RefusedError(Refusal.VOLUME_DATA_MISSING, message, "first run it with `replicas: 1`; see inv volume.list")
    if len(state.copies) > 1:
        raise _ambiguous(plan, state.copies, f"name it: inv volume.move {plan.volume} HOST")
    return next(iter(state.copies), "")


def _choose_hosts(spec: ServiceSpec, source: str, workers: Workers, small_disks: Mapping[str, str]) -> tuple[str, ...]:
    """Return the members' hosts, starting with `source`, whose data overrides the labels. Prefer one architecture."""
    others = [name for name in workers.candidates(spec.labels) if name != source]
    fitting = [name for name in others if workers.free_mb[name] >= request_mb(spec)]
    sizes = Counter(workers.hosts[name].architecture for name in fitting)
    preferred = workers.hosts[source].architecture if source else max(sizes, key=sizes.__getitem__, default=None)
    others.sort(key=lambda name: (name in small_disks, name not in fitting, workers.hosts[name].architecture != preferred))
    hosts = (source, *others) if source else tuple(others)
    if len(hosts) < MEMBERS:
        needed = f"{MEMBERS} available workers{' with its labels' if spec.labels else ''}"
        raise RefusedError(
            Refusal.NO_CAPACITY,
            f"{spec.name} needs {needed}, but has {', '.join(sorted(hosts)) or 'none'}",
            "run inv add-worker ADDRESS, or start with `replicas: 1` and grow later",
        )
    if shortages := [small_disks[host] for host in hosts[:MEMBERS] if host in small_disks]:
        message = "\n".join([f"{spec.name} cannot have {MEMBERS} members", *shortages])
        raise RefusedError(Refusal.NO_CAPACITY, message, "free disk space, or run inv add-worker ADDRESS")
    return hosts[:MEMBERS]


def _architecture_risks(name: str, architectures: Collection[str]) -> Iterator[DataRisk]:
    if len(architectures) > 1:
        message = f"{name} would replicate between {' and '.join(sorted(architectures))}, so some indexes can miss rows"
        yield DataRisk(RiskKind.ARCHITECTURES, (name,), message, f"use {MEMBERS} workers of one architecture")


def _shrink(plan: DatabasePlan) -> DatabasePlan:
    state = plan.state
    if (leader := find_leader(state.members)) and leader.host in state.copies:
        message = f"{plan.name} would keep only its copy on {leader.host}, and no longer survive the loss of that host"
        risk = DataRisk(RiskKind.SHRINK, (plan.name,), message, f"to keep its standbys, set: replicas: {MEMBERS}")
        return replace(plan, transition=Transition.SHRINK, source=leader.host, risks=(risk,))
    if leader or any(member.is_ready for member in state.members):
        message = f"{plan.name} has a leader, but not on a worker that responds over SSH"
        raise RefusedError(Refusal.HOST_UNREACHABLE, message, "fix the connection, or wait for a failover: inv status")
    statuses = {m.host: m.status for m in state.members if m.status and m.host in state.member_copies}
    reach = {host: (status.timeline, status.position) for host, status in statuses.items() if status.position}
    # If the members have never started, the data is still where the single server left it.
    copies = list(state.member_copies or state.copies.keys() & {state.placed})
    if not (reach or copies):
        message = f"no reachable host has the data of {plan.name}"
        raise RefusedError(Refusal.VOLUME_DATA_MISSING, message, f"recover a host, or restore a backup: {_RUNBOOK}")
    if not reach and len(copies) > 1:
        raise _ambiguous(plan, copies, f"first run it with `replicas: {MEMBERS}`, so that they elect a leader: {_RUNBOOK}")
    source = max(reach, key=reach.__getitem__) if reach else copies[0]
    has_started = not state.layout or state.copies[source].seed != state.layout.generation
    risks = (_stale_risk(plan.name, [source]),) if has_started else ()
    return replace(plan, transition=Transition.RECOVER, source=source, risks=risks)


def _reattach(plan: DatabasePlan, spec: ServiceSpec, workers: Workers) -> DatabasePlan:
    """Give each copy its former member, so that their own election state decides which one leads."""
    copies, placed = plan.state.member_copies, plan.state.placed
    by_member = {copy.member: host for host, copy in copies.items()}
    hosts = tuple(by_member.get(f"{short_name(spec.app, spec.name)}-{n}", "") for n in range(1, MEMBERS + 1))
    if len(copies) == 1:
        message = f"only {min(copies)} has a member's copy of {plan.volume}"
        raise RefusedError(Refusal.VOLUME_DATA_MISSING, message, f"recover another host, or see {_RUNBOOK}")
    if not any(hosts):
        message = f"{plan.volume} belongs to the members {', '.join(sorted(by_member))}"
        raise RefusedError(Refusal.VOLUME_IN_USE, message, "to rename a database, first deploy it with `replicas: 1`")
    if not copies.keys() <= set(hosts):
        raise _ambiguous(plan, copies, f"delete a former member's copy: inv volume.remove {plan.volume} --host HOST")
    # Otherwise the recorded host, or a missing member, may have continued without them.
    is_current = placed in copies if placed else len(copies) == MEMBERS
    return replace(
        plan,
        transition=Transition.REATTACH,
        layout=fill_vacancies(Layout(copies[min(copies)].generation, hosts), spec, workers, plan.state),
        source=placed if placed in copies else min(copies),
        risks=() if is_current else (_stale_risk(plan.name, copies),),
    )


def _stale_risk(name: str, hosts: Collection[str]) -> DataRisk:
    message = f"{name} continues from {', '.join(hosts)}, and loses any commits that only other hosts have"
    return DataRisk(RiskKind.STALE_COPY, (name,), message, f"if another member can return, wait for it: {_RUNBOOK}")


def _ambiguous(plan: DatabasePlan, hosts: Collection[str], hint: str) -> RefusedError:
    message = f"{plan.volume} has copies on {', '.join(sorted(hosts))}, and it is not known which is current"
    return RefusedError(Refusal.VOLUME_AMBIGUOUS, message, hint)
