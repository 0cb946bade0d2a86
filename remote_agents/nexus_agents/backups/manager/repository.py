"""Maintain one repository: create it, confirm and check its backups, remove stale locks, and prune.

Each step is recorded in the ledger first, in a transaction that requires the primary's lock. A successor can therefore
continue at any point.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from ...common.notify import log
from ...common.runtime import format_utc
from ...protocol import keys
from ...protocol.archive import summarize
from ...protocol.backups import (
    CONSUL,
    Credentials,
    Failure,
    FailureReason,
    Finding,
    FindingKind,
    ManagerSettings,
    RepositoryAction,
    SnapshotInfo,
    volume_of,
)
from ...protocol.ledgers import Ledger
from ..errors import BackupError
from ..restic import PENDING_HOST, Restic
from . import cluster_state, consul_snapshots, findings, integrity, retention
from .integrity import Job, Jobs, Outcome
from .retention import DAY, HOUR
from .store import State, Store

# All in seconds.
PRUNE_INTERVAL = 6 * HOUR  # or a third of the retention period, so that a regular prune is never held
PRUNE_TIMEOUT = 20 * 60
COMMAND_TIMEOUT = 120
CHECK_GRACE = 2 * HOUR  # how long checks of the data may fail to finish before the failure is reported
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
        jobs: Jobs,
    ) -> None:
        self._store, self._state, self._volume, self._settings, self._clock = store, state, volume, settings, clock
        self._restic = Restic(credentials, binary=settings.restic, cache_dir=settings.cache)
        self._url, self._destination = credentials.url, credentials.destination
        self._keep = consul_snapshots.KEEP if volume == CONSUL else state.policies.volumes[volume_of(volume)].keep
        self._status = state.status(volume, self._destination)
        self._ledger_key = keys.REPOSITORY_LEDGERS.of(volume, self._destination)
        self._ledger = Ledger(url="", latest=0)
        self._snapshots: list[SnapshotInfo] = []
        self._expired: list[SnapshotInfo] = []
        self._is_postponed = False
        self._jobs, request = jobs, state.request(volume, self._destination)
        self._request = request if request and request.id != self._status.last_request_id else None

    def run(self) -> bool:
        """Update the repository's status, and return False if the check should be repeated soon. Raises ConsulError."""
        if job := self._jobs.finished(self._volume):
            del self._jobs.by_volume[self._volume]
        self._ledger = self._store.ledger(self._volume, self._destination) or self._ledger
        if self._ledger.url not in ("", self._url):  # the destination now points elsewhere
            self._status = replace(self._status, newest=None, count=0, findings=(), size_baseline=0)
        if (running := self._jobs.by_volume.get(self._volume)) and running.action is RepositoryAction.REPAIR_SNAPSHOTS:
            self._publish(None)  # without a listing, in which the snapshots that it is replacing would count as lost
            return False
        try:
            self._list()
            if job and job.outcome and job.session == self._store.lock.session:
                self._record_outcome(job.outcome, job.request_id)
            self._close_findings()
            failure = self._upload() if self._volume == CONSUL else None
            self._publish(failure)  # before a prune, which can take minutes
            if self._maintain(failure or self._backup_failure()):
                self._publish(failure)
            self._start_job()
        except BackupError as error:
            self._answer(error.failure)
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
        ledger, backups = self._current_ledger(now), self._backups
        if policy := self._state.policies.volumes.get(self._volume):
            ledger = replace(ledger, every=policy.every)
        ledger = findings.compare_sizes(retention.record(ledger, backups, self._keep, now), backups, now)
        # The prune deletes exactly what was guarded, even if the clock jumps in between.
        expired = retention.expired(ledger, backups, self._keep, now)
        self._expired = findings.unprotected(ledger, expired, backups, self._state.drill_record(self._volume))
        self._save(findings.guard_prune(ledger, backups, self._expired, now))
        incomplete = sum(backup.is_incomplete for backup in backups)
        self._status = replace(
            self._status, newest=retention.newest(backups, now), count=len(backups), incomplete=incomplete
        )

    def _current_ledger(self, now: float) -> Ledger:
        if self._ledger.url == self._url:
            return self._ledger
        ledger = retention.new_ledger(self._url, self._backups, now)
        return replace(ledger, findings=self._status.findings, size_baseline=self._status.size_baseline)

    def _close_findings(self) -> None:
        request = self._request
        if request and request.action is RepositoryAction.RESTORED:
            self._save(findings.after_restore(self._ledger, request.findings, self._status.newest))
        elif request and request.action is RepositoryAction.ACCEPT:
            self._save(findings.accept(self._ledger, request.findings, set(self._backups) - set(self._expired)))
            self._answer(None)

    def _answer(self, failure: Failure | None) -> None:
        if self._request and self._request.action is not RepositoryAction.RESTORED:
            self._status = replace(self._status, last_request_id=self._request.id, request_failure=failure)
            self._request = None

    def _start_job(self) -> None:
        """Start the check or the repair step that is requested or due."""
        now, newest, rotation = self._clock(), self._status.newest, self._ledger.rotation
        job = Job(session=self._store.lock.session)
        drill = self._state.drill_record(self._volume).failed.get(self._destination)
        rotation = replace(rotation, checked_at=now, newest_id=newest.id if newest else "")
        if (request := self._request) and request.action is not RepositoryAction.RESTORED:
            job = replace(job, request_id=request.id, action=request.action)
            work = partial(integrity.run_action, self._restic, request.action, self._settings.cache)
        elif self._ledger.finding(FindingKind.DAMAGED):
            return
        elif drill and drill.failure and drill.failure.reason is FailureReason.DAMAGED and drill.at != rotation.drill_at:
            rotation, work = replace(rotation, drill_at=drill.at), partial(integrity.check, self._restic)
        elif newest and self._ledger.rotation.is_due(newest, now):
            work = partial(integrity.check_next_part, self._restic, rotation, len(self._snapshots), now)
        else:
            return
        must_wait = bool(self._jobs.is_busy or self._volume in self._jobs.by_volume or self._ledger.locked_by)
        self._is_postponed |= must_wait or bool(job.request_id)  # each repetition shows the operator that the agent is alive
        if not must_wait:
            self._save(replace(self._ledger, rotation=rotation))
            self._jobs.start(self._volume, job, work)

    def _record_outcome(self, outcome: Outcome, request_id: str) -> None:
        ledger, now = self._ledger, self._clock()
        if outcome.damage:
            ledger = ledger.with_finding(Finding(kind=FindingKind.DAMAGED, at=now, detail=outcome.damage))
        elif outcome.is_intact:
            ledger = ledger.without_finding(FindingKind.DAMAGED)
        rotation = outcome.rotation or ledger.rotation
        since = rotation.failing_since if rotation.failure else now
        self._save(replace(ledger, rotation=replace(rotation, failure=outcome.failure, failing_since=since)))
        if self._request and self._request.id == request_id:
            self._answer(outcome.failure)
        if outcome.failure:
            self._log(f"cannot check or repair the data: {outcome.failure.detail}")
            if outcome.failure.reason is FailureReason.LOCKED:
                self._unlock()

    def _upload(self) -> Failure | None:
        is_due = consul_snapshots.is_due(self._state, self._status.newest, self._clock())
        try:
            cluster_state.upload(self._restic, self._settings, self._snapshots)
            if is_due:
                consul_snapshots.upload(self._restic, self._settings, self._state)
        except BackupError as error:
            return error.failure
        if is_due:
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
        if ledger.finding(FindingKind.DAMAGED):  # any backup may be the last intact one
            return False
        is_full = reason is FailureReason.FULL
        # Only a new backup makes a prune due, so none disturbs the restore of a volume whose host is dead.
        is_due = is_full or ledger.prune_failure or ledger.latest - ledger.pruned_at >= min(PRUNE_INTERVAL, self._keep / 3)
        if not (is_due or ledger.is_prune_accepted) or now < ledger.prune_after < now + DAY:
            return False
        if self._volume in self._jobs.by_volume or self._is_in_use():
            self._is_postponed = True
            return False
        self._prune(self._deletable(), is_full=is_full)
        return True

    def _is_in_use(self) -> bool:
        """Return whether a prune would delay a backup, or repack data that a restore is reading without a lock."""
        state, volume = self._store.fetch(), volume_of(self._volume)
        if state is None or state.placement(volume).hold or any(name == volume for _, name in state.drills):
            return True
        return self._is_backup_running(state) and not self._is_prune_overdue()

    def _is_backup_running(self, state: State) -> bool:
        return state.report(self._volume).running_since is not None

    def _is_prune_overdue(self) -> bool:
        policy = self._state.policies.volumes.get(self._volume)
        return self._clock() - self._ledger.pruned_at > DAY + (policy.every if policy else 0)

    def _deletable(self) -> list[SnapshotInfo]:
        expired = [] if self._ledger.finding(FindingKind.PRUNE_HELD) else self._expired
        pending = [snapshot for snapshot in self._snapshots if snapshot.host == PENDING_HOST]
        return [*expired, *retention.abandoned(pending, self._status.newest, self._clock())][:MAX_FORGET]

    def _prune(self, deletable: Sequence[SnapshotInfo], *, is_full: bool) -> None:
        now = self._clock()
        self._save(replace(self._ledger, locked_by=self._settings.host, locked_at=now))
        try:
            if deletable:
                self._restic.run("forget", "--quiet", *(snapshot.id for snapshot in deletable), timeout=4 * COMMAND_TIMEOUT)
                self._save(retention.after_prune(self._ledger, set(self._backups) - set(deletable)))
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
        if self._ledger.url == self._url:
            if (kinds := [f.kind for f in self._ledger.findings]) != [f.kind for f in self._status.findings]:
                self._log(f"findings: {', '.join(kinds) or 'none'}")
            self._status = replace(self._status, findings=self._ledger.findings, size_baseline=self._ledger.size_baseline)
        since = (self._status.failing_since or now) if failure else None
        self._status = replace(self._status, checked_at=now, failure=failure, failing_since=since)
        self._store.write({keys.REPOSITORY_STATUS.of(self._volume, self._destination): self._status})

    def _log(self, text: str) -> None:
        log(f"{self._volume} in {self._destination}: {text}")


