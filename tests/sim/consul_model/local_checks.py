"""An agent's TTL checks, and their sync to the catalog (anti-entropy).

An agent sends each change to the servers immediately. If that fails, it does not retry until the next change or the next
full sync, 60 to 120 seconds later. A failed full sync is retried after 15 to 30 seconds.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .agent import ConsulAgent
    from .request import Request


FULL_SYNC_INTERVAL, RETRY_DELAY = (60.0, 120.0), (15.0, 30.0)  # seconds


class LocalChecks:
    """The checks registered with one agent.

    Attributes:
        statuses: Statuses by check ID. Survives a restart.
    """

    def __init__(self, agent: ConsulAgent) -> None:
        self._agent, self._hub = agent, agent.scheduler
        self._ttls: dict[str, float] = {}  # seconds, by check ID
        self.statuses: dict[str, str] = {}
        self._passed_at: dict[str, float] = {}  # TTL check -> last pass, on the machine's clock
        self._syncing = False
        self._waiting: list[Callable[[], None]] = []
        self._syncs = 0  # sequence number of the latest scheduled full sync
        self._unsynced: set[str] = set()  # IDs of checks to update in the catalog
        self.full_sync_at(*FULL_SYNC_INTERVAL)

    # HTTP API

    def serve(self, request: Request) -> None:
        path = request.path.removeprefix("/v1/agent/")
        if path == "checks":
            request.answer(200, 0, json.dumps({check: {"Status": status} for check, status in self.statuses.items()}))
        elif path == "service/register":
            self._register(json.loads(request.body or "{}"))
            self._sync(lambda: request.answer(200, 0, ""))
        elif path.startswith("check/"):
            self._update(request, *path.removeprefix("check/").split("/", 1))

    def _register(self, body: dict[str, Any]) -> None:
        """Register a service. Re-registering keeps the check's status, even if one is given (test_consul_model)."""
        check = f"service:{body['Name']}"
        self._ttls[check] = float(body["Check"]["TTL"].rstrip("s"))
        self._unsynced.add(check)
        if self.statuses.setdefault(check, body["Check"].get("Status", "critical")) == "passing":
            self._passed(check)

    def _update(self, request: Request, verb: str, check: str) -> None:
        """Pass or fail a TTL check. An unknown check is a 404 (test_consul_model)."""
        if check not in self.statuses:
            request.answer(404, 0, f"Unknown check ID {check!r}")
            return
        if verb == "pass":
            self._passed(check)
        self._set(check, "passing" if verb == "pass" else "critical")
        request.answer(200, 0, "")

    # Running checks

    def _passed(self, check: str) -> None:
        first = check not in self._passed_at
        self._passed_at[check] = self._agent.machine.clock()
        if first:
            self._watch_ttl(check)

    def _watch_ttl(self, check: str) -> None:
        ttl, machine = self._ttls[check], self._agent.machine
        remaining = self._passed_at[check] + ttl - machine.clock()
        if remaining <= 0:
            del self._passed_at[check]
            self._set(check, "critical")
        else:
            due = self._hub.now + machine.to_scheduler_seconds(remaining) + 1e-3
            self._hub.at(due, self._agent.process, lambda _: check in self._passed_at and self._watch_ttl(check))

    def _set(self, check: str, status: str) -> None:
        if self.statuses[check] != status:
            self.statuses[check] = status
            self._unsynced.add(check)
            self._sync(lambda: None)

    # Catalog sync

    def _sync(self, on_finished: Any) -> None:
        """Send pending changes, one sync at a time. Call `on_finished` afterwards, on success or failure."""
        if self._syncing:
            self._waiting.append(on_finished)
            return
        pending = sorted(self._unsynced)
        open_writes = len(pending)
        if not pending:
            on_finished()
            return
        self._syncing = True

        def on_written(check: str, sent_status: str | None, ok: bool) -> None:
            nonlocal open_writes
            open_writes -= 1
            if ok and self.statuses.get(check) == sent_status:
                self._unsynced.discard(check)
            if open_writes == 0:
                self._syncing = False
                on_finished()
                waiting, self._waiting = self._waiting, []
                for callback in waiting:
                    self._sync(callback)

        node = self._agent.name
        for check in pending:
            status = self.statuses[check]
            entry = (node, check, status, check.removeprefix("service:"))
            self._agent.write("check", entry, lambda ok, c=check, s=status: on_written(c, s, ok))

    def full_sync_at(self, soonest: float, latest: float) -> None:
        """Reschedule the next full sync to a random time between `soonest` and `latest` seconds from now."""
        self._syncs += 1
        planned, due = self._syncs, self._hub.now + self._hub.rng.uniform(soonest, latest)
        self._hub.at(due, self._agent.process, lambda _: planned == self._syncs and self.full_sync())

    def full_sync(self) -> None:
        """Send every check to the catalog."""
        self._unsynced |= self.statuses.keys()
        self._sync(lambda: self.full_sync_at(*(RETRY_DELAY if self._unsynced else FULL_SYNC_INTERVAL)))

    def started(self) -> None:
        """Reload the checks after an agent restart. They keep their status."""
        self._syncing, self._waiting = False, []
        for check in self.statuses:
            self._passed_at[check] = self._agent.machine.clock()
            self._watch_ttl(check)
        self.full_sync_at(0.3, 0.6)
