"""Select the backup or the recovery point that `--at` requests. This module does no I/O.

The result is exact, or the request is refused. The only approximation is the documented one: for a volume without
continuous backups, a time means the newest backup before it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from nexus_agents.protocol.backup_sizes import find_shrinks
from nexus_agents.protocol.backups import CLOCK_TOLERANCE, DrillRecord, FailureReason, FindingKind, repository_of

from ...common.errors import RefusedError
from ...common.formatting import format_exact_time, format_second, sanitize_line
from ...common.refusals import Refusal
from ..volumes.risks import DataRisk, RiskKind
from .model import Backup, BackupListing, RecoveryPoint, Source, Unreadable
from .recovery_points import last_restore_between, nearest_times, newest_points, points_at
from .target import Age, BackupId, Moment, Newest, Target

_FAILURES_OF_THE_BACKUP = (FailureReason.DAMAGED, FailureReason.LOAD_FAILED, FailureReason.CHECK_FAILED)
_FUTURE = 60.0  # seconds; a requested time that is further than this after the listing's time is treated as a typo


@dataclass(frozen=True, slots=True)
class Selection:
    """The source that was selected for a target, with the reasons why it may be outdated or bad.

    Attributes:
        risks: A risk for each unreadable destination that may have a newer backup. The operator must accept each risk.
        warnings: Other reasons why the source may be older than expected.
        doubts: Lines that explain why the newest source may be bad, and list the alternatives. Empty unless the target
            is `Newest`.
    """

    source: Source
    risks: tuple[DataRisk, ...] = ()
    warnings: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()


def select_source(name: str, listing: BackupListing, target: Target, machine: str = "") -> Selection:
    """Return what to restore or download for a target.

    A backup that is incomplete, or dated in the future, is selected only by its ID or its time.

    Args:
        name: The volume.
        machine: The architecture of the host that restores, as `uname -m` prints it. Empty to allow any architecture.

    Raises:
        RefusedError: The listing does not have the requested source. The error points to the available sources.
    """
    match target:
        case BackupId(prefix):
            if matches := [backup for backup in listing.backups if backup.snapshot.id.startswith(prefix)]:
                return Selection(matches[-1])
            raise _not_found(name, listing, f"with the ID {prefix}")
        case Age(seconds):
            return _select_time(name, listing, int(listing.now) - seconds, machine)
        case Moment(at):
            return _select_time(name, listing, at, machine)
        case Newest():
            return _select_newest(name, listing, machine)


def _select_time(name: str, listing: BackupListing, at: float, machine: str) -> Selection:
    if points := points_at(listing.archives, at):
        if usable := [point for point in points if machine in ("", point.machine)]:
            return Selection(usable[-1])
        hint = f"choose a dump: inv volume.backups {name}"
        raise RefusedError(Refusal.ARCHITECTURE_MISMATCH, describe_mismatch(points[-1], machine), hint)
    if listing.is_continuous:
        raise _not_restorable(name, listing, at)
    if (backup := _last_backup(listing, at)) is None:
        raise _not_found(name, listing, f"at or before {format_second(min(at, listing.now))}")
    _require_same_history(name, listing, backup, at)
    warnings = (f"cannot read {each.label}, which may have a newer backup: {each.error}" for each in listing.unreadable)
    return Selection(backup, warnings=tuple(warnings))


def _select_newest(name: str, listing: BackupListing, machine: str) -> Selection:
    limit, points = listing.now + CLOCK_TOLERANCE, newest_points(listing.archives, listing.now)
    candidates: list[Source] = [point for point in points if machine in ("", point.machine)]
    if backup := _last_backup(listing, limit):
        candidates.insert(0, backup)
    if not candidates:
        if points:
            problem = f"{describe_mismatch(points[-1], machine)}, and {name} has no dump"
            raise RefusedError(Refusal.ARCHITECTURE_MISMATCH, problem, f"restore it on a host that is {points[-1].machine}")
        raise _not_found(name, listing, "that is complete")
    source = max(reversed(candidates), key=lambda candidate: candidate.at)
    _require_same_history(name, listing, source, limit)
    warnings = [
        f"{destination} has lost a part of the write-ahead log, so nothing later can be restored"
        for destination, contents in listing.archives.items()
        if any(each.damaged_until > source.at for each in contents.ranges)
    ]
    if points and points[-1].at > source.at:
        warnings.append(f"{describe_mismatch(points[-1], machine)}, so this uses an earlier backup")
    suspects = {each.destination: each for each in listing.unreadable if _may_be_newer(each, listing, source)}
    warnings += [each.text for each in listing.unreadable if each.destination not in suspects]
    risks = tuple(unreadable_risk(name, each, source) for each in suspects.values())
    return Selection(source, risks, tuple(warnings), _describe_doubts(name, listing, source))


def describe_mismatch(point: RecoveryPoint, machine: str) -> str:
    """Describe why a host with the architecture `machine` cannot recover a point."""
    return sanitize_line(f"the continuous backup was written on {point.machine}, and cannot be recovered on {machine}")


def _last_backup(listing: BackupListing, at: float) -> Backup | None:
    """Return the newest complete backup at or before `at`, or None.

    Backup times are truncated to whole seconds, so that a time copied from `volume.backups` selects that backup.
    """
    return next((b for b in reversed(listing.backups) if int(b.at) <= at and not b.snapshot.is_incomplete), None)


def _require_same_history(name: str, listing: BackupListing, source: Source, at: float) -> None:
    """Raise RefusedError if a restore had replaced the source's data by the time `at`."""
    if restored := last_restore_between(listing.archives, source.at, at):
        problem = f"{name} was restored at about {format_second(restored)}, and has no backup from then on"
        hint = f"name a time before that, or a dump's ID: inv volume.backups {name}"
        raise RefusedError(Refusal.VOLUME_BACKUP_SUSPECT, f"{problem} up to the requested time", hint)


