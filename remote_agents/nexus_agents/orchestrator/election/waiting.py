"""Act as a standby: confirm readiness for a promotion, and destroy the session of a stalled primary.

A manager that is partitioned from the other managers but not from the workers still looks alive to Consul's failure
detector, so its session survives until the TTL expires, up to 20 s later. To detect this sooner, the primary writes a
fenced heartbeat every HEARTBEAT_INTERVAL seconds, which also renews its lease.

A standby that sees no new heartbeat for SUSPECT_AFTER seconds reads it from the Raft leader, and again CONFIRM_AFTER
seconds later. If it is unchanged, the standby destroys the primary's session. This is as safe as a false positive of
the failure detector, because the lock-delay outlasts the lease.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from ...common.consul import Consul, ConsulError, encode_value
from ...common.runtime import now
from ...protocol import keys, leadership
from ...protocol.codec import to_data
from ..cluster_view import ClusterView
from .promotion import PromotionRequest
from .session import Session

HEARTBEAT_INTERVAL = 1.0  # seconds between two heartbeats
SUSPECT_AFTER = 4.0  # seconds without a new heartbeat, as seen by the standby's own server
CONFIRM_AFTER = 2.5  # seconds between the two reads from the Raft leader; must exceed HEARTBEAT_INTERVAL


class HeartbeatMonitor:
    """A standby's detector for a stalled primary. Any change of value is a heartbeat. Times are on one monotonic clock."""

    def __init__(self) -> None:
        self._last: Any = None
        self._last_at = float("inf")
        self._suspected_at: float | None = None

    def observe(self, heartbeat: Any, now: float) -> bool:
        """Record a heartbeat and return whether it is new."""
        is_new = bool(heartbeat != self._last or self._last_at == float("inf"))
        if is_new:
            self._last, self._last_at, self._suspected_at = heartbeat, now, None
        return is_new

    def is_overdue(self, now: float) -> bool:
        """Return whether it is time to read the heartbeat from the Raft leader."""
        waited = self._suspected_at is None or now - self._suspected_at >= CONFIRM_AFTER
        return now - self._last_at >= SUSPECT_AFTER and waited

    def confirm_stalled(self, heartbeat: Any, now: float) -> bool:
        """Record the heartbeat read from the Raft leader. Return True if it also returned it CONFIRM_AFTER seconds ago."""
        if self.observe(heartbeat, now):
            return False
        if self._suspected_at is None:
            self._suspected_at = now
            return False
        return now - self._suspected_at >= CONFIRM_AFTER

    def reset(self) -> None:
        """Restart the confirmation. Needed after a failed read: without a Raft leader, no primary can write heartbeats."""
        self._suspected_at = None


class WaitingOrchestrator:
    """The duties of an orchestrator while another host holds the lock."""

    def __init__(self, consul: Consul, session: Session, view: ClusterView, host: str) -> None:
        self._consul, self._session, self._view, self._host = consul, session, view, host
        self._heartbeats = HeartbeatMonitor()

    def confirm_readiness(self, request: PromotionRequest | None) -> None:
        """If `request` names this host, confirm it with a write through the Raft leader. The primary waits for that."""
        session = self._session.id
        if request is None or request.host != self._host or session is None or request.ready_session == session:
            return
        value = encode_value(to_data(leadership.PromotionRequest(host=self._host, ready_session=session)))
        with suppress(ConsulError):  # the request changed or the leader is unreachable, so the primary stays
            self._consul.transact([{"Verb": "cas", "Key": keys.PROMOTION, "Value": value, "Index": request.index}])

    def evict_stalled_primary(self) -> bool:
        """Destroy the session of a primary that has stopped writing although the cluster has a quorum.

        Returns whether the session was destroyed. Raises ConsulError.
        """
        lock_session, heartbeat = self._view.lock_session(), self._view.heartbeat()
        self._heartbeats.observe((lock_session, heartbeat), now())
        if not (lock_session and heartbeat and heartbeat.session == lock_session):
            return False
        if not self._heartbeats.is_overdue(now()):
            return False
        try:
            latest_heartbeat = self._consul.read(keys.HEARTBEAT, consistent=True)
        except ConsulError:
            self._heartbeats.reset()
            raise
        if not self._heartbeats.confirm_stalled((lock_session, latest_heartbeat), now()):
            return False
        self._heartbeats.reset()
        self._consul.put(f"/v1/session/destroy/{lock_session}")
        return True
