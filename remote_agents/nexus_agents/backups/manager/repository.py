"""Maintain one repository: create it, confirm its backups, remove stale locks, and prune.

Each step is recorded in the ledger first, in a transaction that requires the primary's lock. A successor can therefore
continue at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from ...common.notify import log
from ...common.runtime import format_utc
from ...protocol import keys
from ...protocol.backups import CONSUL, Credentials, Failure, FailureReason, ManagerSettings, SnapshotInfo
from ..errors import BackupError
from ..restic import PENDING_HOST, Restic
from . import consul_snapshots, retention
from .retention import DAY, HOUR, Ledger
from .store import State, Store

# All in seconds.
PRUNE_INTERVAL = 6 * HOUR  # or the retention period, if that is shorter
PRUNE_TIMEOUT = 20 * 60
COMMAND_TIMEOUT = 120
STALE_LOCK_AGE = 31 * 60  # restic's limit is 30 minutes
# `restic unlock` also removes a running backup's lock if it has this host's name but another user or machine. The backup
# renews its lock every 5 minutes, and a prune before that would delete its data.
PRUNE_DELAY = 10 * 60

MAX_REPACK = "256M"  # per prune, which bounds the time for which the repository is locked
MAX_FORGET = 2000  # snapshots per prune, to fit on a command line


class RepositoryCheck:
    """One round of maintenance. `volume` is CONSUL or has a policy in `state`, and `clock` returns Unix seconds."""

    def __init__(
        self,
        store: Store,
        state: State,
        volume: str,
        *,
        credentials: Credentials,
        settings: ManagerSettings,
        clock: Callable[[], float],
    ) -> None:
        self._store, self._state, self._volume, self._settings, self._clock = store, state, volume, settings, clock
        self._restic = Restic(credentials, binary=settings.restic, cache_dir=settings.cache)
        self._url, self._destination = credentials.url, credentials.destination
        self._keep = consul_snapshots.KEEP if volume == CONSUL else state.policies.volumes[volume].keep
        self._status = state.status(volume, self._destination)
        self._ledger_key = keys.repository_ledger_key(volume, self._destination)
        self._ledger = Ledger(url="", latest=0)
        self._snapshots: list[SnapshotInfo] = []
        self._is_postponed = False

    def run(self) -> bool:
        """Update the repository's status, and return False if the check should be repeated soon. Raises ConsulError."""
        self._ledger = self._store.ledger(self._volume, self._destination) or self._ledger
        if self._ledger.url not in ("", self._url):  # the destination now points elsewhere
            self._status = replace(self._status, newest=None, count=0)
        try:
            self._list()
            failure = self._upload() if self._volume == CONSUL else None
            self._publish(failure)  # before a prune, which can take minutes
            if self._maintain(failure or self._backup_failure()):
                self._publish(failure)
        except BackupError as error:
            self._publish(failure := error.failure)
        return not (failure or self._ledger.locked_by or self._is_postponed)

    @property
    def _backups(self) -> list[SnapshotInfo]:
        return [snapshot for snapshot in self._snapshots if snapshot.kind]

    def _list(self) -> None:
        try:
            self._record(self._restic.snapshots())
        except BackupError as error:
            if error.reason is not FailureReason.MISSING:
                raise
            self._record([])
            self._restic.run("init", timeout=COMMAND_TIMEOUT)
            self._log("created the repository")

    def _record(self, snapshots: list[SnapshotInfo]) -> None:
        self._snapshots, now = snapshots, self._clock()
        ledger = self._ledger if self._ledger.url == self._url else retention.new_ledger(self._url, self._backups, now)
        self._save(retention.record(ledger, self._backups, self._keep, now))
        self._status = replace(self._status, newest=retention.newest(self._backups, now), count=len(self._backups))

    def _upload(self) -> Failure | None:
        if consul_snapshots.is_due(self._state, self._status.newest, self._clock()):
            try:
                consul_snapshots.upload(self._restic, self._settings, self._state)
            except BackupError as error:
                return error.failure
            self._list()
        return None

    def _backup_failure(self) -> Failure | None:
        result = self._state.report(self._volume).results.get(self._destination)
        return result.failure if result else None

    def _maintain(self, backup_failure: Failure | None) -> bool:
        """Unlock or prune if that is due, and return whether the status may have changed."""
        ledger, now, reason = self._ledger, self._clock(), backup_failure.reason if backup_failure else None
        if ledger.locked_by or reason is FailureReason.LOCKED:
            # A former primary may still be pruning.
            if ledger.locked_by in ("", self._settings.host) or abs(now - ledger.locked_at) > STALE_LOCK_AGE:
                self._unlock()
            return False
        is_full = reason is FailureReason.FULL
        # Only a new backup makes a prune due, so none disturbs the restore of a volume whose host is dead.
        is_due = is_full or ledger.prune_failure or ledger.latest - ledger.pruned_at >= min(PRUNE_INTERVAL, self._keep)
        if not is_due or now < ledger.prune_after < now + DAY:
            return False
        if self._is_in_use():
            self._is_postponed = True
            return False
        self._prune(self._deletable(), is_full=is_full)
        return True

    def _is_in_use(self) -> bool:
        """Return whether a prune would delay a backup, or repack data that a restore is reading without a lock."""
        state = self._store.fetch()
        if state is None or state.placement(self._volume).hold or any(name == self._volume for _, name in state.drills):
            return True
        return state.report(self._volume).running_since is not None and not self._is_prune_overdue()

    def _is_prune_overdue(self) -> bool:
        policy = self._state.policies.volumes.get(self._volume)
        return self._clock() - self._ledger.pruned_at > DAY + (policy.every if policy else 0)

    def _deletable(self) -> list[SnapshotInfo]:
        now, passed = self._clock(), self._state.drill_record(self._volume).passed
        proven = passed.snapshot.id if passed and passed.snapshot else None
        expired = [s for s in retention.expired(self._ledger, self._backups, self._keep, now) if s.id != proven]
        pending = [snapshot for snapshot in self._snapshots if snapshot.host == PENDING_HOST]
        return [*expired, *retention.abandoned(pending, self._status.newest, now)][:MAX_FORGET]

    def _prune(self, deletable: Sequence[SnapshotInfo], *, is_full: bool) -> None:
        now = self._clock()
        self._save(replace(self._ledger, locked_by=self._settings.host, locked_at=now))
        try:
            if deletable:
                self._restic.run("forget", "--quiet", *(snapshot.id for snapshot in deletable), timeout=4 * COMMAND_TIMEOUT)
                self._save(retention.without(self._ledger, deletable))
            # Repacking needs free space.
            self._restic.run("prune", "--quiet", f"--max-repack-size={0 if is_full else MAX_REPACK}", timeout=PRUNE_TIMEOUT)
        except BackupError as error:
            failure = BackupError(error.reason, f"cannot delete old backups: {error}").failure
            self._log(failure.detail)
            if error.reason is not FailureReason.LOCKED or self._is_prune_overdue():
                self._save(replace(self._ledger, prune_failure=failure, prune_after=self._clock() + HOUR))
            self._unlock()
            return
        after = now + PRUNE_DELAY if is_full else 0
        self._save(replace(self._ledger, locked_by="", pruned_at=now, prune_after=after, prune_failure=None))
        self._log(f"deleted {len(deletable)} snapshots")
        self._list()

    def _unlock(self) -> None:
        self._save(replace(self._ledger, prune_after=max(self._ledger.prune_after, self._clock() + PRUNE_DELAY)))
        self._restic.run("unlock", timeout=COMMAND_TIMEOUT)
        self._save(replace(self._ledger, locked_by=""))

    def _save(self, ledger: Ledger) -> None:
        if ledger != self._ledger:
            self._store.write({self._ledger_key: ledger})
            self._ledger = ledger

    def _publish(self, failure: Failure | None) -> None:
        now = self._clock()
        failure = failure or _lasting_failure(self._ledger, self._backups, now)
        if failure != self._status.failure:
            self._log(f"{failure.reason}: {failure.detail}" if failure else "healthy again")
        since = (self._status.failing_since or now) if failure else None
        self._status = replace(self._status, checked_at=now, failure=failure, failing_since=since)
        self._store.write({keys.repository_status_key(self._volume, self._destination): self._status})

    def _log(self, text: str) -> None:
        log(f"{self._volume} in {self._destination}: {text}")


def _lasting_failure(ledger: Ledger, backups: Sequence[SnapshotInfo], now: float) -> Failure | None:
    """Return what the operator must learn about a repository that responds. Events are reported for a day."""
    if ledger.lost and now - ledger.lost_at < DAY:
        backups_lost = "1 backup" if ledger.lost == 1 else f"{ledger.lost} backups"
        return Failure(reason=FailureReason.LOST, detail=f"{backups_lost} disappeared before {format_utc(ledger.lost_at)}")
    if snapshot := retention.recently_postdated(ledger, backups, now):
        return Failure(detail=f"backup {snapshot.id[:8]} is dated {format_utc(snapshot.at)}; check the hosts' clocks")
    return ledger.prune_failure
