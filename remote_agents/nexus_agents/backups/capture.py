"""Capture a consistent copy of a volume, into repositories or into a stream."""

from __future__ import annotations

import os
import subprocess
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from ..common.runtime import Thread, now, sleep, wall_time
from ..protocol.backup_runs import ExportRequest, ExportResult
from ..protocol.backups import DUMP_FILE, VOLATILE_TAG, BackupPolicy, BackupResult, FailureReason, SnapshotInfo, SnapshotKind
from .errors import BackupError
from .progress import Progress
from .restic import PROBE_TIMEOUT, Restic, Upload
from .short_stop import ShortStop
from .source import STORE, Source

INIT_TIMEOUT = 15.0  # seconds for the primary to create the repository of a new volume
MIN_STOPPED_TIMEOUT = 30.0  # seconds
EXPORT_STALL_TIMEOUT = 60.0  # seconds for which services stay stopped while the operator's machine accepts no data
_MAX_FIRST_PASS = 300.0  # seconds
_SLOW_READ_RATE = 10e6  # bytes per second
# The format that `volume.sh unpack` reads.
_TAR = ("tar", "--create", "--file=-", "--format=posix", "--numeric-owner", "--sparse", "--acls", "--xattrs")
_TAR_FILE_CHANGED = 1  # exit code


def stopped_timeout(first_pass: float, recent_bytes: int) -> float:
    """Return the seconds that an upload may take while services are stopped, given the duration of the first pass."""
    return MIN_STOPPED_TIMEOUT + min(first_pass, _MAX_FIRST_PASS) + recent_bytes / _SLOW_READ_RATE


class Capture:
    """One backup of a volume. `on_result` is called with each destination's name and result, as soon as it is known."""

    def __init__(
        self,
        source: Source,
        policy: BackupPolicy,
        *,
        host: str,
        progress: Progress,
        on_result: Callable[[str, BackupResult], None],
    ) -> None:
        self._source, self._policy, self._host = source, policy, host
        self._progress, self._on_result = progress, on_result
        self._at, self._started = wall_time(), now()
        self._stop = ShortStop(source)

    def run(self, repositories: Sequence[Restic]) -> None:
        """Back up to each repository in turn. A stopped service cannot run its dump command, so its files are saved."""
        policy = self._policy
        dump_argv = self._source.dump_argv(policy.service, policy.dump) if policy.dump else None
        if not (dump_argv or policy.live or policy.dump_only or self._source.has_snapshots):
            self._save_stopped(repositories)
            return
        for restic in repositories:
            with self._reporting_failure(restic):
                if dump_argv:
                    self._save_dump(restic, dump_argv)
                elif policy.dump_only:
                    raise BackupError(FailureReason.DUMP_FAILED, f"{policy.service} is not running on {self._host}")
                else:
                    upload = self._upload_files(restic, self._tags(SnapshotKind.FILES))
                    self._succeed(restic, restic.confirm(upload.snapshot_id, self._host), upload.added)

    def _save_dump(self, restic: Restic, argv: Sequence[str]) -> None:
        self._connect(restic)
        self._progress.step(f"uploading a dump to {restic.destination}")
        upload = restic.backup_command(
            argv, filename=DUMP_FILE, host=self._host, tags=self._tags(SnapshotKind.DUMP), on_progress=self._progress.update
        )
        snapshot = SnapshotInfo(
            id=upload.snapshot_id, at=upload.at, kind=SnapshotKind.DUMP, host=self._host, size=upload.size
        )
        self._succeed(restic, snapshot, upload.added)

    def _upload_files(self, restic: Restic, tags: Sequence[str] = ()) -> Upload:
        """Upload the files that have changed since the last backup, while the services run."""
        identity = self._source.directory().stat()
        backups = [s for s in self._connect(restic) if s.kind is SnapshotKind.FILES and s.host == self._host]
        self._progress.step(f"uploading files to {restic.destination}")
        with self._source.frozen() as snapshot:
            upload = restic.backup_directory(
                snapshot or self._source.directory(),
                exclude=STORE,
                tags=tags,
                parent=backups[-1].id if backups else "",
                live=not snapshot,
                on_progress=self._progress.update,
            )
        if not os.path.samestat(identity, self._source.directory().stat()):
            raise BackupError(FailureReason.INCOMPLETE, "the volume was replaced during the backup")
        return upload

    def _save_stopped(self, repositories: Sequence[Restic]) -> None:
        """Upload most of the data while the services run. Then stop the services once, and upload the remaining changes.

        A repository whose first upload failed is skipped.
        """
        first: dict[Restic, Upload] = {}
        for restic in repositories:
            with self._reporting_failure(restic):
                first[restic] = self._upload_files(restic)
        if not first:
            return
        self._progress.step("stopping the services")
        try:
            with self._stop.hold():
                self._progress.step("uploading the last changes")
                outcomes = self._upload_changes(first)
        except BackupError as error:
            outcomes = dict.fromkeys(first, error)
        self._progress.step("confirming the backup")
        for restic, outcome in outcomes.items():
            with self._reporting_failure(restic):
                if isinstance(outcome, BackupError):
                    raise outcome
                snapshot = restic.confirm(outcome.snapshot_id, self._host)
                self._succeed(restic, snapshot, first[restic].added + outcome.added)

    def _upload_changes(self, first: dict[Restic, Upload]) -> dict[Restic, Upload | BackupError]:
        """Upload the changes since the first pass, and return each repository's upload or error.

        The uploads run in parallel, so that a repository that hangs does not use up the time of the others.
        """
        timeout = stopped_timeout(now() - self._started, self._stop.recent_bytes)
        self._stop.renew(timeout)
        outcomes: dict[Restic, Upload | BackupError] = {}

        def upload(restic: Restic) -> None:
            try:
                outcomes[restic] = restic.backup_directory(
                    self._source.directory(),
                    exclude=STORE,
                    tags=self._tags(SnapshotKind.FILES),
                    parent=first[restic].snapshot_id,
                    timeout=timeout,
                )
            except BackupError as error:
                outcomes[restic] = error

        threads = [Thread(target=upload, args=[restic], daemon=True) for restic in first]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return {restic: outcomes[restic] for restic in first}

    def _connect(self, restic: Restic) -> list[SnapshotInfo]:
        """List the snapshots. Unlike an upload, this fails quickly if the repository does not respond."""
        self._progress.step(f"connecting to {restic.destination}")
        deadline = now() + INIT_TIMEOUT
        while True:
            try:
                return restic.snapshots(timeout=PROBE_TIMEOUT)
            except BackupError as error:
                if error.reason is not FailureReason.MISSING or now() >= deadline:
                    raise
            sleep(1)

    def _tags(self, kind: SnapshotKind) -> list[str]:
        volatile = [VOLATILE_TAG] if self._policy.is_volatile else []
        return [kind.tag, f"service={self._policy.service}", f"arch={os.uname().machine}", *volatile]

    def _succeed(self, restic: Restic, snapshot: SnapshotInfo, added: int) -> None:
        self._on_result(restic.destination, replace(self._result(), snapshot=snapshot, added=added))

    @contextmanager
    def _reporting_failure(self, restic: Restic) -> Iterator[None]:
        try:
            yield
        except BackupError as error:
            self._on_result(restic.destination, replace(self._result(), failure=error.failure))

    def _result(self) -> BackupResult:
        return BackupResult(at=self._at, duration=round(now() - self._started, 2), stopped_for=round(self._stop.duration, 2))


