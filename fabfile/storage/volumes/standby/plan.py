"""Choose the hosts of an application's standby volumes, and plan which volumes join or leave. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.standby import MIN_IMAGE_SIZE, StandbyRecord

from ....common.errors import RefusedError
from ....common.formatting import format_bytes
from ....common.refusals import Refusal
from ....config.model.service import Services
from ....config.placement.capacity import Workload
from ..model import PERSISTENT_HOLDS, Placement
from ..risks import DataRisk, RiskKind
from .hosts import RUNBOOK, HostImage, Requirement, Storage

DEPLOY_HOLD = "deploy"  # the reason of the holds that a deploy sets
_OBSTACLES = {
    Requirement.BTRFS: "its kernel has no btrfs",
    Requirement.LOOP: "it has no loop devices",
    Requirement.FILESYSTEM: "/var/lib/nexus-volumes is not on ext4, XFS or btrfs",
    Requirement.AGENTS: "its agents are too old; run inv deploy --hosts all",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyState:
    """What is known about one application's standby volumes.

    Attributes:
        record: The record in Consul, or an empty record if Consul has none.
        images: The state of the image on each reachable worker, by host name.
        workload: The cluster's workload as it will be after the command.
        awaiting_data: The volumes that once had data on a worker, or that have backups. They must not start empty.
    """

    app: str
    record: StandbyRecord
    images: Mapping[str, HostImage]
    workload: Workload
    placements: Mapping[str, Placement] = field(default_factory=dict)
    awaiting_data: frozenset[str] = frozenset()

    def specs(self, volumes: Collection[str]) -> list[ServiceSpec]:
        """Return the services that use any of the volumes."""
        return [spec for spec in self.workload.specs.values() if not set(spec.pinned_volumes).isdisjoint(volumes)]

    def storage(self, volume: str, host: str) -> Storage | None:
        """Return how the host stores the volume, or None if it has no data or is unreachable."""
        return self.images[host].volumes.get(volume) if host in self.images else None

    def addresses(self, *hosts: str) -> dict[str, str]:
        """Return the addresses of the hosts, by host name. Empty names are skipped."""
        return {host: self.workload.hosts[host].address for host in hosts if host}

    @property
    def newer_record(self) -> StandbyRecord | None:
        """The newest record that a host has applied, or None unless it supersedes the record in Consul.

        A host's record supersedes Consul's if the two differ, its generation is not lower, and either record has volumes.
        This can happen after the loss of all managers.
        """
        newest = max((image.record for image in self.images.values()), key=lambda r: r.generation, default=self.record)
        is_newer = newest != self.record and newest.generation >= self.record.generation
        return newest if is_newer and (newest.volumes or self.record.volumes) else None


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbySettings:
    """The fields of a `StandbyRecord` that come from services.yml, and that change without a new generation."""

    min_free: int = 0
    is_async: bool = False

    @classmethod
    def of(cls, record: StandbyRecord) -> StandbySettings:
        return cls(min_free=record.min_free, is_async=record.is_async)

    def applied_to(self, record: StandbyRecord) -> StandbyRecord:
        return replace(record, min_free=self.min_free, is_async=self.is_async)

    def changes_from(self, record: StandbyRecord) -> Iterator[str]:
        """Yield a description of each setting that differs from the record's."""
        if self.is_async and not record.is_async:
            yield "standby: async (a failover can lose the last writes)"
        if record.is_async and not self.is_async:
            yield "standby: true (responses to writes wait for the copy)"
        if self.min_free != record.min_free:
            yield f"min_free {format_bytes(self.min_free) if self.min_free else 'is removed'}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyPlan:
    """The changes to an application's standby volumes.

    Attributes:
        before: The record in Consul.
        lost: The volumes in that record whose current data the active host's image lacks. Any copy of them becomes an old
            copy.
        created: The new volumes.
        converted: The existing volumes that get a standby, with their sizes in bytes.
        exported: The volumes that become plain directories.
        lifted: The volumes that an interrupted deploy has left held.
        repaired: The hosts that keep their role, but whose image or agent is missing.
        installs: The hosts that get btrfs-progs.
        settings: The record's new settings, or None if they stay.
    """

    app: str
    before: StandbyRecord
    active: str = ""
    standby: str = ""
    addresses: Mapping[str, str] = field(default_factory=dict)
    lost: tuple[str, ...] = ()
    created: tuple[str, ...] = ()
    converted: Mapping[str, int] = field(default_factory=dict)
    exported: tuple[str, ...] = ()
    lifted: tuple[str, ...] = ()
    repaired: tuple[str, ...] = ()
    installs: tuple[str, ...] = ()
    settings: StandbySettings | None = None
    warnings: tuple[str, ...] = ()

    @property
    def volumes(self) -> tuple[str, ...]:
        """The standby volumes after the plan is applied."""
        return tuple(sorted({*self.before.volumes} - {*self.lost, *self.exported} | {*self.created, *self.converted}))

    @property
    def changes_hosts(self) -> bool:
        """Whether the plan changes the active host, the standby or their addresses."""
        before = self.before
        return (before.active, before.standby, before.addresses) != (self.active, self.standby, self.addresses)

    @property
    def has_changes(self) -> bool:
        return any(self.lines())

    @property
    def needs_generation(self) -> bool:
        """Whether the plan changes more than the settings. A new generation suspends the failover for some seconds."""
        return replace(self, settings=None).has_changes

    def with_settings(self, services: Services) -> StandbyPlan:
        """Return the plan with the change, if any, that gives the volumes the settings of the application's services."""
        # A volume keeps its standby when its services are removed, and then keeps its mode too.
        is_async = services.is_standby_async if services.standby_volumes else self.before.is_async
        settings = StandbySettings(min_free=services.min_free, is_async=is_async)
        return replace(self, settings=settings if self.volumes and settings != StandbySettings.of(self.before) else None)

    def lines(self) -> Iterator[str]:
        """Yield a line for each change."""
        hosts = f"on {self.active}, with a standby on {self.standby}"
        yield from (f"+ package btrfs-progs on {host}" for host in self.installs)
        yield from (f"- {name} has no standby until its data is restored" for name in self.lost if name not in self.volumes)
        yield from (f"+ {name} {hosts}" for name in self.created)
        for name, size in self.converted.items():
            copy = f", to copy {format_bytes(size)}" if size else ""
            yield f"+ {name} {hosts} (its services stop once{copy})"
        yield from (f"- {name} stays on {self.active}, without a standby (its services stop once)" for name in self.exported)
        yield from (f"~ {name}: release the hold of an interrupted deploy" for name in self.lifted)
        if names := ", ".join(name for name in self.volumes if name not in (*self.created, *self.converted)):
            if self.changes_hosts:
                yield f"~ {names} {hosts}" if self.standby else f"~ {names} on {self.active}, without a standby"
            else:
                yield from (f"~ {names}: set up {host} again" for host in self.repaired)
        if self.settings:
            yield from (f"~ {', '.join(self.volumes)}: {change}" for change in self.settings.changes_from(self.before))

    @property
    def risks(self) -> tuple[DataRisk, ...]:
        """A data risk for each volume that the plan turns into a plain directory without a standby."""
        hint = f"to keep it, set this in the volume's entry: standby: {'async' if self.before.is_async else 'true'}"
        return tuple(
            DataRisk(RiskKind.STANDBY_OFF, (name,), f"{name} loses its standby, and is then only on {self.active}", hint)
            for name in self.exported
        )


