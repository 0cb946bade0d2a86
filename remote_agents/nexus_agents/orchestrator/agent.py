"""The main loop of nexus-orchestrator: stand by, act as primary and hand over.

Each manager runs an orchestrator, and one of them is the primary. This module decides when to acquire and release the
primary lock. `election` has the mechanisms, and `primary` has the work that the primary does.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..common.consul import Consul, ConsulError
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import now, on_stop_signal
from ..common.stats import StatsExporter
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.leadership import Event, EventKind
from ..protocol.monitoring import OrchestratorStats
from ..protocol.timing import TimingProfile, configured_profile
from .catalog import CatalogMirror
from .cluster_view import ClusterView
from .delivery import NeedsPublisher
from .election.lock import FencedLock, NotPrimaryError
from .election.promotion import YIELD_TIMEOUT, PromotionRequest, PromotionTracker
from .election.session import Session
from .election.term_log import TERM_LOG_FILE, TermLog
from .election.unlock import session_file
from .election.waiting import HEARTBEAT_INTERVAL, WaitingOrchestrator
from .mesh_probes import MeshProbes, host_responds
from .primary import PrimaryLoop

# All in seconds.
POLL_INTERVAL = 1.0  # between two ticks while nothing changes
RETRY_DELAY = 0.2  # after a failed attempt to acquire the lock or to write a heartbeat
LOG_REPEAT_INTERVAL = 30.0  # before an unchanged status is logged again
HANDOVER_COOLDOWN = 10.0  # for which a host does not compete for the lock after handing it over
PREFERENCE_DELAY = 0.5  # for which other hosts leave a free lock to the host with `primary: true` in hosts.yml
DRAINED_DELAY = 5.0  # for which a drained host leaves a free lock to others; a drained primary is better than none


class Orchestrator:
    """One manager's orchestrator, which is either the primary or a standby."""

    _cycles, _cycle_seconds = 0, 0.0  # totals as primary since this process started

    def __init__(
        self, consul: Consul, host: str, preferred: str | None, state: Path, runtime: Path, timing: TimingProfile
    ) -> None:
        """Create the orchestrator and start its watches.

        Args:
            consul: The client for the main thread.
            host: This manager's name.
            preferred: The host with `primary: true` in hosts.yml, if any.
            state: A persistent directory.
            runtime: A directory that systemd removes when the unit stops.
            timing: Sets the lease and the lock-delay.
        """
        self._consul, self._host, self._preferred = consul, host, preferred
        self._session_file = session_file(runtime)
        self._stored_session: str | None = None  # the session ID in that file
        self._session = Session(consul, host, timing)
        self._lock = FencedLock(consul, self._session, host, state / "epoch", TermLog(state / TERM_LOG_FILE), timing)
        self._view = ClusterView(consul)
        self._waiting = WaitingOrchestrator(consul, self._session, self._view, host)
        self._primary_loop = PrimaryLoop(consul, self._lock, self._view, MeshProbes(host_responds))
        self._mirror = CatalogMirror(consul, lambda: self._primary_loop.catalog if self._lock.held else None)
        self._needs = NeedsPublisher(
            consul, self._lock, lambda: self._primary_loop.needs_trigger, self._primary_loop.artifact_waits.set_lacking
        )
        self._heartbeat_at = float("-inf")  # when the last successful heartbeat write started
        self._promotions = PromotionTracker()
        self._is_primary = False
        self._no_candidate_until, self._lock_free_since = float("-inf"), float("inf")
        self._last_logged = ("", float("-inf"))
        self._stopping = False

    def run(self) -> None:
        on_stop_signal(self.stop)
        self._session.start()
        self._mirror.start()
        self._needs.start()
        notify("READY=1")
        while not self._stopping:
            ping_watchdog(self._consul.connection_status.status())
            self._store_session_id()
            try:
                self._tick()
            except NotPrimaryError as error:
                self._step_down(str(error))
            except ConsulError as error:
                self._primary_loop.invalidate()  # the last write may or may not have been committed
                self._log_status(f"waiting for Consul: {error}")
            self._view.changed.wait(self._wait_time())
            self._view.changed.clear()
        self._shut_down()

    def _wait_time(self) -> float:
        """Return the seconds until the next tick if nothing changes.

        The primary wakes up for its next heartbeat, and retries a failed one quickly, before the lease expires. A standby
        polls a free lock, because no watch reports the end of the lock-delay.
        """
        if not self._is_primary:
            return RETRY_DELAY if self._view.is_lock_free() else POLL_INTERVAL
        return min(POLL_INTERVAL, max(RETRY_DELAY, self._heartbeat_at + HEARTBEAT_INTERVAL - now()))

    def stop(self) -> None:
        self._stopping = True
        self._view.changed.set()

    def stats(self) -> OrchestratorStats:
        """Return the statistics for the metrics agent. Called from the exporter's thread."""
        return OrchestratorStats(
            primary=self._is_primary,
            epoch=self._lock.epoch,
            cycles=self._cycles,
            cycle_seconds=self._cycle_seconds,
            placements=self._primary_loop.assignment_counts(),
        )

    def _store_session_id(self) -> None:
        """Save the session ID, so that ExecStopPost can release the lock immediately if this process dies.

        Without the file, the lock is released only when the TTL of the session's health check expires.
        """
        if self._session.id not in (None, self._stored_session):
            with suppress(OSError):
                self._session_file.write_text(str(self._session.id))
                self._stored_session = self._session.id

    def _tick(self) -> None:
        if self._is_primary and not self._lock.held:
            raise NotPrimaryError("no write was committed before the lease expired")
        if not self._is_primary:
            self._stand_by()
        elif now() >= self._heartbeat_at + HEARTBEAT_INTERVAL:
            started_at = now()
            self._lock.heartbeat()
            self._heartbeat_at = started_at
        if self._is_primary and self._view.is_ready():
            self._act_as_primary()

    def _stand_by(self) -> None:
        # This host's session can still hold the lock: the lease expired while no writes were possible, or the response
        # to `acquire` arrived too late.
        holds_lock = self._session.id is not None and self._view.lock_session() == self._session.id
        if not (self._view.is_lock_free() or holds_lock):
            self._lock_free_since = float("inf")
            self._log_status("standing by")
            self._waiting.confirm_readiness(self._pending_request())
            if self._waiting.evict_stalled_primary():
                self._log_status("the primary holds the lock but has stopped writing: destroyed its session")
            return
        self._lock_free_since = min(self._lock_free_since, now())
        if not self._should_yield_lock(holds_lock) and self._session.id is not None:
            self._acquire_lock()

    def _pending_request(self) -> PromotionRequest | None:
        return self._promotions.pending(self._view.promotion_request())

    def _should_yield_lock(self, holds_lock: bool) -> bool:
        request = self._pending_request()
        if request and request.host == self._host:
            return False
        if now() < self._no_candidate_until:
            return True
        if not holds_lock and self._host in self._view.drains() and now() - self._lock_free_since < DRAINED_DELAY:
            return True
        delay = YIELD_TIMEOUT if request else PREFERENCE_DELAY
        preferred_host = request.host if request else self._preferred
        return not holds_lock and preferred_host not in (None, self._host) and now() - self._lock_free_since < delay

    def _acquire_lock(self) -> None:
        try:
            self._lock.acquire(self._view.reported_epochs())
        except (ConsulError, NotPrimaryError, OSError) as error:
            self._log_status(f"the lock is free, but cannot be acquired yet: {error}")
            self._view.changed.wait(RETRY_DELAY)
            return
        self._is_primary, self._heartbeat_at = True, now()
        self._primary_loop.start()
        self._promotions.lock_acquired(self._view.promotion_request())
        self._log_status(f"primary, epoch {self._lock.epoch}")

    def _act_as_primary(self) -> None:
        if not self._hand_over_if_requested(self._pending_request()):
            started_at = now()
            self._log_status(self._primary_loop.cycle())
            self._cycles, self._cycle_seconds = self._cycles + 1, self._cycle_seconds + now() - started_at

    def _hand_over_if_requested(self, request: PromotionRequest | None) -> bool:
        """Handle a promotion request. Return whether the lock was released for the requested host."""
        if request is None:
            return False
        if request.host == self._host:
            self._close_request(request, [])
            return False
        decline_reason = self._promotions.decline_reason(request, self._view.can_be_primary(request.host), now())
        if decline_reason:
            text = f"cannot promote {request.host}: it {decline_reason}; {self._host} remains primary"
            self._close_request(request, [Event(kind=EventKind.PROMOTION_DECLINED, text=text)])
        if decline_reason is not None:
            return False
        self._is_primary = False
        self._lock.resign(f"handing over to {request.host}")
        # Not reached if the unlock failed. This session may then still hold the lock, and must be able to reacquire it.
        self._no_candidate_until = now() + HANDOVER_COOLDOWN
        self._log_status(f"handed over to {request.host}")
        return True

    def _close_request(self, request: PromotionRequest, events: Sequence[Event]) -> None:
        """Delete a request and remember its index. Otherwise a stale read of it would trigger further handovers."""
        self._lock.write([{"Verb": "delete", "Key": keys.PROMOTION}], events)
        self._promotions.mark_handled(request.index)

    def _step_down(self, reason: str) -> None:
        self._lock.drop(reason)
        self._is_primary = False
        self._log_status(f"stopped acting as primary of epoch {self._lock.epoch}: {reason}")

    def _shut_down(self) -> None:
        try:
            self._lock.resign("stopped")
            self._session.end()
        except (ConsulError, NotPrimaryError) as error:
            log(f"could not release the lock and session: {error}")
        log("stopped")

    def _log_status(self, text: str) -> None:
        """Log a status line. An unchanged line is repeated only every LOG_REPEAT_INTERVAL seconds."""
        last_text, last_at = self._last_logged
        if text != last_text or now() - last_at >= LOG_REPEAT_INTERVAL:
            log(text)
            self._last_logged = (text, now())


def main(settings: Mapping[str, Any], token: str) -> int:
    """Run the orchestrator until it is stopped, and return the exit code.

    Args:
        settings: `host`, `preferred` (a host or null), the directories `state` and `runtime`, and optionally `timing`
            and `stats_dir`, the directory for statistics.
        token: The agent's Consul token.
    """
    directories = Path(settings["state"]), Path(settings["runtime"])
    orchestrator = Orchestrator(
        Consul(token), settings["host"], settings["preferred"], *directories, configured_profile(settings)
    )
    StatsExporter(settings.get("stats_dir"), lambda: to_data(orchestrator.stats())).start()
    orchestrator.run()
    return 0
