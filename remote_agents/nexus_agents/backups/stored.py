"""Download and copy backups without their service or their volume's host. The operator runs these verbs on a manager."""

from __future__ import annotations

import stat
import subprocess
import sys
import tarfile
from dataclasses import dataclass, replace
from typing import IO, cast

from ..protocol.backup_runs import CopyRequest, ExportResult, SnapshotList, backup_identity
from ..protocol.backups import DUMP_FILE, FailureReason, SnapshotInfo, SnapshotKind
from ..protocol.codec import decode
from ..protocol.restores import StoredBackup
from .errors import BackupError
from .progress import Progress
from .restic import Restic

_COPY_BATCH = 100  # snapshots per restic command
_GO_MODE_BITS = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}  # restic stores Go's fs.FileMode


@dataclass(frozen=True, slots=True, kw_only=True)
class _Node:
    name: str
    type: str
    mode: int = 0
    uid: int = 0
    gid: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Tree:
    nodes: tuple[_Node, ...]


def download(_volume: str, request: bytes, _progress: Progress) -> ExportResult:
    """Write a `StoredBackup` to stdout in the format of `export`. After a BackupError, the output must be discarded."""
    source = decode(StoredBackup, request)
    restic = Restic(source.credentials)
    with subprocess.Popen(["gzip", "-1"], bufsize=0, stdin=subprocess.PIPE, stdout=sys.stdout.buffer) as gzip:
        output = cast("IO[bytes]", gzip.stdin)
        if source.snapshot.kind is SnapshotKind.DUMP:
            restic.dump(source.snapshot.id, f"/{DUMP_FILE}", output)
        else:
            _write_archive(restic, source.snapshot, output)
    if gzip.returncode:
        raise BackupError(FailureReason.INTERRUPTED, f"gzip exited with code {gzip.returncode}")
    return ExportResult()


def _write_archive(restic: Restic, snapshot: SnapshotInfo, output: IO[bytes]) -> None:
    nodes = decode(_Tree, restic.run("cat", "--no-lock", "--", "tree", snapshot.id)).nodes
    if [node.type for node in nodes] != ["dir"]:
        raise BackupError(FailureReason.DAMAGED, f"snapshot {snapshot.id[:8]} does not contain a volume")
    # restic's archive lacks the directory itself. Without its owner and mode, a service cannot use the restored volume.
    root, entry = nodes[0], tarfile.TarInfo(".")
    entry.type, entry.uid, entry.gid, entry.mtime = tarfile.DIRTYPE, root.uid, root.gid, int(snapshot.at)
    entry.mode = root.mode & 0o777 | sum(bit for flag, bit in _GO_MODE_BITS.items() if root.mode & flag)
    output.write(entry.tobuf())
    restic.dump_directory(snapshot.id, f"/{root.name}", output)


def copy(_volume: str, request: bytes, progress: Progress) -> SnapshotList:
    """Run a `CopyRequest`, including backups that are taken during the copy. Safe to repeat. Raises BackupError."""
    pair = decode(CopyRequest, request)
    origin = {"RESTIC_FROM_REPOSITORY": pair.source.url, "RESTIC_FROM_PASSWORD": pair.source.password}
    source, target = Restic(pair.source), Restic(replace(pair.target, login={**pair.target.login, **origin}))
    try:
        target.probe()
    except BackupError as error:
        if error.reason is not FailureReason.MISSING:
            raise
        target.run("init", "--copy-chunker-params")  # so that later backups are deduplicated against the copies
    batch: list[str] = []
    while True:
        copies = tuple(snapshot for snapshot in target.snapshots() if snapshot.kind)
        known = set(map(backup_identity, copies))
        missing = [s.id for s in source.snapshots() if s.kind and backup_identity(s) not in known]
        if not missing:
            return SnapshotList(snapshots=tuple(each for each in copies if each.kind is not SnapshotKind.WAL))
        if skipped := set(batch) & set(missing):  # restic only warns about a snapshot that it cannot load
            raise BackupError(FailureReason.DAMAGED, f"restic did not copy snapshot {min(skipped)[:8]}")
        progress.step(f"copying the backups in {source.destination} ({len(missing)} left)")
        batch = missing[:_COPY_BATCH]
        source.check_structure(*batch)  # restic copies a snapshot without the data that the index lacks, and succeeds
        target.run("copy", "--quiet", "--retry-lock=5m", "--", *batch)
