"""Run the key service and, while this host is the primary, maintain the repositories and assign drills.

Each destination has its own thread, so that an unreachable one delays neither the others nor the key service.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ...common.consul import Consul, ConsulError
from ...common.notify import log, notify, ping_watchdog
from ...common.runtime import Event, Thread, sleep, wall_time
from ...common.watch import watch_ticks
from ...protocol import keys
from ...protocol.archive import IDLE_WAL_INTERVAL
from ...protocol.backups import (
    CLOCK_TOLERANCE,
    CONSUL,
    DrillAssignment,
    Keyring,
    ManagerSecrets,
    ManagerSettings,
    RepositoryStatus,
    repository_of,
    volume_of,
)
from ...protocol.codec import decode, from_data
from ..errors import BackupError
from ..restic import Restic
from . import cluster_state, consul_snapshots
from .drills import plan_drills
from .integrity import Jobs
from .key_service import KeyServer
from .renames import follow_renames
from .repository import COMMAND_TIMEOUT, STALE_LOCK_AGE, ArchiveCheck, RepositoryCheck
from .store import WATCHED_PATHS, State, Store
from .takeovers import TakeoverCheck

# All in seconds.
CONSUL_TIMEOUT = 10.0
TICK = 5.0
CHECK_INTERVAL = 3300.0  # between checks of a repository whose inputs have not changed
MIN_CHECK_INTERVAL = 4.0  # however often a worker reports; each check costs 0.5 s of CPU time
MAX_RETRY_INTERVAL = 120.0


def repositories(state: State) -> list[tuple[str, str]]:
    """Return the volume and the destination of each repository. Volumes come first, because workers wait for them."""
    volumes = [
        (name, target)
        for volume, policy in state.policies.volumes.items()
        for name in policy.repository_names(volume)
        for target in policy.destinations
    ]
    return [*volumes, *((CONSUL, target) for target in state.policies.destinations)]


def obsolete_keys(state: State) -> list[str]:
    """Return the keys of repositories and volumes that no policy names anymore. Repositories are never deleted."""
    if state.policies.rejected:
        return []
    known = {name.partition("/")[::2] for name in state.values.keys_of(keys.REPOSITORY_STATUS)}
    unused = sorted(known - set(repositories(state)))
    names = {name for volume, policy in state.policies.volumes.items() for name in policy.repository_names(volume)}
    drilled = [name for name in state.values.keys_of(keys.DRILL_RECORDS) if name not in names]
    stale = [key for pair in unused for key in (keys.REPOSITORY_LEDGERS.of(*pair), keys.REPOSITORY_STATUS.of(*pair))]
    return [*stale, *map(keys.DRILL_RECORDS.of, drilled)]


def idle_statuses(state: State, destination: str, now: float) -> dict[str, RepositoryStatus]:
    """Return, by key, the new status of each archive whose worker reports no change since a batch that was confirmed."""
    changes: dict[str, RepositoryStatus] = {}
    for name, target in repositories(state):
        if target == destination and name != volume_of(name):
            status, report = state.status(name, target), state.archive_report(volume_of(name), target)
            is_plausible = report.idle_until <= min(status.shipped_at + IDLE_WAL_INTERVAL, now + CLOCK_TOLERANCE)
            is_confirmed = report.shipped_until == status.shipped_at
            if is_plausible and is_confirmed and report.idle_until > status.idle_until:
                changes[keys.REPOSITORY_STATUS.of(name, target)] = replace(status, idle_until=report.idle_until)
    return changes


@dataclass(frozen=True, slots=True)
class _LastCheck:
    at: float = 0  # Unix seconds
    trigger: object = None  # the inputs of that check; see `_trigger`
    retry_after: float = 0  # seconds; 0 after a success


class DestinationLoop:
    """The loop that checks the repositories of one destination, one at a time."""

    def __init__(
        self,
        consul: Consul,
        name: str,
        *,
        keyring: Keyring,
        settings: ManagerSettings,
        clock: Callable[[], float] = wall_time,
        takeovers: TakeoverCheck | None = None,
    ) -> None:
        self.wake = Event()
        self.jobs = Jobs(self.wake.set)
        self._takeovers = takeovers
        self._store, self._name = Store(consul, settings.host), name
        self._keyring, self._settings, self._clock = keyring, settings, clock
        self._checks: dict[str, _LastCheck] = {}

    def run(self) -> None:
        # If this host becomes the primary first, its checks remove the locks.
        """Remove this host's stale locks, and then run the due checks each time `wake` is set. Never returns."""
        while not self._remove_own_locks() and not self.wake.wait(TICK):
            pass
        while self.wake.wait():
            self.wake.clear()
            with contextlib.suppress(ConsulError):  # the connection status reports it if it persists
                while self.step():
                    pass

    def _remove_own_locks(self) -> bool:
        """Unlock the repositories that this host was pruning when it died. Return False if the caller must retry.

        Only this host can know that its prune has ended. The ledger still names this host, so no successor prunes meanwhile.
        """
        try:
            for volume in self._store.interrupted_prunes(self._name):
                credentials = self._keyring.credentials(self._name, volume, admin=True)
                Restic(credentials, binary=self._settings.restic).run("unlock", timeout=COMMAND_TIMEOUT)
        except (BackupError, ConsulError):
            return False
        return True

    def next_due(self, state: State) -> str | None:
        """Return the volume that has waited longest for a check that is due."""
        due = [volume for volume, name in repositories(state) if name == self._name and self._is_due(state, volume)]
        return min(due, key=lambda volume: self._last(volume).at, default=None)

    def has_work(self, state: State) -> bool:
        """Return whether `step` would do something."""
        return bool(self.next_due(state) or idle_statuses(state, self._name, self._clock()))

    def step(self) -> bool:
        """Check one repository, or return False if none is due or this host is not the primary. Raises ConsulError.

        The progress of idle archives is recorded first. That makes no request to the destination.
        """
        state = self._store.fetch()
        for key, status in idle_statuses(state, self._name, self._clock()).items() if state else ():
            self._store.write({key: status})
        if state is None or self.next_due(state) is None:
            return False
        if self._takeovers:
            self._takeovers.refresh([self._name])
        state = self._store.fetch()
        if state is None or (volume := self.next_due(state)) is None:
            return False
        credentials = self._keyring.credentials(self._name, volume, admin=True)
        check = (RepositoryCheck if volume == volume_of(volume) else ArchiveCheck)(
            self._store, state, volume, credentials=credentials, settings=self._settings, clock=self._clock, jobs=self.jobs
        )
        retry_after = min(2 * self._last(volume).retry_after or MIN_CHECK_INTERVAL, MAX_RETRY_INTERVAL)
        try:
            if check.run():
                retry_after = 0
        finally:
            self._checks[volume] = _LastCheck(self._clock(), self._trigger(state, volume), retry_after)
        return True

    def _last(self, volume: str) -> _LastCheck:
        return self._checks.get(volume, _LastCheck())

    def _is_due(self, state: State, volume: str) -> bool:
        last = self._last(volume)
        is_current = last.trigger == self._trigger(state, volume) and state.status(volume, self._name).checked_at
        if self.jobs.finished(volume):
            return True
        return abs(self._clock() - last.at) >= ((last.retry_after or CHECK_INTERVAL) if is_current else MIN_CHECK_INTERVAL)

    def _trigger(self, state: State, volume: str) -> object:
        """Return a value whose change calls for a check."""
        common = state.values.primary(), state.values.ownership(), state.request(volume, self._name)
        if volume == CONSUL:
            return common, consul_snapshots.fingerprint(state), cluster_state.current_label(self._settings)
        failed_drill = state.drill_record(volume).failed.get(self._name)
        if (source := volume_of(volume)) != volume:
            report = state.archive_report(source, self._name)
            if not report.failure:  # an idle or a stopped database advances only these
                report = replace(report, at=0, stopped_at=0, idle_until=0)
            return common, report, state.policies.volumes[source].continuous, failed_drill
        return common, state.report(volume).results.get(self._name), state.policies.volumes[volume].keep, failed_drill