def plan_standby(state: StandbyState, wanted: Collection[str], unwanted: Collection[str] = ()) -> StandbyPlan:
    """Plan the changes to the standby volumes. A volume in neither `wanted` nor `unwanted` keeps any standby that it has.

    Args:
        wanted: The volumes with `standby`.
        unwanted: The volumes that services use without `standby`.

    Raises:
        RefusedError: The volumes cannot get a standby, or an operator must first specify which host has their data.
    """
    record = state.record
    require_current_record(state)
    refuse_data_elsewhere(state)
    # After an interrupted command, a volume can be in the image without being in the record.
    in_image = (name for name in unwanted if state.storage(name, record.active) is Storage.IMAGE)
    exported = tuple(sorted({*in_image, *(name for name in record.volumes if name in unwanted)}))
    unchanged = StandbyPlan(
        app=state.app, before=record, active=record.active, standby=record.standby, addresses=record.addresses
    )
    if record.volumes and record.active not in state.images.keys() & state.workload.hosts.keys():
        if exported or not set(wanted) <= set(record.volumes):
            problem = f"{record.active}, the host of {', '.join(record.volumes)}, is unavailable"
            raise RefusedError(Refusal.HOST_UNREACHABLE, f"cannot change the standby volumes: {problem}", "inv status")
        return unchanged
    lost = _lost_volumes(state, exported)
    kept = [name for name in record.volumes if name not in lost]
    created, hosts, waiting = _locate_joining(state, sorted(set(wanted) - set(kept)))
    warnings = [f"{name} gets its standby with the first deploy after its data is restored" for name in waiting]
    held = {name for name, placement in state.placements.items() if placement.hold == DEPLOY_HOLD}
    plan = StandbyPlan(
        app=state.app,
        before=record,
        lost=lost,
        created=created,
        converted={name: state.images[host].sizes[name] for name, host in hosts.items()},
        exported=tuple(name for name in exported if name not in lost),
        lifted=tuple(sorted(held.intersection((*record.volumes, *wanted, *unwanted)) - {*created, *hosts, *exported})),
        warnings=tuple(warnings),
    )
    if not (plan.volumes or plan.exported):
        return plan
    hosts = dict.fromkeys((*kept, *plan.exported), record.active) | hosts
    plan = replace(plan, active=_common_host(hosts) if hosts else _choose_active(state, plan))
    if plan.created or plan.converted:
        _require_room(state, plan.active, sum(plan.converted.values()))
    is_copied = all(state.storage(name, plan.active) is Storage.IMAGE for name in plan.exported)
    image = state.images[plan.active]
    if is_copied and not plan.volumes and image.usable + image.reserved < image.used:
        problem = f"{plan.active} has too little free space for a plain copy of {', '.join(plan.exported)}"
        raise RefusedError(Refusal.STANDBY_UNSUPPORTED, problem, "free up space; nothing was changed")
    return _with_standby(state, plan)


