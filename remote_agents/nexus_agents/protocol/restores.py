"""Define the requests with which the operator stages a restore or runs a restore drill on a worker.

They contain credentials, so they travel only on the standard input of `nexus-agents.pyz backups`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .assignments import ReleaseRecord, ReleaseState
from .backups import Credentials, SnapshotInfo, SnapshotKind
from .codec import OPTIONAL
from .spec import ServiceSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredBackup:
    """A snapshot, and the repository that contains it."""

    credentials: Credentials
    snapshot: SnapshotInfo
    partial: bool = False  # omit damaged files instead of failing


@dataclass(frozen=True, slots=True, kw_only=True)
class StageRequest:
    """Prepare the incoming copy `copy_id` of a volume, for the `commit` of volume.sh."""

    copy_id: str
    kind: SnapshotKind
    source: StoredBackup | None = None  # None: a gzipped tar archive or dump follows the request
    writers: tuple[ServiceSpec, ...] = field(default=(), metadata=OPTIONAL)  # the services that must own restored files
    # Only for a dump or a recovery point.
    spec: ServiceSpec | None = None
    load: tuple[str, ...] = ()  # the service's `restore` command


@dataclass(frozen=True, slots=True, kw_only=True)
class StageResult:
    """A complete incoming copy."""

    warnings: tuple[str, ...] = ()  # for display


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillRequest:
    """Restore a backup into an isolated copy of a service, and check that.

    The verb `drill` responds with a `DrillResult`. The verb `replay` writes a dump of the copy instead, like `export`.
    """

    source: StoredBackup
    spec: ServiceSpec
    load: tuple[str, ...] = ()  # the service's `restore` command
    own_host: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingRestore:
    """An unfinished `volume.restore`, under `keys.PENDING_RESTORES`. Only operators use it, and it has no secrets."""

    options: tuple[str, ...]  # --at, --host and --from, as they were typed
    at: float  # Unix seconds; when it was last written
    host: str  # the target
    destination: str
    snapshot: SnapshotInfo
    had_data: bool  # the volume's data was available when the restore began
    committed: bool = False  # the target's directory has been replaced


@dataclass(frozen=True, slots=True, kw_only=True)
class UndoneRelease:
    """A marker that a restore may have undone a service's release command.

    Only the operator's commands use it, under `keys.UNDONE_RELEASES`.
    """

    started_at: float = 0  # the `at` of the undone run's `ReleaseRecord`, or 0 if there was no record

    def is_repaired_by(self, record: ReleaseRecord | None) -> bool:
        """Return whether a later run has succeeded."""
        return record is not None and record.state is ReleaseState.DONE and record.at > self.started_at
