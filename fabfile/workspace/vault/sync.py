"""Synchronize the vault with an encrypted file in the project repository.

The shared file is next to hosts.yml, and each operator syncs their own state directory with it. It has the format of
`secrets.export`, so `secrets.import` and any age tool can open it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ...artifacts.model import parse_version
from ...common.atomic_write import write_atomically
from ...common.errors import RefusedError
from ...common.paths import display_path
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ...config.model.secrets import Secrets
from ..state import SECRETS_FILE, StateDirectory
from . import serialization, store
from .export import back_up_files, encrypt_export, read_export, validate_state_files
from .merge import Side, VaultCopy, merge_secrets, secret_digests, secrets_version_id

_SHARED_FILES = (SECRETS_FILE, "cluster.json", "versions.json", "lineage.json")


@dataclass(frozen=True, slots=True)
class SyncResult:
    """The outcome of a sync.

    Attributes:
        pulled: The names of the items that were updated from the shared file.
        pushed: The names of the items that were written to the shared file.
        backup_directory: The directory that contains the overwritten local secrets, if a backup was needed.
    """

    pulled: tuple[str, ...] = ()
    pushed: tuple[str, ...] = ()
    backup_directory: Path | None = None


def shared_file_path(cluster: Cluster) -> Path:
    """Return the path of the shared file, whether or not it exists."""
    return cluster.source.parent / f"{cluster.name}.secrets.age"


def needs_sync(cluster: Cluster) -> bool:
    """Return whether a shared file exists and the local secrets have changed since the last sync."""
    secrets = store.Vault(cluster.state).load() if shared_file_path(cluster).exists() else None
    return secrets is not None and StateDirectory(cluster.state).synced_digests() != secret_digests(secrets)


def sync_secrets(cluster: Cluster, passphrase: str, prefer: Side | None = None) -> SyncResult:
    """Merge the local secrets with the shared file and update both. Safe to re-run if interrupted.

    Raises:
        RefusedError: Both sides changed the same item and `prefer` is not set. Nothing is written.
    """
    file, state, vault = shared_file_path(cluster), StateDirectory(cluster.state), store.Vault(cluster.state)
    theirs = _read_shared_file(file, state, passphrase)
    before = vault.load()
    if theirs is None and before is None:
        raise RefusedError(
            Refusal.SECRETS_MISSING, f"{cluster.name} has no secrets to share", "run inv deploy to create them"
        )
    backup = _pull_changes(theirs, state, vault, prefer) if theirs else None
    current = vault.load()
    assert current is not None  # noqa: S101  at least one side had secrets
    if theirs is None or _comparison_key(theirs.copy.secrets, theirs.versions) != _comparison_key(current, state.versions()):
        with state.locked():
            files = {name: (state.path / name).read_bytes() for name in _SHARED_FILES if (state.path / name).exists()}
        write_atomically(file, encrypt_export(state.path.name, files, passphrase), mode=0o644)
    state.save_synced_digests(secret_digests(current))
    shared = theirs.copy.secrets if theirs else None
    return SyncResult(_changed_names(before, current), _changed_names(shared, current), backup)


@dataclass(frozen=True, slots=True)
class _SharedFile:
    """The decrypted content of the shared file."""

    id: str
    copy: VaultCopy
    versions: Mapping[str, str]


def _read_shared_file(file: Path, state: StateDirectory, passphrase: str) -> _SharedFile | None:
    """Read the shared file, or return None if it is missing. Raises RefusedError if it has a different cluster ID."""
    if not file.exists():
        return None
    files = read_export(file, state.path.name, passphrase)
    validate_state_files(files, state)
    parsed = {name: state.parse(name, content) for name, content in files.items() if name != SECRETS_FILE}
    cluster_id = str(parsed.get("cluster.json", {}).get("id", ""))
    if state.cluster_id not in (None, cluster_id):
        message = (
            f"{display_path(file)} belongs to another cluster of the same name (id {cluster_id}, not {state.cluster_id})"
        )
        raise RefusedError(
            Refusal.OTHER_CLUSTER, message, "if the cluster was recreated, delete that file and run the command again"
        )
    lineage = parsed.get("lineage.json", {}).get("ids", ())
    return _SharedFile(
        cluster_id,
        VaultCopy(store.parse_vault_file(files[SECRETS_FILE], file), lineage),
        parsed.get("versions.json", {}),
    )


def _pull_changes(theirs: _SharedFile, state: StateDirectory, vault: store.Vault, prefer: Side | None) -> Path | None:
    """Merge the shared file into the state directory. Return the backup directory if local secrets were overwritten."""
    backups: list[Path] = []

    def change(current: Secrets) -> Secrets:
        merged = merge_secrets(VaultCopy(current, state.lineage()), theirs.copy, state.synced_digests(), prefer)
        if merged.conflicts:
            message = f"conflicting changes here and in the shared file: {', '.join(merged.conflicts)}; nothing was changed"
            raise RefusedError(
                Refusal.SECRETS_CONFLICT, message, "choose which side wins: inv secrets.sync --prefer mine, or --prefer file"
            )
        # Local snapshots still need the old key.
        replaces_snapshot_key = current.snapshots not in (None, merged.secrets.snapshots)
        if replaces_snapshot_key or (prefer == "file" and merged.secrets != current):
            backups.append(back_up_files(state.path, {SECRETS_FILE: serialization.serialize_secrets(current)}))
        return merged.secrets

    if theirs.id:
        state.ensure_cluster_id(theirs.id)
    if vault.load() is None:
        vault.save(theirs.copy.secrets)
    else:
        vault.update(change)
    with state.locked():
        state.extend_lineage([*theirs.copy.lineage, secrets_version_id(theirs.copy.secrets)])
    local_versions = state.versions()
    newer = {
        n: v
        for n, v in theirs.versions.items()
        if n not in local_versions or parse_version(v) > parse_version(local_versions[n])
    }
    state.save_versions(newer)
    return backups[0] if backups else None


def _comparison_key(secrets: Secrets, versions: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    return secrets_version_id(secrets), dict(versions)


def _changed_names(before: Secrets | None, current: Secrets) -> tuple[str, ...]:
    """Return the sorted names of the items that differ."""
    old_digests, new_digests = secret_digests(before) if before else {}, secret_digests(current)
    return tuple(sorted(name for name in {*old_digests, *new_digests} if old_digests.get(name) != new_digests.get(name)))
