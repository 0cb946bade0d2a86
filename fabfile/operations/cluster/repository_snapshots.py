"""List and download the Consul snapshots in the backup repositories. A manager runs restic."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from nexus_agents.protocol import calls
from nexus_agents.protocol.backup_runs import ConsulSnapshotRequest
from nexus_agents.protocol.backups import CONSUL, repository_name

from ...common.errors import NexusError, RefusedError
from ...common.formatting import format_file_timestamp, quote_value
from ...common.refusals import Refusal
from ...session.consul_client.snapshots import LATEST_SNAPSHOT, REPOSITORY_SUFFIX
from ...session.ssh.remote import Remote
from ...storage.backups.host_runs import export_volume
from ...storage.backups.model import Backup, Unreadable
from ...storage.backups.repositories import RepositoryContents, load_keyring, read_repositories
from ...storage.backups.selection import unreadable_risk
from ...storage.volumes.risks import DataRisk


def list_repository_snapshots(manager: Remote, log: Callable[[str], None]) -> dict[str, Backup]:
    """Return the snapshots by name, oldest first. An unreadable repository is logged as a warning."""
    return _by_name(_read(manager, log))


def _read(manager: Remote, log: Callable[[str], None]) -> RepositoryContents:
    contents = read_repositories(manager, load_keyring(manager.cluster), [CONSUL])[CONSUL]
    for name, error in contents.errors.items():
        log(f"warning: cannot read {name}: {error.first_line}")
    return contents


def _by_name(contents: RepositoryContents) -> dict[str, Backup]:
    complete = (b for b in contents.backups if not b.snapshot.is_incomplete)
    return {f"{format_file_timestamp(b.snapshot.at)}-{b.destination}{REPOSITORY_SUFFIX}": b for b in complete}


def download_repository_snapshot(
    managers: Sequence[Remote],
    name: str,
    log: Callable[[str], None],
    review: Callable[[Sequence[DataRisk]], None] = lambda _: None,
) -> bytes:
    """Return the unencrypted snapshot with this name, or the newest for LATEST_SNAPSHOT.

    Args:
        review: For LATEST_SNAPSHOT, called before the download with one risk for each unreadable repository, which may
            contain a newer snapshot.

    Raises:
        NexusError: No manager is reachable, no readable repository has the snapshot, or the download failed.
    """
    if not managers:
        raise NexusError("no manager is reachable to read the repositories", "see docs/runbook/whole-cluster-lost.md")
    manager = managers[0]
    contents = _read(manager, log)
    listed = _by_name(contents)
    if name == LATEST_SNAPSHOT and listed:
        name = list(listed)[-1]
        log(f"the latest snapshot in the repositories is {name}")
        unreadable = (Unreadable(destination, error.first_line) for destination, error in contents.errors.items())
        review([unreadable_risk("cluster-state", each, listed[name]) for each in unreadable])
    if name not in listed:
        raise RefusedError(
            Refusal.SNAPSHOT_MISSING, f"{quote_value(name)}: not found in any repository", "inv snapshot.list"
        )
    credentials = load_keyring(manager.cluster).credentials(listed[name].destination, CONSUL, admin=True)
    request, chunks = ConsulSnapshotRequest(credentials=credentials, id=listed[name].snapshot.id), list[bytes]()
    export_volume(manager, calls.DOWNLOAD_SNAPSHOT, repository_name(CONSUL), request, chunks.append)
    return b"".join(chunks)