class ArchiveCheck(RepositoryCheck):
    """One round of maintenance of a database's archive, whose `volume` is an `archive_name`.

    The archive's backups are the base backups that can be restored. Their sizes are not compared.
    """

    _bases: Sequence[SnapshotInfo] = ()

    @property
    def _backups(self) -> list[SnapshotInfo]:
        return list(self._bases)

    def _record(self, snapshots: list[SnapshotInfo]) -> None:
        contents, now = summarize(snapshots), self._clock()
        self._snapshots, self._bases = snapshots, [each.base for each in contents.ranges]
        self._keep = self._state.policies.volumes[volume_of(self._volume)].continuous
        self._save(retention.record(self._current_ledger(now), self._bases, self._keep, now))
        self._expired = retention.expired_in_archive(self._ledger, self._bases, snapshots, self._keep, now)
        shipped_at = min(contents.shipped_at, now)
        self._status = replace(self._status, newest=contents.newest(now), count=len(self._bases), shipped_at=shipped_at)

    def _backup_failure(self) -> Failure | None:
        report = self._state.archive_report(volume_of(self._volume), self._destination)
        return report.failure or report.base_failure

    def _is_backup_running(self, state: State) -> bool:
        report = state.archive_report(volume_of(self._volume), self._destination)
        return bool(report.base_attempts and not report.base_failure)

    def _is_prune_overdue(self) -> bool:
        return self._clock() - self._ledger.pruned_at > 2 * DAY  # a prune is due at least after each daily base


def _lasting_failure(ledger: Ledger, backups: Sequence[SnapshotInfo], now: float) -> Failure | None:
    """Return the failure to report for a repository that responds, or None. A postdated backup is reported for a day."""
    if (failure := ledger.rotation.failure) and ledger.rotation.checked_at - ledger.rotation.failing_since >= CHECK_GRACE:
        return BackupError(failure.reason, f"cannot check the stored data: {failure.detail}").failure
    if snapshot := retention.recently_postdated(ledger, backups, now):
        return Failure(detail=f"backup {snapshot.id[:8]} is dated {format_utc(snapshot.at)}; check the hosts' clocks")
    return ledger.prune_failure
