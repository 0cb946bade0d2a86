"""Define the requests with which the operator stages a restore or runs a restore drill on a worker.

They contain credentials, so they travel only on the standard input of `nexus-agents.pyz backups`.
"""

from __future__ import annotations

from dataclasses import dataclass

from .backups import Credentials, SnapshotInfo, SnapshotKind
from .spec import ServiceSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredBackup:
    """A snapshot, and the repository that contains it."""

    credentials: Credentials
    snapshot: SnapshotInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class StageRequest:
    """Prepare the incoming copy `copy_id` of a volume, for the `commit` of volume.sh."""

    copy_id: str
    kind: SnapshotKind
    source: StoredBackup | None = None  # None: a gzipped tar archive or dump follows the request
    # Only for a dump.
    spec: ServiceSpec | None = None
    load: tuple[str, ...] = ()  # the service's `restore` command


@dataclass(frozen=True, slots=True, kw_only=True)
class StageResult:
    """A complete incoming copy."""

    warnings: tuple[str, ...] = ()  # for display


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillRequest:
    """Restore a backup into an isolated copy of a service, and check that. The response is a `DrillResult`."""

    source: StoredBackup
    spec: ServiceSpec
    load: tuple[str, ...] = ()  # the service's `restore` command
    own_host: bool = False
