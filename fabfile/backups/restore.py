"""Restore a volume: stage a complete copy while its services keep running, then commit it during a short hold.

Nothing changes before the commit, which renames directories. The previous data is always retained.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import FailureReason, FindingKind, SnapshotKind, repository_of, tag_value
from nexus_agents.protocol.restores import PendingRestore, StageRequest, StageResult

from ..common.errors import InputError, RefusedError
from ..common.formatting import format_local_time, sanitize_line
from ..common.refusals import Refusal
from ..config.model.postgres import UPDATE_COMMAND, recipe_of
from ..consul_client.lock_holders import LockHolder
from ..health.queries import fetch_services_health
from ..volumes import operations
from ..volumes.checks import VolumeChange, free_space_errors, require_single_host, select_dump_loader
from ..volumes.fence import fence_volume, fence_warning, needs_fence, stop_stale_copy
from ..volumes.model import COMMITTING_RESTORE, PERSISTENT_HOLDS, Placement
from ..volumes.operations import VolumeContext
from ..volumes.postgres import fetch_unchanged_database, load_command, start_generation, write_seed
from ..volumes.transfer import check_matching_uids, pull_missing_images, run_volume_script
from .backup_file import BackupReader
from .host_runs import HostRunError, run_on_host
from .integrity import fetch_drills, fetch_status, report_restore
from .repositories import fetch_policy, list_backups, live_destinations, load_keyring, ship_wal, stored_backup, with_archives
from .restore_plan import (
    NEWEST,
    Backup,
    BackupListing,
    absent_member_warnings,
    can_resume,
    check_partial,
    has_current_data,
    is_backup_id,
    is_in_place,
    plan_restore,
    require_good_default,
    select_backup,
    selection_warnings,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """A restore that has passed its checks.

    Attributes:
        host: The target.
        request: What the target stages. Its `copy_id` is set later.
        pending: The record with which the same command resumes. None for a file.
        is_in_place: An interrupted command has already committed it.
        has_newer: The backup's destination has a newer one, which a later restore would select.
    """

    placement: Placement
    host: str
    request: StageRequest
    pending: PendingRestore | None = None
    is_in_place: bool = False
    has_newer: bool = False
    warnings: tuple[str, ...] = ()

    @property
    def backup(self) -> Backup | None:
        return Backup(self.pending.destination, self.pending.snapshot) if self.pending else None


def prepare_restore(context: VolumeContext, name: str, kind: SnapshotKind, *, host: str = "", size: int = 0) -> Restore:
    """Check that a backup of `size` bytes can be restored. Changes nothing. Raises RefusedError or InputError."""
    survey, workload = context.survey, fetch_services_health(context.servers).workload
    placement, host = plan_restore(survey, context.fleet.cluster, workload, name, host=host, size=size)
    request, warnings = StageRequest(copy_id="", kind=kind), [fence_warning(survey, placement)]
    warnings += absent_member_warnings(survey, name)
    if kind is not SnapshotKind.FILES:
        spec, load = select_dump_loader(name, context.services, workload.specs, fetch_policy(context.servers, name))
        load = load_command(context.services, spec.entry_name) if spec.engine else load
        request = replace(request, spec=survey.members(name).get(host, spec), load=load)
        if others := ", ".join(other for other in spec.pinned_volumes if other != name):
            warnings.append(f"only {name} is restored: what {spec.name} writes to {others} while loading is discarded")
    else:
        writers = (spec for spec in survey.specs if any(m.source == name and not m.read_only for m in spec.volumes))
        request = replace(request, writers=tuple(writers))
        if any(spec.engine and name in spec.pinned_volumes and recipe_of(spec) == 1 for spec in workload.specs.values()):
            warnings.append(f"the database's owner keeps the password in the backup until you run {UPDATE_COMMAND}")
    operations.require_safe_layout(context, name, host, VolumeChange.REPLACE)
    if kind is SnapshotKind.FILES and placement.host != host and placement.host in survey.free:
        check_matching_uids(survey, name, context.fleet[placement.host], context.fleet[host])
    return Restore(placement=placement, host=host, request=request, warnings=tuple(filter(None, warnings)))


def prepare_from_repository(
    context: VolumeContext, name: str, *, at: str = "", host: str = "", destination: str = "", partial: bool = False
) -> Restore:
    """Select a backup, and check it like `prepare_restore`. The arguments are the options of `volume.restore`.

    After an interruption, the same options select the same backup. A newer one would contain the data to be replaced.
    """
    require_single_host(context.survey, name)
    keyring, options, now = load_keyring(context.fleet.cluster), (at, host, destination), time.time()
    pending, resumed = context.kv_store.read(keys.pending_restore_key(name), PendingRestore), None
    if pending and can_resume(pending, options, context.survey, name, now):
        other = "now" if at == "latest" else "latest"
        context.report(f"{name}: resuming an interrupted restore; to select a backup again, use --at {other} or --at ID")
        if is_in_place(pending, context.survey, name):
            placement, request = context.survey.placements[name], StageRequest(copy_id="", kind=SnapshotKind.FILES)
            return Restore(placement=placement, host=pending.host, request=request, pending=pending, is_in_place=True)
        # Without data to replace, a newer backup is better: its host or its repository has been back in the meantime.
        if pending.had_data or at not in NEWEST:
            at, resumed = pending.snapshot.id, Backup(pending.destination, pending.snapshot)
    if not at and live_destinations(context, name):
        problem = f"the database of {name} is running, so its newest backup would include any mistake"
        hint = f"name the last good moment, as in --at '{format_local_time(now - 600)}'; see docs/guides/point-in-time.md"
        raise RefusedError(Refusal.OPTION_REQUIRED, problem, hint)
    listing = list_backups(context, keyring, name, destination)
    if not is_backup_id(at):
        listing = with_archives(context, keyring, name, listing, destination, ship=True)
    backup = resumed if resumed and resumed.is_point else select_backup(name, listing, at, now)
    if not at:
        _require_good_default(context, name, listing, backup, keyring.destinations)
    warnings = [*selection_warnings(listing, backup, at, now), *check_partial(backup, partial=partial)]
    restore = _prepare_backup(context, name, backup, host)
    if backup.is_point and (mismatch := _architecture_warnings(context, backup, restore.host)):
        if at not in NEWEST:
            raise RefusedError(Refusal.ARCHITECTURE_MISMATCH, mismatch[0], f"choose a dump: inv volume.backups {name}")
        backup = select_backup(name, replace(listing, archives={}), at, now)
        restore, warnings = _prepare_backup(context, name, backup, host), [*warnings, f"{mismatch[0]}, so this uses a dump"]
    snapshot = backup.snapshot
    shortages = free_space_errors(context.survey.free_space(name, restore.host), restore.host, snapshot.size)
    warnings += [f"{shortage}; the restore will fail unless the files are sparse" for shortage in shortages]
    source = replace(stored_backup(keyring, name, backup), partial=partial)
    return replace(
        restore,
        request=replace(restore.request, source=source),
        has_newer=any(b.destination == backup.destination and b.snapshot.at > snapshot.at for b in listing.backups),
        warnings=(*warnings, *_architecture_warnings(context, backup, restore.host), *restore.warnings),
        pending=PendingRestore(
            options=options,
            at=now,
            host=restore.host,
            destination=backup.destination,
            snapshot=snapshot,
            had_data=has_current_data(context.survey, name),
        ),
    )


def _prepare_backup(context: VolumeContext, name: str, backup: Backup, host: str) -> Restore:
    # The size of files includes their holes, so it must not prevent a restore. The host aborts before its disk is full.
    kind = backup.snapshot.kind or SnapshotKind.FILES
    return prepare_restore(context, name, kind, host=host, size=0 if kind is SnapshotKind.FILES else backup.snapshot.size)


def _require_good_default(
    context: VolumeContext, name: str, listing: BackupListing, backup: Backup, destinations: Iterable[str]
) -> None:
    """A recovery point has its own damage and drills, but also contains whatever has made the dumps shrink."""
    statuses = {to: fetch_status(context, name, to) for to in destinations}
    repository = repository_of(name, backup.snapshot)
    if backup.is_point:
        listing, own = replace(listing, backups=(*listing.backups, backup)), statuses[backup.destination]
        findings = (own.finding(FindingKind.SHRUNK), *fetch_status(context, repository, backup.destination).findings)
        statuses[backup.destination] = replace(own, findings=tuple(filter(None, findings)))
    require_good_default(name, listing, statuses, fetch_drills(context, repository), time.time())


def _architecture_warnings(context: VolumeContext, backup: Backup, host: str) -> list[str]:
    written_on = tag_value(backup.snapshot.tags, "arch")
    if backup.snapshot.kind is SnapshotKind.DUMP or not written_on:
        return []
    machine = context.fleet[host].run(["uname", "-m"], repeat=True).stdout.decode("utf-8", "replace").strip()
    warning = f"the files were written on {written_on}, but {host} is {machine}; a database's files may not be portable"
    return [] if machine == written_on else [sanitize_line(warning)]


def restore_volume(context: VolumeContext, restore: Restore, content: Iterable[bytes] = ()) -> float:
    """Stage and commit the backup. Return the monotonic time at which the services began to stop.

    Args:
        content: The chunks of a backup file, unless the backup is in a repository.

    Raises:
        InputError: The file is incomplete or corrupt. Nothing was changed.
        HostError: A step failed. The volume has either all of its previous data or all of the backup.
    """
    name, target = restore.placement.name, context.fleet[restore.host]
    with context.locked(name) as holder:
        # The operator confirmed without the lock, and staging can take hours.
        if context.survey.group(name):
            fetch_unchanged_database(context, name)
        elif (context.placements.get(name) or Placement(name, "")).index != restore.placement.index:
            message = f"{name}: another process has changed its placement"
            raise RefusedError(Refusal.CONCURRENT_CHANGE, message, "run the same command again")
        if restore.pending:
            context.kv_store.put(keys.pending_restore_key(name), restore.pending)
        else:
            context.kv_store.delete(keys.pending_restore_key(name))
        if restore.host != restore.placement.host:
            pull_missing_images(context.survey, name, target, context.report)
        with operations.staging_area(target, name):
            _stage(context, restore, holder.id, content)
            for destination in live_destinations(context, name):  # so that another restore can undo this one
                ship_wal(context, name, destination)
            stopped_at = time.monotonic()
            _commit(context, restore, holder)
        _retire_old_copy(context, restore)
    report_restore(context, name)
    return stopped_at


def _stage(context: VolumeContext, restore: Restore, copy_id: str, content: Iterable[bytes]) -> None:
    name, request, file = restore.placement.name, replace(restore.request, copy_id=copy_id), BackupReader(content)
    try:
        result = run_on_host(context.fleet[restore.host], "stage", name, request, StageResult, context.report, file)
    except HostRunError as error:
        if request.source is None and error.failure.reason is FailureReason.DAMAGED:
            hint = "nothing was changed; a dump must be restored from a file, not from stdin"
            raise InputError([f"the backup cannot be unpacked: {error.message}"], hint) from error
        if error.failure.reason is FailureReason.DAMAGED:  # resuming with this backup cannot succeed
            finish_restore(context, name)
            can_omit = request.kind is SnapshotKind.FILES and request.source and not request.source.partial
            error.hint = "--partial restores the intact files" if can_omit else f"inv volume.check {name} --repair"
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
        context.report(f"warning: {sanitize_line(warning)}")


def _commit(context: VolumeContext, restore: Restore, holder: LockHolder) -> None:
    placement, name, target = restore.placement, restore.placement.name, context.fleet[restore.host]
    is_replicated = bool(context.survey.group(name))
    if is_replicated:  # the primary may have moved the backups to another member
        placement = replace(context.placements.get(name) or placement, host=restore.host)
    is_lost = needs_fence(context.survey, placement)
    with context.hold(placement, holder, wait=not is_lost) as held:
        is_fenced = is_lost and context.survey.services(name)
        current = fence_volume(context.servers, context.survey, held, context.report) if is_fenced else held
        if restore.host != placement.host:  # it may still run the services on a copy from before it was fenced
            operations.wait_until_unused(target, name, context.users(name), context.report)
        elif current.hold not in PERSISTENT_HOLDS:  # a rerun would replace what the services write after a failure
            current = context.placements.write(current, current.host, COMMITTING_RESTORE)
        for line in run_volume_script(target, "commit", name, holder.id, operations.old_copy_suffix("replaced")):
            copy = line.removeprefix("saved ")
            context.report(f"the previous data is saved as {copy}; inv volume.remove {copy} deletes it")
        if is_replicated:
            start_generation(context, name, restore.host)
        if restore.pending:  # before the hold is released, so that a rerun never discards what the services write
            committed = replace(restore.pending, committed=True, at=time.time())
            context.kv_store.put(keys.pending_restore_key(name), committed)
        context.placements.write(current, restore.host, None)


def _retire_old_copy(context: VolumeContext, restore: Restore) -> None:
    name, old_host = restore.placement.name, restore.placement.host
    if old_host == restore.host or old_host not in context.survey.free:
        return
    if needs_fence(context.survey, restore.placement):
        stop_stale_copy(context.fleet[old_host], context.survey, name, operations.old_copy_suffix("moved"), context.report)
    else:
        operations.rename_old_copies(context, name, [context.fleet[old_host]])


def allow_empty_start(context: VolumeContext, name: str) -> None:
    """Let the services of a volume whose data is lost start without it. The operator must have accepted that."""
    context.placements.delete_data_markers(name)
    if placement := context.placements.get(name):
        if context.survey.group(name) and (layout := fetch_unchanged_database(context, name).layout):
            write_seed(context.fleet[placement.host], name, layout.generation, may_create=True)
        context.placements.write(placement, placement.host, None)


def finish_restore(context: VolumeContext, name: str) -> None:
    """Record that the command has ended, so that the next one starts a new restore."""
    context.kv_store.delete(keys.pending_restore_key(name))
