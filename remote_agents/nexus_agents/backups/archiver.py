"""Add a database's write-ahead log (WAL) and base backups to its archive in one destination.

Each destination has its own runs, and bases have their own too, so that none delays another. The runs only read what the
server retains anyway: it neither waits for them nor keeps anything for them.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.runtime import sleep, wall_time
from ..protocol import keys
from ..protocol.archive import (
    BASE_FILE,
    WAL_FILE,
    ArchiveReport,
    Batch,
    base_tags,
    stored_batches,
    summarize,
)
from ..protocol.backups import (
    BackupPolicies,
    BackupReport,
    Failure,
    FailureReason,
    SnapshotInfo,
    SnapshotKind,
    WorkerSettings,
    archive_name,
)
from ..protocol.codec import ProtocolError, decode, to_data, try_from_data
from ..protocol.postgres import SERVER
from .errors import BackupError
from .key_client import fetch_credentials
from .progress import Progress
from .restic import CACHE_DIR, LIST_TIMEOUT, Restic
from .source import Source
from .wal import ServerLog, next_batch
from .workspace import hold_lock

_QUERY_TIMEOUT = 120.0  # seconds
_COMMIT_INTERVAL = 1.5  # seconds in which a standby receives one of the leader's test commits
_KILLED = Failure(reason=FailureReason.INTERRUPTED, detail="the base backup was killed, or its host went down")


class Archiver:
    """One run. Its methods raise ConsulError, and return every other failure in the report."""

    def __init__(
        self,
        source: Source,
        settings: WorkerSettings,
        destination: str,
        *,
        consul: Consul,
        token: str,
        progress: Progress,
        cache_dir: str = CACHE_DIR,
    ) -> None:
        self._source, self._settings, self._destination = source, settings, destination
        self._consul, self._token, self._progress, self._cache_dir = consul, token, progress, cache_dir
        policies = try_from_data(BackupPolicies, consul.read(keys.BACKUP_POLICIES)[1]) or BackupPolicies()
        if not (policy := policies.volumes.get(source.volume)) or not policy.continuous:
            raise BackupError(FailureReason.OTHER, f"{source.volume} has no continuous backup")
        self._policy, self._report = policy, ArchiveReport()

    def ship_wal(self) -> ArchiveReport:
        """Upload the WAL that the archive lacks."""
        with self._locked_report():
            started = wall_time()
            if self._source.dump_argv(self._policy.service, ()) is None:
                self._report = replace(self._report, at=started, stopped_at=started, failure=None)
                return self._report
            try:
                self._ship(self._open())
            except BackupError as error:
                self._report = replace(self._report, at=started, failure=error.failure)
        return self._report

    def take_base(self) -> ArchiveReport:
        """Upload a base backup, and the batches that make it restorable."""
        with self._locked_report():
            attempts, failure = self._report.base_attempts, self._report.base_failure
            failure = failure or (_KILLED if attempts else None)
            self._report = replace(
                self._report, base_attempts=attempts + 1, base_attempted_at=wall_time(), base_failure=failure
            )
        try:
            self._upload_base(self._open())
            attempts, failure = 0, None
        except BackupError as error:
            attempts, failure = attempts + 1, error.failure
        with self._locked_report():
            self._report = replace(self._report, base_attempts=attempts, base_attempted_at=wall_time(), base_failure=failure)
        return self._report

    def _upload_base(self, restic: Restic) -> None:
        label = f"{wall_time():.0f}"
        with self._locked_report():
            before = self._ship(restic)
        self._progress.step(f"uploading a base backup to {self._destination}")
        tags = [*base_tags(label, before), f"arch={os.uname().machine}"]
        restic.backup_command(
            self._argv("base"), filename=BASE_FILE, host=self._settings.host, tags=tags, on_progress=self._progress.update
        )
        for confirmed in (label, ""):  # a range needs one commit after the confirmation
            with self._locked_report():
                sleep(_COMMIT_INTERVAL)
                if self._ship(restic, confirmed).chain != before.chain:
                    raise BackupError(FailureReason.INCOMPLETE, "the database wrote more WAL meanwhile than it retains")

    def _ship(self, restic: Restic, base: str = "") -> Batch:
        """Upload the next batch. The caller holds the lock."""
        self._progress.step(f"uploading the write-ahead log to {self._destination}")
        started, snapshots = wall_time(), restic.snapshots(timeout=LIST_TIMEOUT)
        last = next((stored.batch for stored in reversed(stored_batches(snapshots))), None)
        server = self._query(last.tail if last else "")
        if (batch := next_batch(last, server, base)) is None:
            raise BackupError(FailureReason.DUMP_FAILED, "this standby has received nothing new from the leader")
        argv = self._argv("wal", batch.tail, *server.segment_names(batch.first))
        upload = restic.backup_command(argv, filename=WAL_FILE, host=self._settings.host, tags=batch.tags())
        added = SnapshotInfo(id=upload.snapshot_id, at=upload.at, kind=SnapshotKind.WAL, tags=tuple(batch.tags()))
        base_at = max((each.base.at for each in summarize([*snapshots, added]).ranges if each.is_open), default=0)
        self._report = replace(self._report, at=started, failure=None, retention=server.retention, base_at=base_at)
        if base_at > self._report.base_attempted_at:  # another member may have succeeded since
            self._report = replace(self._report, base_attempts=0, base_failure=None)
        return batch

    def _open(self) -> Restic:
        volume, host = self._source.volume, self._settings.host
        dumps = try_from_data(BackupReport, self._consul.read(keys.backup_report_key(host, volume))[1]) or BackupReport()
        last = dumps.results.get(self._destination)
        if last and last.failure and last.failure.reason is FailureReason.FULL:  # a bucket reports no free space
            raise BackupError(FailureReason.FULL, "any space that becomes free is left to the dumps")
        try:
            granted = fetch_credentials(self._settings, self._token, archive_name(volume))
        except ManagerError as error:
            raise BackupError(FailureReason.NO_KEY, str(error)) from error
        for credentials in (each for each in granted if each.destination == self._destination):
            os.makedirs(self._cache_dir, mode=0o700, exist_ok=True)
            binary, limit = self._settings.restic, self._policy.limit_kib
            return Restic(credentials, binary=binary, cache_dir=self._cache_dir, limit_kib=limit)
        raise BackupError(FailureReason.NO_KEY, "the managers do not know this destination; run nexus deploy")

    def _argv(self, *arguments: str) -> list[str]:
        if argv := self._source.dump_argv(self._policy.service, (*SERVER, *arguments)):
            return argv
        raise BackupError(FailureReason.DUMP_FAILED, f"{self._policy.service} is not running on {self._settings.host}")

    def _query(self, tail: str) -> ServerLog:
        try:
            result = subprocess.run(self._argv("position", tail), capture_output=True, check=False, timeout=_QUERY_TIMEOUT)
            if result.returncode:
                raise BackupError(FailureReason.DUMP_FAILED, result.stderr.decode(errors="replace").strip())
            return decode(ServerLog, result.stdout)
        except (OSError, subprocess.TimeoutExpired, ProtocolError) as error:
            raise BackupError(FailureReason.DUMP_FAILED, f"cannot query the database: {type(error).__name__}") from error

    @contextmanager
    def _locked_report(self) -> Iterator[None]:
        """Exclude other batches, load the report, and store it afterwards. The archive is valid without it."""
        key = keys.archive_report_key(self._settings.host, self._source.volume, self._destination)
        with hold_lock(str(self._source.runtime_dir / f"{self._source.volume}:{self._destination}.wal-lock")):
            with suppress(ConsulError):
                self._report = try_from_data(ArchiveReport, self._consul.read(key)[1]) or ArchiveReport()
            try:
                yield
            finally:
                with suppress(ConsulError):
                    self._consul.put(f"/v1/kv/{key}", to_data(self._report))