def reconcile(store: Store, now: float) -> State | None:
    """Assign drills and delete obsolete keys. Returns None if this host is not the primary. Raises ConsulError."""
    state = store.fetch()
    while state and follow_renames(store, state, repositories(state)):
        state = store.fetch()
    if state is None:
        return None
    changes: dict[str, object] = dict.fromkeys(obsolete_keys(state)[:60])
    for key, message in plan_drills(state, store.alive_hosts(), now).items():
        ledger = None
        if isinstance(message, DrillAssignment):
            ledger = store.ledger(repository_of(key.rpartition("/")[2], message.snapshot), message.destination)
        # A drill reads without a lock, so a prune in progress could make it fail.
        if not (ledger and ledger.locked_by and now - ledger.locked_at < STALE_LOCK_AGE):
            changes[key] = message
    if changes:
        store.write(changes)
        log(f"Updated {', '.join(changes)}")
    return state


def main(data: Mapping[str, Any], token: str | None) -> int:
    """Run the agent forever. `data` has the fields of `ManagerSettings`."""
    settings = from_data(ManagerSettings, data)
    secrets = decode(ManagerSecrets, Path(settings.secrets).read_bytes())
    consul = Consul(token, settings.consul, CONSUL_TIMEOUT)
    buckets = [name for name, destination in secrets.keyring.destinations.items() if destination.s3]
    takeovers = TakeoverCheck(consul, secrets.keyring, settings, shared=buckets)
    server = KeyServer(settings.address, settings.port, consul, secrets, takeovers)
    Thread(target=server.serve_forever, args=(None,), daemon=True).start()
    loops = [
        DestinationLoop(consul, name, keyring=secrets.keyring, settings=settings, takeovers=takeovers)
        for name in secrets.keyring.destinations
    ]
    for loop in loops:
        Thread(target=loop.run, daemon=True).start()
    notify("READY=1")
    store, ticks = Store(consul, settings.host), watch_ticks(consul, WATCHED_PATHS, TICK)
    while True:
        with contextlib.suppress(ConsulError):
            state = reconcile(store, wall_time())
            for loop in loops:
                if state and loop.has_work(state):
                    loop.wake.set()
        ping_watchdog(consul.connection_status.status())
        sleep(0.2)  # bounds the work that a worker can cause by reporting
        next(ticks)
