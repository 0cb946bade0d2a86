"""The main loop of nexus-delivery, which fetches the artifacts that this host needs and reports which ones it has.

A deploy delivers to the hosts that it can reach, so this agent usually only confirms. It never removes anything.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from ..common.consul import Consul, ConsulError
from ..common.manager_client import ManagerError
from ..common.notify import log, notify, ping_watchdog
from ..common.runtime import Event, Lock, Thread, now, sleep
from ..common.watch import KeyWatch
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.delivery import Artifact, ArtifactKind, Cause, DeliveryReport, HostNeeds, Missing, NeededArtifact
from ..protocol.peers import Fetch, FetchError, FetchState, Grant, Origin
from ..protocol.view import KvView
from . import files, grants, store

# All in seconds.
POLL_INTERVAL = 1.0  # between checks for missing artifacts, which a deploy may deliver too
RESCAN_INTERVAL = 30.0  # between checks of all artifacts
PRUNE_GRACE = 15.0  # a deploy prunes an artifact up to 10 s before the primary removes it from the record
MAX_RETRY_DELAY = 30.0
TRANSIENT_FAILURES = 2  # attempts without an origin that are not reported: the peers get their records at the same time
_CAUSES = {FetchError.DISK_FULL: Cause.DISK_FULL, FetchError.LOCAL: Cause.FAILED, FetchError.CORRUPT: Cause.CORRUPT}
_FETCHING = Missing(cause=Cause.FETCHING)


@dataclass(slots=True)
class _Pending:
    """An artifact that is not on the host. `state` is None during PRUNE_GRACE, and `due_at` is monotonic."""

    state: Missing | None
    due_at: float
    failures: int = 0


class Inventory:
    """Tracks which needed artifacts the host has, and when to fetch the others. Times are monotonic seconds.

    Args:
        find: Returns those of the artifacts that are on the host.
        fetch: Makes one attempt, and returns None if it has succeeded.
    """

    def __init__(
        self,
        find: Callable[[Collection[Artifact]], set[Artifact]],
        fetch: Callable[[NeededArtifact, HostNeeds], Missing | None],
    ) -> None:
        self._find, self._fetch = find, fetch
        self._lock = Lock()  # `scan` and `fetch_next` run in different threads
        self._needs = HostNeeds()
        self._present: dict[Artifact, str] = {}  # with their IDs
        self._pending: dict[Artifact, _Pending] = {}

    def scan(self, needs: HostNeeds, at: float, *, is_full: bool) -> DeliveryReport:
        """Look for the artifacts that are new or missing, or for all of them, and return the report."""
        needed = [entry.artifact for entry in needs.artifacts]
        unknown = {artifact for artifact in needed if is_full or artifact not in self._present}
        absent = unknown - self._find(unknown) if unknown else unknown

        def new_pending(artifact: Artifact) -> _Pending:
            return _Pending(None, at + PRUNE_GRACE) if artifact in self._present else _Pending(_FETCHING, at)

        with self._lock:
            self._needs = needs
            self._pending = {a: self._pending.get(a) or new_pending(a) for a in needed if a in absent}
            self._present = {a: self._present.get(a) or a.id for a in needed if a not in absent}
            for pending in self._pending.values():
                if pending.state is None and at >= pending.due_at:
                    pending.state = _FETCHING
            return DeliveryReport(
                present=(*self._present.values(), *(a.id for a, pending in self._pending.items() if not pending.state)),
                missing={artifact.id: pending.state for artifact, pending in self._pending.items() if pending.state},
            )

    def fetch_next(self, clock: Callable[[], float]) -> bool:
        """Make the most urgent attempt that is due, and return whether there was one."""
        with self._lock:
            needs = self._needs
            due = [
                (e, p) for e in needs.artifacts if (p := self._pending.get(e.artifact)) and p.state and p.due_at <= clock()
            ]
        if not due:
            return False
        # Repeated failures come last, so that slow attempts at one artifact cannot starve the others.
        entry, pending = min(due, key=lambda item: (item[1].failures, not item[0].is_current))
        failure = self._fetch(entry, needs)
        pending.failures += 1  # also after a success, until `scan` has found the artifact
        pending.due_at = clock() + min(MAX_RETRY_DELAY, 2 ** min(pending.failures, 10))
        if failure is None:
            log(f"fetched {entry.artifact.title}")
        elif failure.cause is not Cause.NO_ORIGIN or pending.failures > TRANSIENT_FAILURES:
            if failure != pending.state:
                log(f"cannot fetch {entry.artifact.title}: {failure.detail or failure.cause.value}")
            pending.state = failure
        return True


def _find_present(artifacts: Collection[Artifact]) -> set[Artifact]:
    found = {a for a in artifacts if a.kind is ArtifactKind.FILE and files.has_file(a.name, a.build)}
    return found | store.find_present([a for a in artifacts if a.kind is not ArtifactKind.FILE])


def _fetch(token: str, entry: NeededArtifact, needs: HostNeeds) -> Missing | None:
    artifact = entry.artifact
    try:
        if artifact.kind is ArtifactKind.IMAGE and not shutil.which("docker"):
            return Missing(cause=Cause.NO_DOCKER)
        if artifact.is_from_registry:
            return store.pull_in_subprocess(artifact)
        if artifact.kind is not ArtifactKind.FILE:
            return _fetch_from_peers(entry, needs)
        files.fetch_file(artifact.name, artifact.build, [needs.addresses[name] for name in needs.managers], token)
    except ManagerError as error:
        return Missing(cause=Cause.NO_MANAGER, detail=str(error))
    except OSError as error:
        return Missing(cause=Cause.DISK_FULL if error.errno == errno.ENOSPC else Cause.FAILED, detail=str(error))
    return None


def _fetch_from_peers(entry: NeededArtifact, needs: HostNeeds) -> Missing | None:
    if not entry.peers:
        return Missing(cause=Cause.NO_ORIGIN)
    origins = tuple(Origin(host=peer, address=needs.addresses[peer], ticket=entry.ticket) for peer in entry.peers)
    result = store.fetch_in_subprocess(Fetch(artifact=entry.artifact, origins=origins))
    if result.state is FetchState.INSTALLED:
        return None
    for error, cause in _CAUSES.items():
        if failure := next((failure for failure in result.failures if failure.error is error), None):
            return Missing(cause=cause, detail=failure.detail)
    attempts = sorted(f"{failure.origin}: {failure.error.value}" for failure in result.failures)
    return Missing(cause=Cause.NO_ORIGIN, detail=", ".join(attempts))


class DeliveryAgent:
    """The agent of one worker or load balancer."""

    def __init__(self, consul: Consul, host: str, inventory: Inventory) -> None:
        self._consul, self._host, self._inventory = consul, host, inventory
        self._changed = Event()
        self._needs: HostNeeds | None = None  # None until Consul has responded
        self._granted: HostNeeds | None = None
        self._reported: DeliveryReport | None = None
        self._rescan_at = 0.0

    def run(self) -> None:
        """Run until the process is terminated. An interrupted fetch installs nothing."""
        KeyWatch(self._consul, keys.DELIVERY_NEEDS.of(self._host), self._on_needs, stale=False).start()
        Thread(target=self._fetch_forever, name="fetcher", daemon=True).start()
        notify("READY=1")
        while True:
            ping_watchdog(self._consul.connection_status.status())
            self._changed.clear()
            if (needs := self._needs) is not None:
                self._grant(needs)
                self._report(needs)
            self._changed.wait(POLL_INTERVAL)

    def _on_needs(self, values: KvView) -> None:
        self._needs = values.get(keys.DELIVERY_NEEDS.of(self._host)) or HostNeeds()
        self._changed.set()

    def _fetch_forever(self) -> None:
        while True:
            if self._inventory.fetch_next(now):
                self._changed.set()
            else:
                sleep(POLL_INTERVAL)

    def _grant(self, needs: HostNeeds) -> None:
        if needs != self._granted:
            grants.set_standing_grants(
                Grant(artifact=e.artifact, ticket=e.ticket, addresses=tuple(needs.addresses[peer] for peer in e.peers))
                for e in needs.artifacts
                if e.peers
            )
            self._granted = needs

    def _report(self, needs: HostNeeds) -> None:
        if is_full := now() >= self._rescan_at:
            self._rescan_at, self._reported = now() + RESCAN_INTERVAL, None  # a restore may have replaced the report
        report = self._inventory.scan(needs, now(), is_full=is_full)
        if report != self._reported:
            try:
                self._consul.put(f"/v1/kv/{keys.DELIVERY_REPORTS.of(self._host)}", to_data(report))
                self._reported = report
            except ConsulError:  # the unit's status shows it
                self._reported = None


def main(settings: Mapping[str, Any], token: str) -> int:
    """Run the agent. `settings` has `host`, this host's name."""
    DeliveryAgent(Consul(token), settings["host"], Inventory(_find_present, partial(_fetch, token))).run()
    return 0
