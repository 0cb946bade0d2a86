"""Decide whether a standby's copy or a backup has the newest data of a lost host's volumes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from nexus_agents.protocol.backup_health import BackupHealth
from nexus_agents.protocol.standby import StandbyRecord

from ..config.model.cluster import Cluster


def find_newer_backups(
    cluster: Cluster, backups: BackupHealth | None, lost_host: str, copied_at: Mapping[str, float]
) -> dict[str, float]:
    """Return the time of each volume's newest backup, for the volumes whose backup is newer than their copy.

    Args:
        lost_host: A host whose repositories cannot be read.
        copied_at: The Unix time of the standby's copy of each volume, or 0 if it has none.
    """
    lost = {name for name, destination in cluster.backups.items() if destination.host == lost_host}
    newer: dict[str, float] = {}
    for repository in backups.repositories if backups else ():
        name, newest = repository.volume, repository.newest
        if name in copied_at and newest and repository.destination not in lost and newest.at > copied_at[name]:
            newer[name] = max(newest.at, newer.get(name, 0))
    return newer


def recovery_commands(record: StandbyRecord, names: Iterable[str], newer_backups: Collection[str]) -> str:
    """Return the commands that start these volumes on the standby host with their newest data.

    The restores come first, so that no service starts on a stale copy. One move then promotes all remaining volumes.
    """
    names = list(names)
    restores = [f"inv volume.restore {name} --host {record.standby}" for name in names if name in newer_backups]
    moves = [f"inv volume.move {name} {record.standby}" for name in names if name not in newer_backups]
    return " && ".join((*restores, *moves[:1]))
