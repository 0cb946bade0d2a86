"""Maintain the primary's lease and the Consul session that holds the lock.

The lease is the right to act as primary, measured on this host's monotonic clock. Only a committed fenced write renews
it (see `lock`), because a quorum has then agreed that this host held the lock after the write started. Renewing the
session does not: the Raft leader responds from memory, and may already have been deposed.

Let R be the interval between fenced writes, A the timeout of a write, L the lease duration and D the session's
lock-delay. No other host can hold the lock while this one acts, provided that L >= R + A and L + A <= D. The session's
TTL is irrelevant, because a false positive of the failure detector can invalidate a session right after a commit.
"""

from __future__ import annotations

from typing import Any

from ...common.consul import Consul, ConsulError
from ...common.notify import log
from ...common.runtime import Event, Thread, now
from ...protocol import naming
from ...protocol.timing import LAN, TimingProfile

# All in seconds.
RENEW_INTERVAL = 1.0  # between two renewals of the session
RENEW_TIMEOUT = 1.0
REGISTER_TIMEOUT = 5.0  # Consul responds after several writes to the catalog, and a retry repeats them
WRITE_TIMEOUT = 1.0  # A; R is waiting.HEARTBEAT_INTERVAL, and the timing profile has L and D


class Lease:
    """A lease that counts from the start of the last committed write. Times are seconds on one monotonic clock."""

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self._renewed_at = float("-inf")

    def renew(self, started_at: float) -> None:
        self._renewed_at = max(self._renewed_at, started_at)

    def end(self) -> None:
        self._renewed_at = float("-inf")

    def remaining(self, at: float) -> float:
        """Return the seconds for which this host may still act. Zero or less means that the lease has expired."""
        return self._renewed_at + self._duration - at


class Session(Thread):
    """A thread that renews this host's session and its health check, and replaces the session if it is invalidated."""

    def __init__(self, consul: Consul, host: str, timing: TimingProfile = LAN) -> None:
        super().__init__(name="session", daemon=True)
        self._consul = consul.clone()
        self._host, self._timing = host, timing
        self._id: str | None = None
        self._registered = False
        self._stopped = Event()

    @property
    def id(self) -> str | None:
        return self._id

    def run(self) -> None:
        while not self._stopped.is_set():
            started_at = now()
            try:
                self._renew()
            except ConsulError as error:
                if error.code == 404:  # invalidated by its health check, destroyed manually, or lost in a restore
                    self._id = None
            except (LookupError, TypeError) as error:  # a malformed response must not end this thread
                log(f"Consul returned an invalid session response: {error!r}")
            self._stopped.wait(max(0.1, RENEW_INTERVAL - (now() - started_at)))

    def _renew(self) -> None:
        try:
            if not self._registered:  # a previous process's registration is bound to a token that may have been deleted
                self._register()
            self._consul.put(f"/v1/agent/check/pass/{naming.ORCHESTRATOR_CHECK}", timeout=RENEW_TIMEOUT)
        except ConsulError as error:
            if error.code not in (404, 500):  # unknown check: 404 in current versions of Consul, 500 in older ones
                raise
            self._register()
        if self._id is None:
            self._id = str(self._consul.put("/v1/session/create", self._definition(), RENEW_TIMEOUT)["ID"])
        else:
            self._consul.put(f"/v1/session/renew/{self._id}", timeout=RENEW_TIMEOUT)

    def _register(self) -> None:
        check = {"TTL": "3s", "Status": "passing", "Notes": "the orchestrator on this host is running"}
        self._consul.put(
            "/v1/agent/service/register", {"Name": naming.ORCHESTRATOR_SERVICE, "Check": check}, REGISTER_TIMEOUT
        )
        self._registered = True

    def _definition(self) -> dict[str, Any]:
        return {
            "Name": f"{naming.ORCHESTRATOR_SERVICE} of {self._host}",
            "TTL": "10s",
            "LockDelay": f"{self._timing.lock_delay:g}s",
            "Behavior": "release",
            "NodeChecks": ["serfHealth"],
            "ServiceChecks": [{"ID": naming.ORCHESTRATOR_CHECK}],
        }

    def end(self) -> None:
        """Stop renewing the session and destroy it. Call it after releasing the lock. Raises ConsulError."""
        self._stopped.set()
        self.join(2 * RENEW_TIMEOUT)
        if self._id:
            self._consul.put(f"/v1/session/destroy/{self._id}", timeout=RENEW_TIMEOUT)
