"""Write the host's metric history to Consul."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..common.consul import Consul, ConsulError
from ..common.runtime import now, wall_time
from ..protocol.codec import to_data
from ..protocol.keys import METRICS
from ..protocol.monitoring import MetricsHistory
from .history import STEP, Totals, append_point, make_point, sum_samples
from .openmetrics import Sample

RETRY_DELAY = 20.0  # seconds after a failed request; short enough for the unit's status to report a revoked token


class HistoryRecorder:
    """The recorder of one host's history. Call `tick` every few seconds. Failed writes are retried."""

    def __init__(self, consul: Consul, host: str, read: Callable[[], Iterable[Sample]]) -> None:
        self._consul, self._key, self._read = consul, METRICS.of(host), read
        self._before: tuple[float, Totals] | None = None
        self._history: MetricsHistory | None = None
        self._is_loaded, self._is_written = False, True  # whether the stored history has been read, and is up to date
        self._retry_at = 0.0

    def tick(self) -> None:
        at = now()
        if self._is_loaded and (self._before is None or at >= self._before[0] + STEP):
            self._add(at)
        if (self._is_loaded and self._is_written) or at < self._retry_at:
            return
        try:
            if not self._is_loaded:
                self._history = self._consul.read(self._key)
                self._is_loaded = True
            else:
                self._consul.put(f"/v1/kv/{self._key}", to_data(self._history))
                self._is_written = True
        except ConsulError:  # the client's `connection_status` reports the error
            self._retry_at = at + RETRY_DELAY

    def _add(self, at: float) -> None:
        after = sum_samples(self._read())
        if self._before is not None:
            point = make_point(self._before[1], after, at - self._before[0])
            self._history, self._is_written = append_point(self._history, wall_time(), point), False
        self._before = (at, after)
