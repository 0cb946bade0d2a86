"""Make another host the active one for an application's standby volumes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from nexus_agents.protocol.standby import StandbyRecord
from nexus_agents.protocol.timing import format_duration

from ....common.errors import HostError, RefusedError
from ....common.formatting import format_second
from ....common.refusals import Refusal
from ....health.newest_data import recovery_commands
from ....session.consul_client.application_lock import ApplicationLock
from ....session.network.packages import install_on_host
from ..fence import fence_volume
from ..model import Placement
from ..releases import describe_undone_releases, list_undone_releases, record_undone_releases
from ..risks import DataRisk, RiskKind
from ..store import PlacementStore
from ..transfer import check_matching_uids, pull_missing_images
from .hosts import PACKAGE, RUNBOOK, HostImage, Requirement, Storage, flush
from .operations import StandbyVolumes
from .plan import StandbyState, find_obstacle, refuse_data_elsewhere


class MoveKind(Enum):
    """How the target becomes the active host."""

    STAY = auto()  # the target is already active; the move only finishes an interrupted command
    SWAP = auto()  # the target first receives the latest changes, so no data is lost
    PROMOTE = auto()  # the active host has no data to send, so the target continues from its copy
    ADOPT = auto()  # the target is active according to a host's record that is newer than Consul's


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyMove:
    """A checked move of all standby volumes of an application to the host `target`."""

    state: StandbyState
    target: str
    kind: MoveKind

    @property
    def record(self) -> StandbyRecord:
        """The record that the hosts follow now."""
        if self.kind is MoveKind.ADOPT:
            return self.state.images[self.target].record
        return self.state.record

    def risks(self, now: float, newer_backups: Mapping[str, float]) -> tuple[DataRisk, ...]:
        """Return the risk of a stale copy if the move is a promotion, and no risk otherwise.

        Args:
            now: The Unix time.
            newer_backups: The result of `find_newer_backups`.
        """
        if self.kind is not MoveKind.PROMOTE or not (copy := self.state.images[self.target].copy):
            return ()
        names, age = ", ".join(self.record.volumes), format_duration(now - copy.at)
        message = (
            f"the copy of {names} on {self.target} is from {format_second(copy.at)}, {age} ago; later writes are missing"
        )
        if absent := sorted(set(self.record.volumes) - self.state.images[self.target].copied):
            message += f". It lacks {', '.join(absent)}, which must be restored from a backup"
        hint = f"if {self.record.active} returns, it retains what it has as an old copy"
        if newer_backups:
            ages = (f"{name} from {format_duration(now - at)} ago" for name, at in sorted(newer_backups.items()))
            message += f". There is a newer backup of {', '.join(ages)}"
            hint = f"use the newest data instead: {recovery_commands(self.record, self.record.volumes, newer_backups)}"
        return (DataRisk(RiskKind.STALE_COPY, (self.state.app,), message, hint),)


def copy_times(image: HostImage | None, names: Iterable[str]) -> dict[str, float]:
    """Return the Unix time of a standby's copy of each volume, or 0 if it has none. `image` is None if it is unreachable."""
    return {name: image.copy.at if image and image.copy and name in image.copied else 0 for name in names}


def describe_missing_releases(volumes: StandbyVolumes, move: StandbyMove) -> list[str]:
    """Return the warning, if any, about the release commands that a promoted copy may lack. Raises HostError."""
    if move.kind is not MoveKind.PROMOTE:
        return []
    times = copy_times(move.state.images[move.target], move.record.volumes)
    services = {service for name, at in times.items() for service in list_undone_releases(volumes, name, at)}
    return describe_undone_releases(sorted(services), "the copy")


def plan_standby_move(state: StandbyState, target: str) -> StandbyMove:
    """Decide how to move the volumes to the target, without any I/O. Raises RefusedError if they cannot move there."""
    if newest := state.newer_record:
        return _plan_adoption(state, newest, target)
    refuse_data_elsewhere(state)
    record = state.record
    if target == record.active:
        if target not in state.images:
            raise _blocked(record, target, "it is unavailable", "inv status")
        return StandbyMove(state=state, target=target, kind=MoveKind.STAY)
    has_data = all(state.storage(name, record.active) is Storage.IMAGE for name in record.volumes)
    is_new = target != record.standby or not (target in state.images and state.images[target].exists)
    size = state.images[record.active].used if has_data and is_new else 0
    if obstacle := find_obstacle(state, record.volumes, target, size):
        raise _blocked(record, target, obstacle, "inv volume.list")
    if has_data and record.active not in state.workload.dead:
        return StandbyMove(state=state, target=target, kind=MoveKind.SWAP)
    if record.active not in state.images and record.active in state.workload.live_hosts:
        problem = f"{record.active} is unreachable from here, but is alive in the cluster and has the current data"
        raise _blocked(record, target, problem, f"fix the connection, or power off {record.active}")
    if is_new or state.images[target].copied.isdisjoint(record.volumes):
        options = f"inv volume.move {record.volumes[0]} {record.standby}, or " if is_new and record.standby else ""
        problem = f"it has no copy, and {record.active} cannot send one"
        raise _blocked(record, target, problem, f"{options}restore a backup: inv volume.restore NAME --host {target}")
    return StandbyMove(state=state, target=target, kind=MoveKind.PROMOTE)


