"""Define the requests and events of `nexus-agents.pyz backups VERB VOLUME`.

The request is one line of JSON on stdin, which data may follow. Stdout carries only data. Stderr has one `RunEvent` per
line, at least every HEARTBEAT_INTERVAL, and can have other lines. The last event has a `result` or an `error`. A run ends
when its stderr is closed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from .backups import BackupPolicy, Credentials, Failure, SnapshotInfo
from .codec import OPTIONAL

HEARTBEAT_INTERVAL = 2.0  # seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class RunEvent:
    """The progress or the outcome of a run."""

    step: str  # for display
    done: int = field(default=0, metadata=OPTIONAL)  # bytes
    total: int = field(default=0, metadata=OPTIONAL)  # 0 if unknown
    result: Any = field(default=None, metadata=OPTIONAL)  # the verb's result message, for `from_data`
    error: Failure | None = field(default=None, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupRequest:
    """`run`: back up to the policy's destinations. The result is a `BackupReport` of only those; each can have failed."""

    policy: BackupPolicy
    credentials: tuple[Credentials, ...] = ()  # if empty, the host requests them from the key service


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportRequest:
    """`export`: write the dump, or a tar archive of the files, to stdout with gzip. The fields are as in `BackupPolicy`."""

    service: str = ""
    dump: tuple[str, ...] = ()
    live: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsulSnapshotRequest:
    """`consul-snapshot`: write a Consul snapshot from a repository to stdout. The result is an empty `ExportResult`."""

    credentials: Credentials
    id: str  # of the restic snapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyRequest:
    """`copy`: add the missing backups to a repository with the same login. The result is the target's `SnapshotList`."""

    source: Credentials
    target: Credentials


def backup_identity(snapshot: SnapshotInfo) -> tuple[object, ...]:
    """Return what a backup has in common with its copy, which has another ID."""
    return snapshot.at, snapshot.host, snapshot.kind, snapshot.size


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportResult:
    """The result of `export`."""

    changed: bool = False  # a file changed while a live copy read it
    stopped_for: float = 0  # seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotList:
    """The result of `snapshots`, whose request is `Credentials`: the backups in that repository, oldest first."""

    snapshots: tuple[SnapshotInfo, ...]
