"""Run one backup of a volume to its repositories, and report it in Consul. Manual and scheduled runs both use this."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.runtime import now, sleep, wall_time
from ..protocol import keys
from ..protocol.backup_runs import BackupRequest
from ..protocol.backups import BackupPolicies, BackupReport, BackupResult, Failure, FailureReason, WorkerSettings
from ..protocol.codec import ProtocolError, short_text, to_data
from ..protocol.volumes import VolumePlacement
from .capture import Capture
from .errors import BackupError
from .key_client import fetch_credentials
from .progress import Progress
from .restic import CACHE_DIR, Restic
from .schedule import after_interruption, due_destinations, holds_volume, with_result
from .source import Source

REPORT_TIMEOUT = 30.0  # seconds; outlasts a Raft election


@contextmanager
def run_lock(source: Source, progress: Progress) -> Iterator[None]:
    """Wait for the volume's backup lock, and hold it. The kernel releases the lock if this process is killed."""
    with open(source.lock_file, "ab") as file:
        if source.is_backup_running():
            progress.step("waiting for another backup of this volume")
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


class BackupRun:
    """One run. Create it while holding the `run_lock`, which also protects the report. Raises ConsulError."""

    def __init__(
        self, source: Source, settings: WorkerSettings, *, consul: Consul, token: str, cache_dir: str = CACHE_DIR
    ) -> None:
        self._source, self._settings, self._consul, self._token, self._cache_dir = source, settings, consul, token, cache_dir
        self._key = keys.BACKUP_REPORTS.of(settings.host, source.volume)
        self._report = consul.read(self._key) or BackupReport()
        self._results: dict[str, BackupResult] = {}
        self._placement = VolumePlacement()  # as read when the run began

    def scheduled(self, progress: Progress) -> BackupReport:
        """Record the failure of a previous run that was killed, and back up to the destinations that are due."""
        policies = self._consul.read(keys.BACKUP_POLICIES) or BackupPolicies()
        if (policy := policies.volumes.get(self._source.volume)) is None:
            return BackupReport()
        restore_id = self._read_placement().restore_id
        self._report = after_interruption(policy, self._report, restore_id)
        if due := due_destinations(policy, self._report, wall_time(), restore_id):
            return self.run(BackupRequest(policy=replace(policy, destinations=due)), progress)
        self._publish()
        return BackupReport()

    def run(self, request: BackupRequest, progress: Progress) -> BackupReport:
        """Run the backup, and return each destination's result. Raises BackupError if this host does not hold the volume."""
        volume, host = self._source.volume, self._settings.host
        placement = self._placement = self._read_placement()
        # Every member dumps the same data, and the primary may have moved the placement since the operator read it.
        is_manual_dump = request.policy.dump_only and request.credentials
        if not holds_volume(placement, placement.host if placement.host and is_manual_dump else host):
            raise BackupError(FailureReason.OTHER, f"{volume} is not on {host}, or a move or restore has not finished")
        started = wall_time()
        self._report = replace(self._report, running_since=started)
        self._publish()
        try:
            failure = self._capture(request, progress)
            for name in request.policy.destinations:
                if name not in self._results:
                    self._record(name, BackupResult(at=started, failure=failure))
        except SystemExit:  # a cancelled run is not a failure, but a crash is left for `after_interruption`
            self._finish(timeout=0)
            raise
        self._finish(REPORT_TIMEOUT)
        return BackupReport(results=self._results)

    def _read_placement(self) -> VolumePlacement:
        return self._consul.read(keys.VOLUMES.of(self._source.volume), consistent=True) or VolumePlacement()

    def _capture(self, request: BackupRequest, progress: Progress) -> Failure:
        """Run the backup, and return the failure of any destination that is left without a result."""
        policy, settings = request.policy, self._settings
        try:
            granted = request.credentials or fetch_credentials(settings, self._token, self._source.volume)
            os.makedirs(self._cache_dir, mode=0o700, exist_ok=True)
            repositories = [
                Restic(credentials, binary=settings.restic, cache_dir=self._cache_dir, limit_kib=policy.limit_kib)
                for name in policy.destinations
                for credentials in granted
                if credentials.destination == name
            ]
            Capture(self._source, policy, host=settings.host, progress=progress, on_result=self._record).run(repositories)
        except ManagerError as error:
            return Failure(reason=FailureReason.NO_KEY, detail=short_text(str(error)))
        except (OSError, ProtocolError) as error:
            return Failure(detail=short_text(str(error)))
        return Failure(reason=FailureReason.NO_KEY, detail="the managers do not know this destination; run nexus deploy")

    def _record(self, destination: str, result: BackupResult) -> None:
        result = self._results[destination] = replace(result, restore_id=self._placement.restore_id)
        self._report = with_result(self._report, destination, result)
        self._publish()

    def _finish(self, timeout: float) -> None:
        self._report = replace(self._report, running_since=None)
        deadline = now() + timeout
        while not self._publish() and now() < deadline:
            sleep(1)

    def _publish(self) -> bool:
        """Write the report to Consul, and return whether that succeeded. A backup is valid without its report."""
        try:
            self._consul.put(f"/v1/kv/{self._key}", to_data(self._report))
        except ConsulError:
            return False
        return True
