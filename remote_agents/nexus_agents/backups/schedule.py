"""Decide when a volume's backup is due. This module does no I/O. Times are Unix seconds."""

from __future__ import annotations

from dataclasses import replace

from ..protocol.archive import WAL_INTERVAL, ArchiveReport
from ..protocol.backups import CLOCK_TOLERANCE, BackupPolicy, BackupReport, BackupResult, Failure, FailureReason
from ..protocol.volumes import VolumePlacement

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 60.0, 3600.0  # seconds
MIN_STOP_RETRY_DELAY = 900.0  # after a failed attempt that stopped services
WAL_RETRY_DELAY = 30.0
BASE_INTERVAL, MAX_BASE_RETRY_DELAY = 86400.0, 6 * 3600.0
_EXTRA_BASE_INTERVAL = 3600.0
_MIN_WAL_FOR_EXTRA_BASE = 10**9  # bytes
_MIN_WAL_BATCH = 16 << 20  # bytes; the unfinished segment always counts in full


def holds_volume(placement: VolumePlacement | None, host: str) -> bool:
    """Return whether the host has the volume's complete data, and no command is working on it."""
    return placement is not None and placement.host == host and not placement.hold


def due_destinations(policy: BackupPolicy, report: BackupReport, now: float, restore_id: str = "") -> tuple[str, ...]:
    """Return the destinations to back up to now. Destinations whose last backup failed come last.

    A regular backup goes to all destinations, so that the services stop only once. A retry goes only to those that failed.
    `restore_id` is that of the volume's placement: a restore makes a backup due at once.
    """
    failed = {name for name, result in report.results.items() if result.failure}
    due = [name for name in policy.destinations if _is_due(policy, report.results.get(name), now, restore_id)]
    return tuple(due if failed.issuperset(due) else sorted(policy.destinations, key=lambda name: name in failed))


def _is_due(policy: BackupPolicy, last: BackupResult | None, now: float, restore_id: str) -> bool:
    if last is None or last.restore_id != restore_id:
        return True
    if last.at > now + CLOCK_TOLERANCE:  # the clock was set back
        return True
    if last.failure is None:
        return now >= last.at + policy.every
    # Waiting for as long as the backup has been failing doubles the delay with each attempt.
    failing_for = last.at - (last.snapshot.at + policy.every if last.snapshot else policy.since)
    delay = max(failing_for, MIN_STOP_RETRY_DELAY if last.stopped_for else MIN_RETRY_DELAY)
    return now >= last.at + min(policy.every, last.duration + min(delay, MAX_RETRY_DELAY))


def has_backlog(report: ArchiveReport, written: int) -> bool:
    """Return whether WAL must be shipped at once. `written` is the bytes in the segments that changed since the report."""
    return bool(report.retention) and not report.failure and written > max(report.retention // 4, _MIN_WAL_BATCH)


def is_wal_due(report: ArchiveReport, now: float) -> bool:
    """Return whether the regular upload of WAL, or the retry of a failed one, is due."""
    return not -CLOCK_TOLERANCE <= now - report.at < (WAL_RETRY_DELAY if report.failure else WAL_INTERVAL)


def is_base_due(report: ArchiveReport, now: float) -> bool:
    """Return whether to take a base backup.

    A base backup is due daily, or earlier once the WAL since the last base backup is larger than both that backup and
    _MIN_WAL_FOR_EXTRA_BASE. Failed attempts are retried with exponential backoff.
    """
    if report.failure or report.at <= max(report.stopped_at, now - 2 * WAL_INTERVAL):  # a base is useless without its WAL
        return False
    if 0 <= now - report.base_at + CLOCK_TOLERANCE < BASE_INTERVAL:
        is_outgrown = report.wal_since_base > max(report.base_size, _MIN_WAL_FOR_EXTRA_BASE)
        return is_outgrown and now - max(report.base_at, report.base_attempted_at) >= _EXTRA_BASE_INTERVAL
    delay = min(MIN_RETRY_DELAY * 2 ** min(report.base_attempts - 1, 10), MAX_BASE_RETRY_DELAY)
    return not report.base_attempts or not 0 <= now - report.base_attempted_at < delay


def with_result(report: BackupReport, destination: str, result: BackupResult) -> BackupReport:
    """Return the report with a destination's new result. A failure retains the snapshot of the last success."""
    if result.snapshot is None and (last := report.results.get(destination)):
        result = replace(result, snapshot=last.snapshot)
    return replace(report, results={**report.results, destination: result})


def after_interruption(policy: BackupPolicy, report: BackupReport, restore_id: str = "") -> BackupReport:
    """Close the report of a run that was killed: each destination that was due and has no new result has failed."""
    if (started := report.running_since) is None:
        return report
    failure = Failure(reason=FailureReason.INTERRUPTED, detail="the backup was killed, or its host went down")
    for name in policy.destinations:
        last = report.results.get(name)
        if last is None or (last.at < started and _is_due(policy, last, started, restore_id)):
            report = with_result(report, name, BackupResult(at=started, failure=failure, restore_id=restore_id))
    return replace(report, running_since=None)
