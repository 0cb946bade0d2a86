"""Add a database's write-ahead log (WAL) and base backups to its archive in one destination.

Each destination has its own runs, and base backups run separately from WAL uploads, so that no run delays another. A run
reads only the WAL that the database server retains anyway. The server neither waits for a run nor retains WAL for it.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TypeVar

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.runtime import now, sleep, wall_time
from ..protocol import keys
from ..protocol.archive import (
    BASE_FILE,
    WAL_FILE,
    ArchiveReport,
    Batch,
    base_tags,
    stored_batches,
)
from ..protocol.backups import (
    BackupPolicies,
    BackupReport,
    Failure,
    FailureReason,
    RepositoryStatus,
    SnapshotInfo,
    SnapshotKind,
    WorkerSettings,
    archive_name,
)
from ..protocol.codec import ProtocolError, decode, to_data
from ..protocol.postgres import SERVER
from .errors import BackupError
from .key_client import fetch_credentials
from .progress import Progress
from .restic import CACHE_DIR, LIST_TIMEOUT, Restic
from .source import Source
from .wal import Boundary, ServerLog, after_upload, backlog_cuts, next_batch, skippable_batch, split_batch
from .workspace import hold_lock

T = TypeVar("T")

_QUERY_TIMEOUT = 120.0  # seconds
_STANDBY_TIMEOUT = 3.0  # seconds in which a standby receives one of the leader's test commits
_STANDBY_INTERVAL = 0.2  # seconds
_KILLED = Failure(reason=FailureReason.INTERRUPTED, detail="the base backup was killed, or its host went down")


class Archiver:
    """One upload of WAL or of a base backup. Methods raise ConsulError, and return every other failure in the report."""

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
        policies = consul.read(keys.BACKUP_POLICIES) or BackupPolicies()
        if not (policy := policies.volumes.get(source.volume)) or not policy.continuous:
            raise BackupError(FailureReason.OTHER, f"{source.volume} has no continuous backup")
        self._policy, self._report = policy, ArchiveReport()
        self._report_key = keys.ARCHIVE_REPORTS.of(settings.host, source.volume, destination)

    def ship_wal(self, *, skip_if_idle: bool = False) -> ArchiveReport:
        """Upload the WAL that the archive lacks. With `skip_if_idle`, WAL that changes no data can wait for a later run."""
        with self._locked_report():
            started = wall_time()
            if self._source.dump_argv(self._policy.service, ()) is None:
                self._report = replace(self._report, at=started, stopped_at=started, failure=None)
                return self._report
            if skip_if_idle and (idle_until := self._idle_until(started)):
                self._report = replace(self._report, at=started, idle_until=idle_until)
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

    def _idle_until(self, started: float) -> float | None:
        """Return the time up to which the last batch has all data, or None if an upload is due. Contacts no destination."""
        with suppress(BackupError, ConsulError):  # the upload reports a lasting failure
            status, dump = self._status(archive_name(self._source.volume)), self._status(self._source.volume).newest
            server = self._query_server(self._report.last_batch, started)
            if batch := skippable_batch(self._report, status, server, dump.at if dump else 0):
                is_idle = self._query(bool, "idle", str(batch.start), str(batch.end), *server.segment_names(batch.first))
                return batch.until if is_idle else None
        return None

    def _status(self, repository: str) -> RepositoryStatus:
        return self._consul.read(keys.REPOSITORY_STATUS.of(repository, self._destination)) or RepositoryStatus()

    def _upload_base(self, restic: Restic) -> None:
        label = f"{wall_time():.0f}"
        with self._locked_report():
            before = self._ship(restic)
        self._progress.step(f"uploading a base backup to {self._destination}")
        tags = [*base_tags(label, before), f"arch={os.uname().machine}"]
        argv = self._argv("base", str(before.end))
        restic.backup_command(
            argv, filename=BASE_FILE, host=self._settings.host, tags=tags, on_progress=self._progress.update
        )
        with self._locked_report():
            server = self._query(ServerLog, "position", "")
            if (server.history, server.timeline) != (before.history, before.timeline):  # a part of the base may be lost
                raise BackupError(FailureReason.INTERRUPTED, "the database has failed over or was restored meanwhile")
            if self._ship(restic, label).chain != before.chain:
                raise BackupError(FailureReason.INCOMPLETE, "the database deleted WAL meanwhile that was not yet uploaded")
            self._ship(restic)  # a range needs one commit after the confirmation

    def _ship(self, restic: Restic, base: str = "", *, may_restart: bool = True) -> Batch:
        """Upload the WAL up to the server's current position, oldest first, and return the last batch.

        The caller holds the lock. `base` is the label of a base to confirm.
        """
        self._progress.step(f"uploading the write-ahead log to {self._destination}")
        started, snapshots = wall_time(), restic.snapshots(timeout=LIST_TIMEOUT)
        last = next((stored.batch for stored in reversed(stored_batches(snapshots))), None)
        server = self._query_server(last, started)
        if (batch := next_batch(last, server, base)) is None:
            raise BackupError(FailureReason.DUMP_FAILED, "this standby has received nothing new from the leader")
        try:
            for cut in backlog_cuts(batch, server):
                boundary = self._query(Boundary, "boundary", str(cut), *server.segment_names(batch.first))
                last, rest = split_batch(batch, server, cut, boundary, last or batch)
                snapshots.append(self._upload_batch(restic, last, server))
                self._store_report()
                batch = rest
            snapshots.append(self._upload_batch(restic, batch, server))
        except BackupError as error:
            is_source_error = may_restart and error.reason is FailureReason.DUMP_FAILED
            if not is_source_error or self._query(ServerLog, "position", "").has_log_from(batch.first):
                raise
            # The server has recycled the rest. Waiting for the next scheduled attempt would only lengthen the gap.
            return self._ship(restic, base, may_restart=False)
        self._report = after_upload(replace(self._report, at=started, retention=server.retention), snapshots, batch)
        return batch

    def _upload_batch(self, restic: Restic, batch: Batch, server: ServerLog) -> SnapshotInfo:
        argv = self._argv("wal", batch.tail, *server.segment_names(batch.first, batch.end))
        upload = restic.backup_command(argv, filename=WAL_FILE, host=self._settings.host, tags=batch.tags())
        self._report = replace(self._report, shipped_until=batch.until, next_segment=server.segment_name(batch.end))
        return SnapshotInfo(id=upload.snapshot_id, at=upload.at, kind=SnapshotKind.WAL, tags=tuple(batch.tags()))

    def _open(self) -> Restic:
        volume, host = self._source.volume, self._settings.host
        dumps = self._consul.read(keys.BACKUP_REPORTS.of(host, volume)) or BackupReport()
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

    def _query_server(self, last: Batch | None, started: float) -> ServerLog:
        """Return the state of the server's WAL.

        On a standby, wait up to _STANDBY_TIMEOUT for it to replay a commit that is later than both `last` and `started`.
        """
        deadline, awaited = now() + _STANDBY_TIMEOUT, max(started, last.until if last else 0)
        while True:
            server = self._query(ServerLog, "position", last.tail if last else "")
            if not server.is_standby or server.until > awaited or now() > deadline:
                return server
            sleep(_STANDBY_INTERVAL)

    def _query(self, result_type: type[T], *arguments: str) -> T:
        try:
            result = subprocess.run(self._argv(*arguments), capture_output=True, check=False, timeout=_QUERY_TIMEOUT)
            if result.returncode:
                raise BackupError(FailureReason.DUMP_FAILED, result.stderr.decode(errors="replace").strip())
            return decode(result_type, result.stdout)
        except (OSError, subprocess.TimeoutExpired, ProtocolError) as error:
            raise BackupError(FailureReason.DUMP_FAILED, f"cannot query the database: {type(error).__name__}") from error

    @contextmanager
    def _locked_report(self) -> Iterator[None]:
        """Hold the lock that excludes other WAL uploads. Load the report before the block, and store it afterwards.

        Consul errors are ignored, because the archive is valid without the report.
        """
        with hold_lock(str(self._source.runtime_dir / f"{self._source.volume}:{self._destination}.wal-lock")):
            with suppress(ConsulError):
                self._report = self._consul.read(self._report_key) or ArchiveReport()
            try:
                yield
            finally:
                self._store_report()

    def _store_report(self) -> None:
        with suppress(ConsulError):
            self._consul.put(f"/v1/kv/{self._report_key}", to_data(self._report))
