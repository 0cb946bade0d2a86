"""Restore a volume: stage a complete copy while its services keep running, then commit it during a short hold.

Nothing changes before the commit, which renames directories. The previous data is always retained.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, replace

from nexus_agents.protocol import calls, keys
from nexus_agents.protocol.backups import FailureReason, SnapshotKind, tag_value
from nexus_agents.protocol.restores import PendingRestore, StageRequest

from ...common.errors import InputError, RefusedError
from ...common.formatting import sanitize_line
from ...common.refusals import Refusal
from ...config.model.postgres import UPDATE_COMMAND, recipe_of
from ...health.queries import fetch_services_health
from ...session.consul_client.application_lock import ApplicationLock
from ..volumes import operations
from ..volumes.checks import free_space_errors, require_single_host, select_dump_loader
from ..volumes.context import VolumeContext
from ..volumes.fence import fence_volume, fence_warning, needs_fence, stop_stale_copy
from ..volumes.kinds import select_volume
from ..volumes.model import COMMITTING_RESTORE, Placement
from ..volumes.plain import Volume
from ..volumes.postgres import load_command
from ..volumes.releases import list_undone_releases, record_undone_releases
from ..volumes.transfer import check_matching_uids, pull_missing_images
from ..volumes.users import wait_until_unused
from .backup_file import BackupReader
from .host_runs import HostRunError, run_on_host
from .integrity import report_restore
from .model import RecoveryPoint, source_from_message
from .repositories import fetch_policy, list_backups, live_destinations, load_keyring, stored_backup, upload_wal
from .restore_plan import (
    RestoreOptions,
    RestorePlan,
    absent_member_warnings,
    can_resume,
    has_current_data,
    is_in_place,
    is_usable,
    newer_copy_warnings,
    plan_host,
    plan_source,
)
from .selection import describe_mismatch
from .target import BackupId, Newest


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """A restore whose target host has passed all checks.

    Attributes:
        host: The target host.
        request: The request to stage the backup on the target host. Its `copy_id` is set later.
        plan: The selected source. None for a restore from a file.
        pending: The record that lets the same command resume after an interruption. None for a restore from a file.
        warnings: The warnings about the host and the services. Warnings about the source are in `plan`.
    """

    placement: Placement
    host: str
    request: StageRequest
    plan: RestorePlan | None = None
    pending: PendingRestore | None = None
    warnings: tuple[str, ...] = ()


def prepare_restore(context: VolumeContext, name: str, kind: SnapshotKind, *, host: str = "", size: int = 0) -> Restore:
    """Check that a backup of `size` bytes can be restored. Changes nothing. Raises RefusedError or InputError."""
    survey, workload = context.survey, fetch_services_health(context.session).workload
    placement, host = plan_host(survey, context.session.cluster, workload, name, host=host, size=size)
    request, warnings = StageRequest(copy_id="", kind=kind), [fence_warning(survey, placement)]
    warnings += absent_member_warnings(survey, name)
    if kind is not SnapshotKind.FILES:
        spec, load = select_dump_loader(name, context.services, workload.specs, fetch_policy(context.session.store, name))
        load = load_command(context.services, spec.entry_name) if spec.engine else load
        request = replace(request, spec=survey.members(name).get(host, spec), load=load)
        if others := ", ".join(other for other in spec.pinned_volumes if other != name):
            warnings.append(f"only {name} is restored: what {spec.name} writes to {others} while loading is discarded")
    else:
        writers = (spec for spec in survey.specs if any(m.source == name and not m.read_only for m in spec.volumes))
        request = replace(request, writers=tuple(writers))
        if any(spec.engine and name in spec.pinned_volumes and recipe_of(spec) == 1 for spec in workload.specs.values()):
            warnings.append(f"the database's owner keeps the password in the backup until you run {UPDATE_COMMAND}")
    warnings += select_volume(context, name).check_restore(host)
    if kind is SnapshotKind.FILES and placement.host != host and placement.host in survey.free:
        check_matching_uids(survey, name, context.session[placement.host], context.session[host])
    return Restore(placement=placement, host=host, request=request, warnings=tuple(filter(None, warnings)))


def plan_restore(context: VolumeContext, name: str, options: RestoreOptions) -> RestorePlan:
    """Select what a volume is restored from. Changes nothing, except that a running database uploads its newest WAL.

    After an interruption, the same options select the same source, because a newer backup would contain the data
    that the operator wants to replace.

    Raises:
        RefusedError: There is no such source, or the operator must choose one.
        InputError: The destination is unknown.
    """
    keyring, resumed, target = load_keyring(context.session.cluster), None, options.target
    if pending := _fetch_resumable(context, name, options):
        other = "now" if options.at == "latest" else "latest"
        context.session.report(
            f"{name}: resuming an interrupted restore; to select a backup again, use --at {other} or --at ID"
        )
        source = source_from_message(pending.destination, pending.snapshot)
        if is_in_place(pending, context.survey, name):
            return RestorePlan(volume=name, options=options, source=source, now=time.time(), is_in_place=True)
        # If there was no data to replace, select the newest backup again. The volume's host or a repository may have
        # returned since the interruption, and a newer backup is then the better choice.
        if pending.had_data or not isinstance(target, Newest):
            resumed = source
    archives = not (resumed or isinstance(target, BackupId))
    listing = list_backups(context, keyring, name, options.destination, archives=archives, upload=target != Newest())
    machine = _expected_machine(context, name, options.host) if listing.archives else ""
    plan = plan_source(name, listing, options, machine=machine, resumed=resumed)
    undone = list_undone_releases(context, name, plan.source.at)
    return replace(plan, undone_releases=undone, was_usable=is_usable(context.survey, name))


def _fetch_resumable(context: VolumeContext, name: str, options: RestoreOptions) -> PendingRestore | None:
    pending = context.session.store.read(keys.PENDING_RESTORES.of(name))
    return pending if pending and can_resume(pending, options.typed, context.survey, name, time.time()) else None


def _expected_machine(context: VolumeContext, name: str, host: str) -> str:
    """Return the architecture of the host that would restore the volume now, or an empty string if none could."""
    try:
        workload = fetch_services_health(context.session).workload
        return _read_machine(context, plan_host(context.survey, context.session.cluster, workload, name, host=host)[1])
    except RefusedError:  # `prepare_plan` raises this error again, unless the command first deploys or replaces a host
        return ""


def _read_machine(context: VolumeContext, host: str) -> str:
    return context.session[host].run(["uname", "-m"], repeat=True).stdout.decode("utf-8", "replace").strip()


def prepare_plan(context: VolumeContext, plan: RestorePlan) -> Restore:
    """Check that a plan can be applied on its target host, as `prepare_restore` does, and return the restore.

    The plan's source is never replaced by another one. Raises RefusedError if the source is unsuitable for the host.
    """
    name, source, snapshot = plan.volume, plan.source, plan.source.snapshot
    require_single_host(context.survey, name)
    pending = _fetch_resumable(context, name, plan.options)
    if plan.is_in_place:
        if pending is None or not is_in_place(pending, context.survey, name):
            problem = f"{name}: another process has changed its placement"
            raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")
        request = StageRequest(copy_id="", kind=SnapshotKind.FILES)
        return Restore(placement=context.survey.placements[name], host=pending.host, request=request, plan=plan)
    # The size of a file backup includes the holes of sparse files, so too little space is only a warning.
    # The host aborts the restore before its disk is full.
    kind = snapshot.kind or SnapshotKind.FILES
    restore = prepare_restore(
        context, name, kind, host=plan.options.host, size=0 if kind is SnapshotKind.FILES else snapshot.size
    )
    shortages = free_space_errors(context.survey.free_space(name, restore.host), restore.host, snapshot.size)
    warnings = [f"{shortage}; the restore will fail unless the files are sparse" for shortage in shortages]
    stored = replace(stored_backup(load_keyring(context.session.cluster), name, source), partial=plan.options.partial)
    return replace(
        restore,
        request=replace(restore.request, source=stored),
        plan=plan,
        warnings=(
            *warnings,
            *newer_copy_warnings(context.survey, name, time.time() - source.at),
            *_check_architecture(context, plan, restore.host),
            *restore.warnings,
        ),
        pending=PendingRestore(
            options=plan.options.typed,
            at=time.time(),
            host=restore.host,
            destination=source.destination,
            snapshot=snapshot,
            had_data=has_current_data(context.survey, name),
        ),
    )


def _check_architecture(context: VolumeContext, plan: RestorePlan, host: str) -> list[str]:
    """Return a warning if the backup has files that were written on a different architecture than that of `host`.

    Raises:
        RefusedError: The source is a recovery point from a different architecture.
    """
    written_on = tag_value(plan.source.snapshot.tags, "arch")
    if plan.source.snapshot.kind is SnapshotKind.DUMP or not written_on:
        return []
    if (machine := _read_machine(context, host)) == written_on:
        return []
    if isinstance(plan.source, RecoveryPoint):
        hint = f"restore a dump: inv volume.restore {plan.volume} --at ID; inv volume.backups {plan.volume} lists them"
        raise RefusedError(Refusal.ARCHITECTURE_MISMATCH, f"{host}: {describe_mismatch(plan.source, machine)}", hint)
    warning = f"the files were written on {written_on}, but {host} is {machine}; a database's files may not be portable"
    return [sanitize_line(warning)]


def restore_volume(context: VolumeContext, restore: Restore, content: Iterable[bytes] = ()) -> float:
    """Stage and commit the backup. Return the monotonic time at which the services began to stop.

    Args:
        content: The chunks of a backup file, unless the backup is in a repository.

    Raises:
        InputError: The file is incomplete or corrupt. Nothing was changed.
        HostError: A step failed. The volume has either all of its previous data or all of the backup.
    """
    name, target = restore.placement.name, context.session[restore.host]
    volume = select_volume(context, name)
    with context.locked(name) as lock:
        holder, restore = lock.holder, replace(restore, placement=context.placements.refresh(restore.placement))
        # The lock was not held while the operator confirmed. Check for changes now, because staging can take hours.
        volume.require_unchanged(restore.placement)
        if restore.pending:
            context.session.store.put(keys.PENDING_RESTORES.of(name), restore.pending)
        else:
            context.session.store.delete(keys.PENDING_RESTORES.of(name))
        if restore.host != restore.placement.host:
            pull_missing_images(context.survey, name, target, context.session.report)
        with operations.staging_area(target, name):
            _stage(context, restore, holder.id, content)
            volume.stage(restore.host, holder.id)
            if live := live_destinations(context, name):  # so that another restore can undo this one
                upload_wal(context.session[context.survey.placements[name].host], name, live, context.session.report)
            stopped_at = context.placements.stopped_at([name])
            _commit(context, volume, restore, lock)
        _retire_old_copy(context, restore)
    volume.wait_for_copy(restore.host)
    report_restore(context, name)
    return stopped_at


def _stage(context: VolumeContext, restore: Restore, copy_id: str, content: Iterable[bytes]) -> None:
    name, request, file = restore.placement.name, replace(restore.request, copy_id=copy_id), BackupReader(content)
    try:
        result = run_on_host(context.session[restore.host], calls.STAGE_RESTORE, name, request, context.session.report, file)
    except HostRunError as error:
        if request.source is None and error.failure.reason is FailureReason.DAMAGED:
            hint = "nothing was changed; a dump must be restored from a file, not from stdin"
            raise InputError([f"the backup cannot be unpacked: {error.message}"], hint) from error
        if error.failure.reason is FailureReason.DAMAGED:  # resuming with this backup cannot succeed
            finish_restore(context, name)
            can_omit = request.kind is SnapshotKind.FILES and request.source and not request.source.partial
            error.hint = "--partial restores the intact files" if can_omit else f"inv volume.check {name} --repair"
        if error.failure.reason is FailureReason.DURING_DROP:
            finish_restore(context, name)
        if error.failure.reason is FailureReason.UNSUITABLE:
            finish_restore(context, name)
            error.hint = "restore a dump, or deploy the earlier image"
        others = f"; inv volume.backups {name} lists other backups for --at" if request.source else ""
        error.hint = f"{name} is unchanged; {error.hint}{others}"
        raise
    if request.source is None and file.kind is not request.kind:
        problem = "the backup is incomplete or corrupt, or was not written by volume.backup"
        raise InputError([problem], "nothing was changed")
    for warning in result.warnings:
        context.session.report(f"warning: {sanitize_line(warning)}")


def _commit(context: VolumeContext, volume: Volume, restore: Restore, lock: ApplicationLock) -> None:
    name, placement = volume.name, volume.placement_to_hold(restore.placement)
    is_lost = needs_fence(context.survey, placement)
    with context.holding(placement, lock, wait=not is_lost) as hold:
        if is_lost and context.survey.services(name):
            fence_volume(context.session, context.survey, hold, name)
        if restore.host != placement.host:  # a target that was fenced earlier may still run the services on a stale copy
            wait_until_unused(context.session[restore.host], name, context.users(name), context.session.report)
            hold.begin_switch()
        else:  # a rerun would replace what the services write after a failure
            hold.make_persistent(COMMITTING_RESTORE)
        record_undone_releases(context, name, restore.plan.source.at if restore.plan else None)
        volume.commit(restore.host, lock.holder.id)
        if restore.pending:  # before the hold is lifted, so that a rerun never discards what the services write
            committed = replace(restore.pending, committed=True, at=time.time())
            context.session.store.put(keys.PENDING_RESTORES.of(name), committed)
        hold.write(replace(hold.placements[name], restore_id=lock.holder.id).active_on(restore.host))


def _retire_old_copy(context: VolumeContext, restore: Restore) -> None:
    name, old_host = restore.placement.name, restore.placement.host
    if old_host == restore.host or old_host not in context.survey.free:
        return
    if needs_fence(context.survey, restore.placement):
        stop_stale_copy(
            context.session[old_host], context.survey, name, operations.old_copy_suffix("moved"), context.session.report
        )
    else:
        operations.rename_old_copies(context, name, [context.session[old_host]])


def allow_empty_start(context: VolumeContext, name: str) -> None:
    """Let the services of a volume whose data is lost start with an empty volume. The operator must have accepted this."""
    context.placements.delete_data_markers(name)
    if placement := context.placements.get(name):
        select_volume(context, name).allow_empty(placement.host)
        context.placements.write(placement, placement.host, None)


def finish_restore(context: VolumeContext, name: str) -> None:
    """Delete the record of the pending restore, so that the next command starts a new restore instead of resuming."""
    context.session.store.delete(keys.PENDING_RESTORES.of(name))