def require_current_record(state: StandbyState) -> None:
    """Raise RefusedError if a host has a newer record than Consul, as after the restore of a snapshot."""
    if newest := state.newer_record:
        name = min(newest.volumes or state.record.volumes)
        raise RefusedError(
            Refusal.VOLUME_AMBIGUOUS,
            f"Consul has an outdated record of the hosts of {name}, as after the restore of a snapshot",
            f"name the host that has the current data: inv volume.move {name} {newest.active or 'HOST'}",
        )


def refuse_data_elsewhere(state: StandbyState) -> None:
    """Raise RefusedError if a recorded volume is placed on another host than the active one, which may have newer data."""
    record = state.record
    for name in record.volumes:
        host = state.placements[name].host if name in state.placements else ""
        is_only_a_copy = host in state.images and state.storage(name, host) not in (Storage.PLAIN, Storage.OTHER)
        if host not in ("", record.active) and not (host == record.standby and is_only_a_copy):
            problem = f"{name} was restored on {host}, so the data of its standby hosts is stale"
            raise RefusedError(Refusal.VOLUME_AMBIGUOUS, problem, RUNBOOK)


def _lost_volumes(state: StandbyState, exported: Collection[str]) -> tuple[str, ...]:
    """Return the recorded volumes whose current data is not in the active host's image. Raises RefusedError."""
    record = state.record
    finished = {name for name in exported if state.storage(name, record.active) is Storage.PLAIN}
    outside = (name for name in record.volumes if state.storage(name, record.active) is not Storage.IMAGE)
    lost = tuple(name for name in outside if name not in finished)
    if lost and state.images[record.active].exists and not state.images[record.active].state:
        problem = f"{record.active} has not mounted the image with {', '.join(lost)}"
        raise RefusedError(Refusal.VOLUME_DATA_MISSING, problem, RUNBOOK)
    standby = state.images.get(record.standby)
    may_have_copy = standby.exists if standby else record.standby in state.workload.hosts
    if may_have_copy and (missing := [name for name in lost if not state.storage(name, record.active)]):
        raise RefusedError(
            Refusal.VOLUME_DATA_MISSING,
            f"{record.active} has no data for {', '.join(missing)}, but its standby may have",
            f"inv volume.move {missing[0]} {record.standby}, or restore a backup: inv volume.restore {missing[0]}",
        )
    return lost


