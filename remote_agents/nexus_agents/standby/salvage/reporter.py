"""Keep a host's `SalvageReport` current."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from ...common.consul import Consul, ConsulError, read_key
from ...common.runtime import Event, Lock, now, wall_time
from ...protocol import keys
from ...protocol.codec import to_data
from ...protocol.salvage import REPORT_INTERVAL, SalvageReport, StrandedCopy, count_files
from ...protocol.standby import CYCLE
from ..image import Image
from . import ledger

_PAUSE_FACTOR = 20  # a pause lasts this many times as long as the check before it, so that a long list costs little


class SalvageReporter:
    """The reporter of one image. It needs its own thread, because comparing a large volume must not delay a promotion."""

    def __init__(self, image: Image, host: str, consul: Consul) -> None:
        self._image, self._host, self._consul = image, host, consul
        self._key, self._lock = keys.SALVAGE_REPORTS.of(host, image.app), Lock()
        self._reported: tuple[StrandedCopy, ...] | None = None
        self._reported_at = 0.0
        self.due = Event()

    def run(self, attempt: Callable[[str, Callable[[], None]], None]) -> None:
        """Check for ever. `attempt` runs a named activity, and handles its OSError."""
        while True:
            self.due.clear()
            started = now()
            attempt("comparing the old copies", self.check)
            self.due.wait(min(REPORT_INTERVAL, max(CYCLE, _PAUSE_FACTOR * (now() - started))))

    def check(self) -> None:
        """Update the lists and the report. Raises OSError."""
        self._report(count_files(self._host, ledger.update(self._image)))

    def withdraw(self) -> None:
        """Report that the host has no stranded files, after its image has been deleted."""
        self._report(())

    def _report(self, copies: tuple[StrandedCopy, ...]) -> None:
        with self._lock, suppress(ConsulError):
            if self._reported is None and not copies and read_key(self._consul, self._key).data(self._key) is None:
                self._reported = ()  # most hosts never need the key
            if copies != self._reported or (copies and now() - self._reported_at >= REPORT_INTERVAL):
                self._consul.put(f"/v1/kv/{self._key}", to_data(SalvageReport(at=wall_time(), copies=copies)))
                self._reported, self._reported_at = copies, now()