def _may_be_newer(unreadable: Unreadable, listing: BackupListing, source: Source) -> bool:
    """Return whether the unreadable repository may have a newer backup than `source`.

    It cannot if the source reaches the present, or if the policy has not written to that repository since the source's time.
    """
    if source.at >= listing.now:
        return False
    if (policy := listing.policy) is None or source.at < policy.since:
        return True
    return unreadable.destination in policy.destinations and (bool(policy.continuous) or not unreadable.is_archive)


def unreadable_risk(name: str, unreadable: Unreadable, source: Source) -> DataRisk:
    """Return the risk that `source` is not the newest backup of `name`, because a repository could not be listed."""
    message = f"{unreadable.label} cannot be read, and may have a backup of {name} from after {format_second(source.at)}"
    hint = "repair it first, as described in: docs/runbook/backup-errors.md"
    return DataRisk(RiskKind.UNREADABLE, (name, unreadable.destination), f"{message} ({unreadable.error})", hint)


def _not_found(name: str, listing: BackupListing, which: str) -> RefusedError:
    problem, hint = f"found no backup of {name}", "inv volume.list shows the volumes and their last backups"
    if listing.backups:
        problem += f" {which}; the oldest is from {format_second(listing.backups[0].at)}"
        hint = f"inv volume.backups {name}"
    if listing.unreadable:
        hint = "see docs/runbook/backup-errors.md"
    elif not (listing.backups or any(contents.ranges for contents in listing.archives.values())):
        return RefusedError(Refusal.VOLUME_NEVER_BACKED_UP, problem, hint)
    return RefusedError(Refusal.VOLUME_BACKUP_NOT_FOUND, "\n".join([problem, *(u.text for u in listing.unreadable)]), hint)


def _not_restorable(name: str, listing: BackupListing, at: float) -> RefusedError:
    """Return the error for a requested time that no continuous backup covers."""
    if at > listing.now + _FUTURE:
        problem = f"{format_exact_time(at)} is in the future; the cluster's time is {format_second(listing.now)}"
        return RefusedError(Refusal.INVALID_ARGUMENT, problem, "check the date and the zone, or use --at latest")
    before, after = nearest_times(listing.archives, at)
    damaged = [to for to, c in listing.archives.items() if any(r.end < at <= r.damaged_until for r in c.ranges)]
    lines = [f"{name} cannot be restored to {format_exact_time(at)}; nothing was changed"]
    lines += [each.text for each in listing.unreadable]
    lines += [f"{destination} has lost a part of the write-ahead log" for destination in damaged]
    if not any(each.is_archive for each in listing.unreadable) and not damaged:
        lines.append(_describe_position(listing, before, after))
    reason = Refusal.VOLUME_BACKUP_SUSPECT if damaged else Refusal.VOLUME_BACKUP_NOT_FOUND
    return RefusedError(reason, "\n".join(lines), "\n".join(_alternatives(name, listing, at)))


