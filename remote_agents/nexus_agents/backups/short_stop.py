"""Stop a volume's services while the volume is read, and verify that the volume did not change meanwhile."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from ..common.runtime import now, sleep, wall_time
from ..common.untrusted_paths import renew_ctime
from ..protocol.backups import FailureReason
from ..worker.volumes.backup_stops import StopRequest, StopState, writes_to
from .errors import BackupError
from .source import STORE, Source

STOP_MARGIN = 120.0  # seconds, in addition to the services' own timeouts, in which a job or a start can finish
RESUME_TIMEOUT = 60.0  # seconds; a service that does not become healthy must not block its backup
SCAN_TIMEOUT = 120.0  # seconds to list the files
# A write to a memory-mapped page updates the file's times only once per writeback, which takes about 30 seconds.
WRITEBACK_MARGIN = 120.0
_LEASE = 10.0  # seconds
_POLL_INTERVAL = 0.05


class ShortStop:
    """One stop of a volume's services. Create it before any pass that reads the files while the services run.

    Attributes:
        recent_bytes: The size of the files that such a pass may have missed.
        duration: The outage in seconds, from the services' withdrawal until they were healthy again, or 0 if no service
            writes to the volume. After a failure or RESUME_TIMEOUT it is a lower bound.
    """

    def __init__(self, source: Source) -> None:
        self._source, self._since = source, wall_time() - WRITEBACK_MARGIN
        self.recent_bytes, self.duration = 0, 0.0

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Stop the services while the block runs. The block must call `renew` to extend the stop.

        Raises:
            BackupError: The services did not stop, the time ran out, or another process changed the volume.
        """
        self._request = StopRequest(self._source.runtime_dir, self._source.volume, _LEASE)
        with closing(self._request):
            withdrawn_at = self._wait_until_stopped()
            try:
                # restic skips a file with the same ctime, although its content can have changed after the first pass.
                root = str(self._source.directory())
                for path in self._find_recent("-type", "f", "-print0").split(b"\0")[:-1]:
                    with suppress(OSError):
                        renew_ctime(root, os.fsdecode(path))
                before = self._list_recent()
                self.recent_bytes = sum(int(line.split()[0]) for line in before)
                yield
                if self._list_recent() != before:
                    raise BackupError(
                        FailureReason.INCOMPLETE, "another process changed the volume while its services were stopped"
                    )
                if withdrawn_at is not None:
                    self._resume()
            finally:
                self.duration = 0.0 if withdrawn_at is None else now() - withdrawn_at

    def renew(self, seconds: float) -> None:
        """Keep the services stopped for `seconds` from now. Raises BackupError if they may have started already."""
        if self._request.has_expired:
            raise BackupError(FailureReason.INTERRUPTED, "the backup stalled, so the services were started again")
        self._request.renew(seconds + _LEASE)

    def _wait_until_stopped(self) -> float | None:
        """Wait for the stop. Return the monotonic time when the outage began, or None if no service writes to the volume."""
        writers = [spec for spec in self._source.instances() if writes_to(spec, self._source.volume)]
        deadline = now() + STOP_MARGIN + max((spec.stop_timeout for spec in writers), default=0)
        withdrawn_at = now()
        while (state := self._request.state) is not StopState.STOPPED:
            if state is StopState.REQUESTED:
                withdrawn_at = now()
            if now() >= deadline:
                raise BackupError(
                    FailureReason.OTHER,
                    "cannot stop the volume's services: a job, a start or an update is in progress, or nexus-worker is down",
                )
            self.renew(0)
            sleep(_POLL_INTERVAL)
        return withdrawn_at if writers else None

    def _resume(self) -> None:
        """End the stop, and wait until the services are healthy."""
        self._request.renew(0)
        deadline = now() + RESUME_TIMEOUT
        while self._request.state is not StopState.RESUMED and now() < deadline:
            sleep(_POLL_INTERVAL)

    def _list_recent(self) -> list[bytes]:
        return sorted(self._find_recent("-printf", r"%s %i %C@\n").splitlines())

    def _find_recent(self, *action: str) -> bytes:
        self.renew(SCAN_TIMEOUT)
        argv = ["find", ".", "-path", f"./{STORE}", "-prune", "-o", "-newerct", f"@{self._since:.0f}", *action]
        # The exit code is ignored: the backup itself reports unreadable files, and read-only ones need no new ctime.
        return subprocess.run(
            argv, cwd=self._source.directory(), env={"PATH": os.defpath}, capture_output=True, check=False
        ).stdout
