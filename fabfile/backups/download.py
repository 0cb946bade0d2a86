"""Read a backup without restoring it: download it to a file, or provide what plain restic needs to open it."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from nexus_agents.protocol.backups import (
    DrillRecord,
    FailureReason,
    RepositoryStatus,
    SnapshotKind,
    repository_name,
    repository_password,
)
from nexus_agents.protocol.restores import StoredBackup

from ..common.errors import HostError, RefusedError
from ..config.model.cluster import Cluster
from ..health.queries import fetch_services_health
from ..volumes.operations import VolumeContext
from ..volumes.transfer import TransferProgress
from ..workspace.vault.backups import backup_master_key
from .backup_file import BackupWriter, open_backup_for_writing
from .host_runs import HostRunError, export_volume
from .integrity import fetch_drills, fetch_status
from .isolated_copy import plan_copy
from .repositories import (
    choose_reader,
    list_backups,
    load_keyring,
    load_secrets,
    select_destinations,
    stored_backup,
    with_archives,
)
from .restore_plan import NEWEST, Backup, BackupListing, describe_doubts, is_backup_id, select_backup, selection_warnings


def download_backup(context: VolumeContext, name: str, file: str, *, at: str, destination: str) -> Backup:
    """Write a backup in the format of `volume.backup NAME FILE`, and return which one it was.

    Raises:
        RefusedError: There is no such backup, or the file exists.
        HostError: The backup cannot be read. No file was created.
    """
    keyring, now = load_keyring(context.fleet.cluster), time.time()
    listing = list_backups(context, keyring, name, destination)
    if at and not is_backup_id(at):
        listing = with_archives(context, keyring, name, listing, destination, ship=True)
    backup = select_backup(name, listing, at, now)
    for warning in selection_warnings(listing, backup, at, now):
        context.report(f"warning: {warning}")
    if at in NEWEST and not backup.is_point:
        _warn_about_newest(context, name, listing, now)
    context.report(f"{name}: {backup.describe(now)}")
    if backup.snapshot.is_incomplete:
        context.report("warning: this backup is incomplete: since a repair, some files are missing or lack parts")
    try:
        with open_backup_for_writing(file) as write:
            if backup.is_point:
                _write_point(context, name, stored_backup(keyring, name, backup), write)
            else:
                source = stored_backup(keyring, name, backup, admin=True)
                BackupWriter(write, TransferProgress(backup.snapshot.size, context.report)).write(
                    backup.snapshot.kind or SnapshotKind.FILES,
                    lambda on_chunk: export_volume(choose_reader(context), name, source, on_chunk, verb="download"),
                )
    except HostRunError as error:
        if error.failure.reason is FailureReason.DAMAGED:
            error.hint = "try another with --at or --from, or see docs/runbook/backup-findings.md"
        raise
    return backup


def _write_point(context: VolumeContext, name: str, source: StoredBackup, write: Callable[[bytes], object]) -> None:
    """Only PostgreSQL can turn a recovery point into a dump, so this needs a worker."""
    try:
        host, request = plan_copy(context, fetch_services_health(context.servers).workload, name, source)
    except RefusedError as error:
        error.hint = f"a time needs a worker that can run the database; a dump's ID does not: inv volume.backups {name}"
        raise
    context.report(f"{host}: recovering an isolated copy, and dumping it")
    BackupWriter(write, TransferProgress(0, context.report)).write(
        SnapshotKind.DUMP, lambda on_chunk: export_volume(context.fleet[host], name, request, on_chunk, verb="replay")
    )


def _warn_about_newest(context: VolumeContext, name: str, listing: BackupListing, now: float) -> None:
    """Report what would make a restore refuse. A download replaces nothing, so it continues."""
    statuses, drills = {backup.destination: RepositoryStatus() for backup in listing.backups}, DrillRecord()
    with suppress(HostError):  # without a quorum, the listing still shows shrunk and incomplete backups
        statuses = {destination: fetch_status(context, name, destination) for destination in statuses}
        drills = fetch_drills(context, name)
    if doubts := describe_doubts(name, listing, statuses, drills, now):
        for line in doubts:
            context.report(f"warning: {line}")
        context.report(f"hint: --at ID selects another; inv volume.backups {name} lists all")


def restic_environment(cluster: Cluster, name: str, destination: str) -> dict[str, str]:
    """Return restic's variables for a volume: its password and, for a `destination`, the location and any S3 key.

    The location in a repository host is a path on that host.

    Raises:
        RefusedError: The secrets are missing.
        InputError: The destination is unknown.
    """
    variables = {"RESTIC_PASSWORD": repository_password(backup_master_key(load_secrets(cluster)), name)}
    if not destination:
        return variables
    select_destinations(list(cluster.backups), destination, "--from")
    if (entry := cluster.backups[destination]).host:
        return {"RESTIC_REPOSITORY": f"{entry.path}/{repository_name(name)}", **variables}
    return load_keyring(cluster).credentials(destination, name).environment()
