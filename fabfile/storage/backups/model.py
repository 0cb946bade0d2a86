"""The sources of a restore: a volume's stored backups, and a database's recovery points. Times are Unix seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from nexus_agents.protocol.archive import ArchiveContents
from nexus_agents.protocol.backups import BackupPolicy, DrillRecord, RepositoryStatus, SnapshotInfo, SnapshotKind, tag_value
from nexus_agents.protocol.timing import format_duration

from ...common.formatting import format_bytes, format_exact_time, format_second, sanitize_line

Archives = Mapping[str, ArchiveContents]  # by destination; if several are equally suitable, the last is preferred


@dataclass(frozen=True, slots=True)
class Backup:
    """A dump or a copy of the files, in one destination."""

    destination: str
    snapshot: SnapshotInfo

    @property
    def at(self) -> float:
        return self.snapshot.at

    @property
    def short_id(self) -> str:
        return self.snapshot.id[:8]

    def describe(self, now: float) -> str:
        """Return a text such as `backup 1a2b3c4d in offsite, from 2027-01-31 09:30:00+01:00 (4 min ago, 1.2 GB)`."""
        age, size = format_duration(max(0.0, now - self.at)), format_bytes(self.snapshot.size)
        return f"backup {self.short_id} in {self.destination}, from {format_second(self.at)} ({age} ago, {size})"

    def row(self) -> list[str]:
        """Return the cells for `volume.backups`."""
        snapshot = self.snapshot
        size = "incomplete" if snapshot.is_incomplete else format_bytes(snapshot.size)
        return [
            self.short_id,
            format_second(self.at),
            self.destination,
            str(snapshot.kind),
            size,
            sanitize_line(snapshot.host),
        ]

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        return {
            "id": self.snapshot.id,
            "at": self.at,
            "destination": self.destination,
            "kind": self.snapshot.kind,
            "size": self.snapshot.size,
            "host": self.snapshot.host,
            "incomplete": self.snapshot.is_incomplete,
        }


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """The state of a database with every commit before the time `at`.

    The state is recovered from the base backup `base` and the write-ahead log that follows it.
    """

    destination: str
    base: SnapshotInfo
    at: float

    @property
    def snapshot(self) -> SnapshotInfo:
        """The recovery point as represented in messages to the agents and in Consul. See `source_from_message`."""
        return replace(self.base, at=self.at)

    @property
    def machine(self) -> str:
        """The architecture that wrote the base backup, as `uname -m` prints it. Recovery needs the same architecture."""
        return tag_value(self.base.tags, "arch")

    def describe(self, now: float) -> str:
        """Return a text such as `the state of 2027-01-31 09:30:00+01:00 (4 min ago), from the continuous backup in s3`."""
        age = format_duration(max(0.0, now - self.at))
        return f"the state of {format_exact_time(self.at)} ({age} ago), from the continuous backup in {self.destination}"

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`, with the keys of `Backup.json`."""
        return Backup(self.destination, self.snapshot).json()


Source = Backup | RecoveryPoint


def source_from_message(destination: str, snapshot: SnapshotInfo) -> Source:
    """Return the backup or recovery point that a `snapshot` in a message represents.

    Messages represent a recovery point as its base backup, with `at` set to the time of the recovery point.
    """
    if snapshot.kind is SnapshotKind.BASE:
        return RecoveryPoint(destination, snapshot, snapshot.at)
    return Backup(destination, snapshot)


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A repository that could not be listed. A repository that is known not to exist counts as empty instead."""

    destination: str
    error: str
    is_archive: bool = False

    @property
    def label(self) -> str:
        return f"the continuous backup in {self.destination}" if self.is_archive else self.destination

    @property
    def text(self) -> str:
        return f"cannot read {self.label}: {self.error}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupListing:
    """The backups of one volume, and the state that is needed to select a source among them.

    Attributes:
        now: The cluster's time before the listing. The operator's clock may be wrong.
        backups: The stored backups, oldest first.
        archives: The database's continuous archives, if the caller requested them.
        policy: The deployed backup policy. None if the volume has no schedule, or Consul has no quorum.
        is_continuous: Whether the volume is expected to be restorable to any second.
        is_live: Whether the volume's database is running, and this cluster writes to its archives.
        following: The destinations whose archive receives the running database's writes without a failure.
        statuses: What the primary has observed, by repository name and destination.
        drills: The records of the restore drills, by repository name.
    """

    now: float = 0
    backups: tuple[Backup, ...] = ()
    archives: Archives = field(default_factory=dict)
    unreadable: tuple[Unreadable, ...] = ()
    policy: BackupPolicy | None = None
    is_continuous: bool = False
    is_live: bool = False
    following: frozenset[str] = frozenset()
    statuses: Mapping[tuple[str, str], RepositoryStatus] = field(default_factory=dict)
    drills: Mapping[str, DrillRecord] = field(default_factory=dict)

    def status(self, repository: str, destination: str) -> RepositoryStatus:
        """Return the status that the primary has recorded for a repository, or an empty status."""
        return self.statuses.get((repository, destination), RepositoryStatus())