def _describe_position(listing: BackupListing, before: float | None, after: float | None) -> str:
    """Describe where an unrestorable time lies relative to the continuous backup, given the result of `nearest_times`."""
    if not listing.archives:
        return "found no repository with its continuous backup: it has not started yet, or it was deleted"
    if before is None:
        return "that is before its oldest base backup" if after else "its continuous backup has no base backup yet"
    if after:
        return "that is in a gap of its continuous backup"
    if listing.is_live:
        return "that is after the end of its continuous backup"
    return "that is after the end of its continuous backup; a stopped database uploads the rest when it starts"


def _alternatives(name: str, listing: BackupListing, at: float) -> Iterator[str]:
    """Yield the hints for an unrestorable time, such as the nearest values of `--at` that would work."""

    def describe(label: str, time: float, value: str) -> str:
        restored = last_restore_between(listing.archives, min(time, at), max(time, at))
        note = f" (on the other side of the restore at about {format_second(restored)})" if restored else ""
        return f"{label}: --at {value}{note}"

    if any(each.is_archive for each in listing.unreadable):
        yield "repair the repository, and run this again: docs/runbook/backup-errors.md"
    before, after = nearest_times(listing.archives, at)
    if before:
        yield describe("the nearest earlier time", before, f"'{format_exact_time(before)}'")
    if after:
        yield describe("the nearest later time", after, f"'{format_exact_time(after)}'")
    if dump := _last_backup(listing, at):
        yield describe(f"the last dump before it, from {format_second(dump.at)}", dump.at, dump.short_id)
    yield f"all ranges and dumps: inv volume.backups {name}"


def _describe_doubts(name: str, listing: BackupListing, source: Source) -> tuple[str, ...]:
    """Return the lines for `Selection.doubts`, or an empty tuple if there is no reason to doubt the newest source.

    For a recovery point, damage and failed drills are looked up for the archive. Shrunk dumps also count, because
    whatever made them shrink affects the recovery point too.
    """
    past = [backup for backup in listing.backups if backup.at <= listing.now + CLOCK_TOLERANCE]
    newest = source if isinstance(source, RecoveryPoint) else past[-1]  # unlike `source`, this may be incomplete
    repository, doubts, choices = repository_of(name, newest.snapshot), [], []
    # A shrink concerns the volume's data, so check every destination. Only some may have backups from before the shrink.
    for destination in sorted({*(b.destination for b in past), *(to for each, to in listing.statuses if each == name)}):
        own, status = [b.snapshot for b in past if b.destination == destination], listing.status(name, destination)
        finding = status.finding(FindingKind.SHRUNK)
        unseen = find_shrinks(own, baseline=status.size_baseline, after=status.newest.at if status.newest else 0)
        earlier = [*(finding.retained if finding else ()), *(shrink.last_good for shrink in unseen)]
        choices += [f"before: {Backup(destination, snapshot).describe(listing.now)}" for snapshot in earlier[:3]]
        if finding or earlier:
            doubts = ["the backups have shrunk"]
    if newest.snapshot.is_incomplete:
        doubts.append("it is incomplete")
    if listing.status(repository, newest.destination).finding(FindingKind.DAMAGED):
        doubts.append(f"the repository in {newest.destination} is damaged")
    failure = listing.drills.get(repository, DrillRecord()).failure([newest.destination])
    if failure and failure.reason in _FAILURES_OF_THE_BACKUP:
        doubts.append(f"a restore drill from {newest.destination} has failed")
    if not doubts:
        return ()
    summary = f"the newest backup of {name} may be bad: {'; '.join(doubts)}"
    return (summary, f"newest: {newest.describe(listing.now)}", *choices)