def _locate_joining(state: StandbyState, names: Collection[str]) -> tuple[tuple[str, ...], dict[str, str], list[str]]:
    """Classify the volumes that join the image. Raises RefusedError if a volume cannot get a standby.

    Returns:
        The new volumes, the host of each existing volume, and the volumes that must be restored first.
    """
    created, hosts, waiting = [], {}, []
    for name in names:
        placement = state.placements.get(name)
        found = [host for host in sorted(state.images) if state.storage(name, host)]
        if placement and placement.host not in state.images:
            problem = f"cannot give {name} a standby: its host {placement.host or 'is unknown, and'} is unavailable"
            raise RefusedError(Refusal.HOST_UNREACHABLE, problem, "inv volume.list")
        if not placement and len(found) > 1:
            problem = f"cannot give {name} a standby: it has data on {', '.join(found)}, and no recorded host"
            raise RefusedError(
                Refusal.VOLUME_AMBIGUOUS, problem, f"delete all but one: inv volume.remove {name} --host HOST"
            )
        host = placement.host if placement else next(iter(found), "")
        if state.storage(name, host) is Storage.OTHER:
            problem = f"cannot give {name} a standby: on {host}, it is a symlink or a mount point, or contains one"
            raise RefusedError(Refusal.VOLUME_LAYOUT_UNSAFE, problem, "make it a plain directory, or remove `standby`")
        if placement and placement.hold in PERSISTENT_HOLDS:
            waiting.append(name)
        elif host in found:
            hosts[name] = host
        elif name in state.awaiting_data or found:
            waiting.append(name)
        elif unmounted := [host for host, image in sorted(state.images.items()) if image.exists and not image.state]:
            problem = f"cannot create {name}: {unmounted[0]} has not mounted the image that may have its data"
            raise RefusedError(Refusal.VOLUME_DATA_MISSING, problem, RUNBOOK)
        else:
            created.append(name)
    return tuple(created), hosts, waiting


def _common_host(hosts: Mapping[str, str]) -> str:
    """Return the host that all the volumes are on, given the host of each volume.

    Raises:
        RefusedError: The hosts differ. The hint suggests moving the other volumes to the host of the first volume.
    """
    target = next(iter(hosts.values()))
    if others := [name for name, host in hosts.items() if host != target]:
        places = ", ".join(f"{name} on {host}" for name, host in hosts.items())
        raise RefusedError(
            Refusal.VOLUME_TRANSFER_BLOCKED,
            f"an application's standby volumes must be on one host, but there is {places}",
            f"first run {'; '.join(f'inv volume.move {name} {target}' for name in others)}",
        )
    return target


def _choose_active(state: StandbyState, plan: StandbyPlan) -> str:
    """Return the host for new volumes, preferring the one that the primary would choose."""
    names = {spec.name for spec in state.specs(plan.volumes)}
    forecast = state.workload.forecast().assignments
    expected = {host for host, specs in forecast.items() if any(spec.name in names for spec in specs.values())}
    suitable, obstacles = _find_hosts(state, plan.volumes, 0)
    if not suitable:
        raise _no_host_error(plan, obstacles)
    return min(suitable, key=lambda host: (_shortages(state, plan.volumes, host), host not in expected))


