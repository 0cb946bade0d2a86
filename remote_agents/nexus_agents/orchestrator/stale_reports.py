"""Mark the reports that workers have stopped renewing, so that `status` and the alerts do not trust them.

A reader cannot tell from a report's timestamp, because the worker's clock may be wrong. The primary sees whether it changes.
"""

from __future__ import annotations

from collections.abc import Mapping

STALE_AFTER = 35.0  # seconds; a worker reports at least every 10


class ReportAges:
    """Tracks for how long each worker's report has been unchanged."""

    def __init__(self) -> None:
        self._first_seen: dict[tuple[str, float], float] = {}  # (host, the report's `at`) -> monotonic time

    def stale(self, timestamps: Mapping[str, float], marked: Mapping[str, float], now: float) -> dict[str, float]:
        """Return the new value of `keys.STALE_REPORTS`.

        Args:
            timestamps: The `at` of each host's report.
            marked: The current value, which an earlier primary may have written.
            now: The monotonic time in seconds.
        """
        self._first_seen = {report: self._first_seen.get(report, now) for report in timestamps.items()}
        return {
            host: at for (host, at), seen in self._first_seen.items() if now - seen > STALE_AFTER or marked.get(host) == at
        }