def export(source: Source, request: ExportRequest, write: Callable[[bytes], object], progress: Progress) -> ExportResult:
    """Write a dump or a tar archive, compressed with gzip. After a BackupError, the output must be discarded."""
    if request.dump:
        if not (argv := source.dump_argv(request.service, request.dump)):
            raise BackupError(FailureReason.DUMP_FAILED, f"{request.service} is not running; start it, or use --files")
        progress.step("reading a dump")
        compress_output(argv, write, FailureReason.DUMP_FAILED)
        return ExportResult()
    with source.frozen() as snapshot:
        argv = [*_TAR, f"--directory={snapshot or source.directory()}", "--anchored", f"--exclude=./{STORE}", "."]
        if snapshot:
            progress.step("reading a snapshot")
            compress_output(argv, write, FailureReason.INCOMPLETE)
            return ExportResult()
    if request.live:
        progress.step("reading the files")
        return ExportResult(changed=bool(compress_output(argv, write, FailureReason.INCOMPLETE, allowed=_TAR_FILE_CHANGED)))
    stop = ShortStop(source)

    def renew_and_write(chunk: bytes) -> None:
        stop.renew(EXPORT_STALL_TIMEOUT)
        write(chunk)

    progress.step("stopping the services")
    with stop.hold():
        progress.step("reading the files")
        compress_output(argv, renew_and_write, FailureReason.INCOMPLETE)
    return ExportResult(stopped_for=round(stop.duration, 2))


def compress_output(argv: Sequence[str], write: Callable[[bytes], object], reason: FailureReason, allowed: int = 0) -> int:
    """Compress a command's output with gzip, pass it to `write`, and return the exit code.

    Raises BackupError with `reason` unless the exit code is 0 or `allowed`.
    """
    compressor = zlib.compressobj(1, wbits=31)
    with (
        open(os.memfd_create("stderr"), "w+b") as errors,  # an export must work on a full disk
        subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors) as process,
    ):
        try:
            while process.stdout and (chunk := process.stdout.read(1 << 17)):
                write(compressor.compress(chunk))
            code = process.wait()
        finally:
            process.kill()
        if code not in (0, allowed):
            errors.seek(0)
            raise BackupError(reason, " ".join(errors.read(1000).decode(errors="replace").split()) or f"exit code {code}")
    write(compressor.flush())
    return code