def _with_standby(state: StandbyState, plan: StandbyPlan) -> StandbyPlan:
    """Return the plan with its standby host, and with the hosts that need a repair or a package.

    The current standby keeps its role while it is a suitable worker, even if it is down. Otherwise another is chosen.
    """
    record, standby = state.record, state.record.standby
    is_eligible = standby in state.workload.workers_for(*state.specs(plan.volumes)) - {plan.active}
    size = sum(plan.converted.values()) + state.images[plan.active].used
    if not plan.volumes:
        standby = standby if standby in state.workload.hosts else ""
    elif is_eligible and record.volumes:
        if standby in state.images and (plan.converted or not state.images[standby].exists):
            _require_room(state, standby, size - state.images[standby].used)
    else:
        suitable, obstacles = _find_hosts(state, plan.volumes, size, plan.active)
        # A former standby that is still a worker loses its role because of a label, not because it has left the cluster.
        is_given_up = record.standby in state.workload.workers_for()
        if not suitable and (plan.created or plan.converted or is_given_up):
            raise _no_host_error(plan, obstacles)
        standby = min(suitable, key=lambda host: _shortages(state, plan.volumes, host), default="")
        if not standby:
            plan = replace(plan, warnings=(*plan.warnings, _no_host_error(plan, obstacles).first_line))
    images = {host: state.images[host] for host in (plan.active, standby) if host in state.images}
    return replace(
        plan,
        standby=standby,
        addresses=state.addresses(plan.active, standby),
        repaired=tuple(host for host, image in images.items() if not (image.state and image.is_running)),
        installs=tuple(host for host, image in images.items() if Requirement.PACKAGE in image.lacks),
    )


def _find_hosts(state: StandbyState, volumes: Collection[str], size: int, active: str = "") -> tuple[list[str], list[str]]:
    """Return the workers that can store the volumes, most free space first, and a reason for each worker that cannot."""
    workers = (host for host in sorted(state.workload.workers_for()) if host != active)
    obstacles = {host: find_obstacle(state, volumes, host, size) for host in workers}
    suitable = sorted((host for host in obstacles if not obstacles[host]), key=lambda host: -state.images[host].usable)
    return suitable, [f"{host}: {obstacle}" for host, obstacle in obstacles.items() if obstacle]


def find_obstacle(state: StandbyState, volumes: Collection[str], host: str, size: int) -> str:
    """Return why the host cannot store the volumes, which need `size` more bytes, or an empty string if it can."""
    if host not in state.workload.workers_for():
        return "it is not a worker"
    if host not in state.workload.workers_for(*state.specs(volumes)):
        return "it lacks the labels or the architecture that the services need"
    if host not in state.images or host in state.workload.dead:
        return "it is unavailable"
    if host in state.workload.drained:
        return "it is drained"
    if mounted := [name for name in volumes if state.storage(name, host) is Storage.OTHER]:
        return f"{mounted[0]} is a symlink or a mount point there"
    return _describe_lack(state.images[host], size)


def _describe_lack(image: HostImage, size: int) -> str:
    needed = size if image.exists else size + MIN_IMAGE_SIZE
    if obstacle := next((text for requirement, text in _OBSTACLES.items() if requirement in image.lacks), ""):
        return obstacle
    if needed > 0 and image.usable < needed:
        return f"it can spare {format_bytes(max(0, image.usable))} of disk space, and needs {format_bytes(needed)}"
    return ""


def _require_room(state: StandbyState, host: str, size: int) -> None:
    if obstacle := _describe_lack(state.images[host], size):
        problem = f"{host} cannot store standby volumes: {obstacle}"
        raise RefusedError(Refusal.STANDBY_UNSUPPORTED, problem, f"nothing was changed; {RUNBOOK}")


def _shortages(state: StandbyState, volumes: Collection[str], host: str) -> int:
    return len(state.workload.with_volumes_on(host, volumes).forecast().shortages)


def _no_host_error(plan: StandbyPlan, obstacles: Collection[str]) -> RefusedError:
    role = "be the standby of" if plan.active else "store"
    lines = [f"no worker can {role} {', '.join(plan.volumes)}{'' if obstacles else ': there is no second one'}"]
    hint = "nothing was changed; add a worker with inv add-worker, or remove `standby` from services.yml"
    return RefusedError(Refusal.STANDBY_UNSUPPORTED, "\n".join([*lines, *(f"  {line}" for line in obstacles)]), hint)