def _plan_adoption(state: StandbyState, newest: StandbyRecord, target: str) -> StandbyMove:
    if target not in state.images or state.images[target].record != newest or newest.active not in (target, ""):
        hint = f"inv volume.move {min(newest.volumes)} {newest.active}" if newest.volumes else RUNBOOK
        raise _blocked(state.record, target, "Consul's record is outdated, and another host has the current data", hint)
    return StandbyMove(state=state, target=target, kind=MoveKind.ADOPT)


def _blocked(record: StandbyRecord, target: str, reason: str, hint: str) -> RefusedError:
    names = ", ".join(record.volumes) or "the standby volumes"
    return RefusedError(Refusal.VOLUME_TRANSFER_BLOCKED, f"cannot move {names} to {target}: {reason}", hint)


def apply_standby_move(volumes: StandbyVolumes, move: StandbyMove) -> float | None:
    """Move the volumes, and return the monotonic time at which their services began to stop, or None if they did not.

    One transaction changes the record and the placements. A failure before that transaction leaves the services on their
    old host.

    Raises:
        NexusError: A step failed, or another command has changed the volumes since the plan.
    """
    record, target = move.record, move.target
    if move.kind in (MoveKind.SWAP, MoveKind.PROMOTE):
        for name in record.volumes:
            if move.kind is MoveKind.SWAP:
                check_matching_uids(volumes.survey, name, volumes.session[record.active], volumes.session[target])
            pull_missing_images(volumes.survey, name, volumes.session[target], volumes.session.report)
    with volumes.locked() as lock:
        if move.kind is MoveKind.SWAP:
            return _swap(volumes, move, lock)
        if move.kind is MoveKind.PROMOTE:
            _promote(volumes, move, lock)
            return None
        stored = PlacementStore(volumes.session.store).all()
        placements = [stored.get(name, Placement(name, target)).moved_to(target) for name in record.volumes]
        record = volumes.change(move.state.record, record, placements, generation=record.generation)
        volumes.apply(record, (host for host in record.hosts if host in move.state.images))
        return None


def _swap(volumes: StandbyVolumes, move: StandbyMove, lock: ApplicationLock) -> float:
    record, target, image = move.record, move.target, move.state.images[move.target]
    source = volumes.session[record.active]
    if Requirement.PACKAGE in image.lacks:
        install_on_host(volumes.session[target], [PACKAGE])
    if target != record.standby:
        volumes.session.report(f"{target} becomes the standby of {', '.join(record.volumes)} first")
        if record.standby:
            volumes.session.report(f"{record.standby} retains its data as old copies; inv volume.list shows them")
        addresses = move.state.addresses(record.active, target)  # the former standby retains the only other copy
        record = volumes.change(record, replace(record, standby=target, addresses=addresses, retains_copies=True))
    volumes.apply(record, (target, record.active))
    flush(source, volumes.app, volumes.session.report)  # send most of the data now, to shorten the downtime
    stopped_at = PlacementStore(volumes.session.store).stopped_at(record.volumes)
    with volumes.holding(record.volumes, record.active, lock) as hold:
        copy = flush(source, volumes.app, volumes.session.report)
        swapped = replace(record, active=target, standby=record.active, promote_from=copy.sequence, retains_copies=False)
        record = volumes.change(record, swapped, (placement.moved_to(target) for placement in hold.placements.values()))
    _finish(volumes, record, is_standby_reachable=True)
    return stopped_at


def _promote(volumes: StandbyVolumes, move: StandbyMove, lock: ApplicationLock) -> None:
    record, state = move.record, move.state
    copy = state.images[move.target].copy
    is_alive = record.active in state.workload.live_hosts
    with volumes.holding(record.volumes, record.active, lock, wait=is_alive, is_serving=False) as hold:
        if not is_alive:
            for name in record.volumes:
                if volumes.survey.services(name):
                    fence_volume(volumes.session, volumes.survey, hold, name)
        for name, at in copy_times(state.images[move.target], record.volumes).items():
            record_undone_releases(volumes, name, at)
        standby = record.active if record.active in state.workload.hosts else ""
        promoted = replace(
            record,
            active=move.target,
            standby=standby,
            addresses=state.addresses(move.target, standby),
            volumes=tuple(name for name in record.volumes if name in state.images[move.target].copied),
            promote_from=copy.sequence if copy else 0,
            retains_copies=True,
        )
        record = volumes.change(record, promoted, (hold.placements[name].moved_to(move.target) for name in promoted.volumes))
    _finish(volumes, record, is_standby_reachable=standby in state.images)


def _finish(volumes: StandbyVolumes, record: StandbyRecord, *, is_standby_reachable: bool) -> None:
    volumes.apply(record, [record.active])
    volumes.session.report(f"{', '.join(record.volumes)}: now on {record.active}")
    try:
        volumes.apply(record, [record.standby] if is_standby_reachable else [])
    except HostError as error:
        volumes.session.report(f"warning: {record.standby} is not the standby yet ({error.first_line}); run inv deploy")
