"""Handle an operator's request for a different primary (`inv host.promote`).

The requested manager first confirms that it is ready, by adding its session to the request through the Raft leader.
Only then does the primary resign. This prevents a handover to a manager that Consul considers alive but that cannot
write, for example because its connections still hang after a partition has healed.

A request is identified by its ModifyIndex, so that it is not handled twice if a lagging server still returns it.
This module does no I/O. Times are seconds on one monotonic clock.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...protocol import keys, leadership
from ...protocol.view import KvView

READY_TIMEOUT = 3.0  # seconds for the requested manager to confirm that it is ready
YIELD_TIMEOUT = 3.0  # seconds for which the other managers leave a free lock to it


@dataclass(frozen=True, slots=True, kw_only=True)
class PromotionRequest(leadership.PromotionRequest):
    """A stored request, with the ModifyIndex that identifies it."""

    index: int


def parse_request(values: KvView) -> PromotionRequest | None:
    """Return the stored request, or None if it is missing or invalid."""
    request = values.get(keys.PROMOTION)
    if request is None or not request.host:
        return None
    return PromotionRequest(host=request.host, ready_session=request.ready_session, index=values.index(keys.PROMOTION))


class PromotionTracker:
    """The promotion requests that one orchestrator has seen and handled."""

    def __init__(self) -> None:
        self._handled_index = 0  # requests up to this index have been handled
        self._missed_index = 0  # requests up to this index name a manager that did not acquire the free lock
        self._waiting: tuple[str, float] | None = None  # the requested host, and when the wait for it started

    def pending(self, request: PromotionRequest | None) -> PromotionRequest | None:
        """Return the request, or None if it has already been handled."""
        return request if request and request.index > self._handled_index else None

    def mark_handled(self, index: int) -> None:
        self._handled_index, self._waiting = max(self._handled_index, index), None

    def lock_acquired(self, request: PromotionRequest | None) -> None:
        """Record that this host became primary, so the host that `request` names has missed its chance."""
        self._missed_index, self._waiting = request.index if request else 0, None

    def decline_reason(self, request: PromotionRequest, can_be_primary: bool, now: float) -> str | None:
        """Decide on a request to promote another host.

        Returns:
            None to hand over, an empty string to keep waiting for the host's confirmation, or the reason to decline,
            phrased to follow the host's name.
        """
        if self._waiting is None or self._waiting[0] != request.host:
            self._waiting = (request.host, now)
        if request.index <= self._missed_index:
            return "did not acquire the lock in time"
        if not can_be_primary:
            return "is not a manager with a healthy orchestrator"
        if request.ready_session:
            return None
        return "" if now - self._waiting[1] < READY_TIMEOUT else f"did not confirm readiness within {READY_TIMEOUT:.0f} s"
