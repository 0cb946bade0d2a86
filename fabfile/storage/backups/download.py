"""Read a backup without restoring it: download it to a file, or provide what plain restic needs to open it."""

from __future__ import annotations

from collections.abc import Callable

from nexus_agents.protocol import calls
from nexus_agents.protocol.backups import (
    FailureReason,
    SnapshotKind,
    repository_name,
    repository_password,
)
from nexus_agents.protocol.restores import StoredBackup

from ...common.errors import RefusedError
from ...config.model.cluster import Cluster
from ...health.queries import fetch_services_health
from ...session.workspace.vault.backups import backup_master_key
from ..volumes.context import VolumeContext
from ..volumes.transfer import TransferProgress
from .backup_file import BackupWriter, open_backup_for_writing
from .host_runs import HostRunError, export_volume
from .isolated_copy import plan_copy
from .model import RecoveryPoint, Source
from .repositories import (
    choose_reader,
    list_backups,
    load_keyring,
    load_secrets,
    select_destinations,
    stored_backup,
)
from .selection import Selection, select_source
from .target import BackupId, Newest, Target


def plan_download(context: VolumeContext, name: str, target: Target, destination: str) -> Selection:
    """Select the source to download, and report the selection.

    Without `--at`, the source is always a stored backup. Unlike a recovery point, it can be downloaded without a worker.

    Raises:
        RefusedError: There is no such backup.
        InputError: The destination is unknown.
    """
    archives = target != Newest() and not isinstance(target, BackupId)
    listing = list_backups(context, load_keyring(context.session.cluster), name, destination, archives=archives, upload=True)
    selection = select_source(name, listing, target)
    # A download replaces nothing, so it continues where a restore would refuse.
    for warning in (*selection.warnings, *selection.doubts):
        context.session.report(f"warning: {warning}")
    if selection.doubts:
        context.session.report(f"hint: --at ID selects another; inv volume.backups {name} lists all")
    context.session.report(f"{name}: {selection.source.describe(listing.now)}")
    if selection.source.snapshot.is_incomplete:
        context.session.report("warning: this backup is incomplete: since a repair, some files are missing or lack parts")
    return selection


def download_backup(context: VolumeContext, name: str, source: Source, file: str) -> None:
    """Write a source in the format of `volume.backup NAME FILE`.

    Raises:
        RefusedError: The file exists, or no worker can recover a database.
        HostError: The source cannot be read. No file was created.
    """
    keyring = load_keyring(context.session.cluster)
    try:
        with open_backup_for_writing(file) as write:
            if isinstance(source, RecoveryPoint):
                _write_point(context, name, stored_backup(keyring, name, source), write)
            else:
                stored = stored_backup(keyring, name, source, admin=True)
                BackupWriter(write, TransferProgress(source.snapshot.size, context.session.report)).write(
                    source.snapshot.kind or SnapshotKind.FILES,
                    lambda on_chunk: export_volume(choose_reader(context), calls.DOWNLOAD_BACKUP, name, stored, on_chunk),
                )
    except HostRunError as error:
        if error.failure.reason is FailureReason.DAMAGED:
            error.hint = "try another with --at or --from, or see docs/runbook/backup-findings.md"
        raise


def _write_point(context: VolumeContext, name: str, source: StoredBackup, write: Callable[[bytes], object]) -> None:
    """Recover a database to a recovery point on a worker, and write a dump of the result.

    This needs a worker, because only a running PostgreSQL server can turn a recovery point into a dump.
    """
    try:
        host, request = plan_copy(context, fetch_services_health(context.session).workload, name, source)
    except RefusedError as error:
        error.hint = f"a time needs a worker that can run the database; a dump's ID does not: inv volume.backups {name}"
        raise
    context.session.report(f"{host}: recovering an isolated copy, and dumping it")
    BackupWriter(write, TransferProgress(0, context.session.report)).write(
        SnapshotKind.DUMP,
        lambda on_chunk: export_volume(context.session[host], calls.DUMP_RECOVERY_POINT, name, request, on_chunk),
    )


def restic_environment(cluster: Cluster, name: str, destination: str) -> dict[str, str]:
    """Return restic's variables for a volume: its password and, for a `destination`, the location and any S3 key.

    If the destination is a repository host, the location is a local path on that host.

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
