"""Copy the backups of a volume that is being renamed.

A repository's location and key are derived from the volume's name, so that a recovery needs nothing but the secrets.
That is why the backups are copied instead of being linked to the new name in Consul.
"""

from __future__ import annotations

from dataclasses import dataclass

from nexus_agents.protocol import calls
from nexus_agents.protocol.backup_runs import CopyRequest, backup_identity
from nexus_agents.protocol.backups import archive_name, repository_name

from ...common.errors import HostError, RefusedError
from ...common.refusals import Refusal
from ...session.consul_client.ownership import read_ownership
from ..volumes.context import VolumeContext
from ..volumes.rename_plan import Rename, RenameStage
from .host_runs import run_on_host
from .model import BackupListing
from .repositories import choose_reader, list_backups, load_keyring


@dataclass(frozen=True, slots=True)
class BackupCopies:
    """The destinations that have backups to copy, and those that have a database's archive to copy."""

    destinations: tuple[str, ...] = ()
    archives: tuple[str, ...] = ()


def prepare_copies(context: VolumeContext, rename: Rename) -> BackupCopies:
    """Find the backups that remain to be copied. Changes nothing. Raises RefusedError if they cannot be copied."""
    if rename.stage is not RenameStage.NOT_STARTED or not context.session.cluster.backups:
        return BackupCopies()
    keyring, old, new = load_keyring(context.session.cluster), rename.source.name, rename.new
    own, existing = (list_backups(context, keyring, name, archives=True) for name in (old, new))
    if own.backups and not (ownership := read_ownership(context.session.store)).is_owner:
        problem = f"cannot copy the backups of {old}, because the repositories are read-only: {ownership.describe()}"
        raise RefusedError(Refusal.NOT_OWNER, problem, "if these hosts are to replace production: inv takeover")
    return BackupCopies(plan_backup_copies(new, own, existing), tuple(own.archives))


def plan_backup_copies(new: str, own: BackupListing, existing: BackupListing) -> tuple[str, ...]:
    """Return the destinations that have backups to copy to the name `new`.

    `own` lists the backups under the old name, and `existing` lists the backups that are already under the new name.

    The new name may already have an earlier part of the same history, after an interrupted copy or a reversed rename.

    Raises:
        RefusedError: A destination is unreadable, or has another volume's backups under the new name.
    """
    if lines := list({each.label: each.text for each in (*existing.unreadable, *own.unreadable)}.values()):
        raise RefusedError(Refusal.VOLUME_TRANSFER_BLOCKED, "\n".join(lines), "see docs/runbook/backup-errors.md")
    history = {backup_identity(backup.snapshot) for backup in own.backups}
    for destination, newest in {backup.destination: backup.snapshot for backup in existing.backups}.items():
        if backup_identity(newest) not in history:
            hint = f"choose another name, or move the directory {repository_name(new)} out of {destination}"
            raise RefusedError(Refusal.VOLUME_NAME_TAKEN, f"{destination} has backups of an earlier volume {new}", hint)
    # Dumps are copied first, so an archive without them is not from this volume.
    for destination in existing.archives.keys() - {backup.destination for backup in existing.backups}:
        hint = f"choose another name, or move the directory {repository_name(archive_name(new))} out of {destination}"
        raise RefusedError(Refusal.VOLUME_NAME_TAKEN, f"{destination} has backups of an earlier database {new}", hint)
    return tuple(sorted({backup.destination for backup in own.backups}))


def copy_backups(context: VolumeContext, rename: Rename, copies: BackupCopies) -> None:
    """Copy the backups to the repositories of the new name. Safe to repeat. Raises HostError."""
    names: tuple[str, ...] = rename.source.name, rename.new
    pairs = [(to, names) for to in copies.destinations] + [(to, tuple(map(archive_name, names))) for to in copies.archives]
    for destination, pair in pairs:
        keyring = load_keyring(context.session.cluster)
        source, target = (keyring.credentials(destination, name, admin=True) for name in pair)
        request = CopyRequest(source=source, target=target)
        try:
            run_on_host(choose_reader(context), calls.COPY_BACKUPS, rename.new, request, context.session.report)
        except HostError as error:
            error.hint = f"{rename.source.name} is unchanged; {error.hint}"
            raise
