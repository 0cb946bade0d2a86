"""Decide which backup to restore and where, and describe what that loses. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from nexus_agents.protocol.backup_sizes import find_shrinks
from nexus_agents.protocol.backups import (
    CLOCK_TOLERANCE,
    DrillRecord,
    FailureReason,
    FindingKind,
    RepositoryStatus,
    SnapshotInfo,
    SnapshotKind,
)
from nexus_agents.protocol.restores import PendingRestore
from nexus_agents.protocol.timing import format_duration

from ..common.errors import InputError, RefusedError
from ..common.formatting import format_bytes, format_exact_time, format_local_time, quote_value, sanitize_line
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..config.model.postgres import MEMBER_OVERHEAD
from ..placement.capacity import Workload, check_change_fits
from ..volumes.checks import free_space_errors, lacks_quorum, require_host, require_single_host, target_host_errors
from ..volumes.model import Placement, VolumeSurvey, colocated_volumes
from .recovery_points import Archives, find_point, newest_points, outside_warnings, require_same_history

NEWEST = ("", "now", "latest")  # values of --at
_SNAPSHOT_ID = re.compile(r"[0-9a-f]{8,64}")
_FAILURES_OF_THE_BACKUP = (FailureReason.DAMAGED, FailureReason.LOAD_FAILED, FailureReason.CHECK_FAILED)
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}
# After these many seconds, the same command starts a new restore.
_RESUME_WINDOW = 86400.0
_RESUME_WINDOW_COMMITTED = 3600.0


@dataclass(frozen=True, slots=True)
class Backup:
    """A snapshot or a recovery point of a volume in one destination."""

    destination: str
    snapshot: SnapshotInfo

    @property
    def is_point(self) -> bool:
        return self.snapshot.kind is SnapshotKind.BASE

    @property
    def short_id(self) -> str:
        return self.snapshot.id[:8]

    def describe(self, now: float) -> str:
        """Return a text such as `backup 1a2b3c4d in offsite, from 2026-01-31 09:30:00 (4 min ago, 1.2 GB)`."""
        age, size = format_duration(max(0.0, now - self.snapshot.at)), format_bytes(self.snapshot.size)
        if self.is_point:
            source = f"the continuous backup in {self.destination}"
            return f"the state of {format_exact_time(self.snapshot.at)} ({age} ago), from {source}"
        taken = format_local_time(self.snapshot.at)
        return f"backup {self.short_id} in {self.destination}, from {taken} ({age} ago, {size})"

    def row(self) -> list[str]:
        """Return the cells for `volume.backups`."""
        taken, size = format_local_time(self.snapshot.at), format_bytes(self.snapshot.size)
        size = "incomplete" if self.snapshot.is_incomplete else size
        return [self.short_id, taken, self.destination, str(self.snapshot.kind), size, sanitize_line(self.snapshot.host)]

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        return {
            "id": self.snapshot.id,
            "at": self.snapshot.at,
            "destination": self.destination,
            "kind": self.snapshot.kind,
            "size": self.snapshot.size,
            "host": self.snapshot.host,
            "incomplete": self.snapshot.is_incomplete,
        }


@dataclass(frozen=True, slots=True)
class BackupListing:
    """A volume's backups, oldest first, and the error of each destination that could not be read.

    Attributes:
        archives: Those of a database, if they were requested.
        is_live: The database runs, and its archives follow it.
    """

    backups: tuple[Backup, ...] = ()
    errors: Mapping[str, str] = field(default_factory=dict)
    archives: Archives = field(default_factory=dict)
    is_live: bool = False


def is_backup_id(at: str) -> bool:
    """Return whether a value of `--at` is an ID."""
    return bool(_SNAPSHOT_ID.fullmatch(at))


def select_backup(name: str, listing: BackupListing, at: str, now: float) -> Backup:
    """Return the backup with the ID `at`, or the newest one at or before the time `at`. Empty means now.

    A time in an archive's range gives exactly that recovery point.

    A backup that is dated in the future must be requested explicitly, or a wrong clock would hide all later ones. So
    must an incomplete one.

    Raises:
        InputError: `at` is invalid.
        RefusedError: There is no such backup.
    """
    if is_backup_id(at):
        matches, which = [backup for backup in listing.backups if backup.snapshot.id.startswith(at)], f"with the ID {at}"
    else:
        limit = _parse_time(at, now)
        if at not in NEWEST and (point := find_point(name, listing.archives, limit, now, is_live=listing.is_live)):
            return Backup(*point)
        # Whole seconds, so that a time that is copied from the list selects that backup.
        matches = [b for b in listing.backups if int(b.snapshot.at) <= limit and not b.snapshot.is_incomplete]
        which = f"at or before {format_local_time(min(limit, now))}"
        if at in NEWEST and listing.archives:
            matches += [Backup(*point) for point in newest_points(listing.archives, now)]
            matches.sort(key=lambda backup: backup.snapshot.at)
        if matches:
            require_same_history(name, listing.archives, matches[-1].snapshot, limit)
    if matches:
        return matches[-1]
    problem = f"found no backup of {name}"
    if listing.backups:
        problem += f" {which}; the oldest is from {format_local_time(listing.backups[0].snapshot.at)}"
    unreadable = [f"cannot read {destination}: {error}" for destination, error in listing.errors.items()]
    hint = f"inv volume.backups {name}" if listing.backups else "inv volume.list shows the volumes and their last backups"
    raise RefusedError(
        Refusal.VOLUME_BACKUP_NOT_FOUND,
        "\n".join([problem, *unreadable]),
        "see docs/runbook/backup-errors.md" if unreadable else hint,
    )


def selection_warnings(listing: BackupListing, backup: Backup, at: str, now: float) -> list[str]:
    """Return the reasons for which the result of `select_backup` may be older than expected."""
    warnings = [f"cannot read {other}, which may have a newer backup: {error}" for other, error in listing.errors.items()]
    if at in NEWEST:
        ranges = ((to, each) for to, contents in listing.archives.items() for each in contents.ranges)
        damaged = {to for to, each in ranges if each.damaged_until > backup.snapshot.at}
        warnings += [f"{to} has lost a part of the write-ahead log, so nothing later can be restored" for to in damaged]
    elif not (backup.is_point or is_backup_id(at)):
        warnings += outside_warnings(listing.archives, _parse_time(at, now), backup.snapshot)
    return warnings


def require_good_default(
    name: str, listing: BackupListing, statuses: Mapping[str, RepositoryStatus], drills: DrillRecord, now: float
) -> None:
    """Raise RefusedError if the newest backup may be bad, so that the operator chooses. `statuses` are by destination."""
    if lines := describe_doubts(name, listing, statuses, drills, now):
        hint = f"choose one: inv volume.restore {name} --at ID; inv volume.backups {name} lists all"
        raise RefusedError(Refusal.VOLUME_BACKUP_SUSPECT, "\n".join(lines), hint)


def describe_doubts(
    name: str, listing: BackupListing, statuses: Mapping[str, RepositoryStatus], drills: DrillRecord, now: float
) -> list[str]:
    """Return lines that say why the newest backup may be bad and list the alternatives, or none if it is good."""
    past = [backup for backup in listing.backups if backup.snapshot.at <= now + CLOCK_TOLERANCE]
    if not past:
        return []
    newest, doubts, choices = past[-1], [], []
    # A shrink concerns the volume, so it also counts if only another destination has the backups from before.
    for destination, status in statuses.items():
        own, finding = [b.snapshot for b in past if b.destination == destination], status.finding(FindingKind.SHRUNK)
        unseen = find_shrinks(own, baseline=status.size_baseline, after=status.newest.at if status.newest else 0)
        earlier = [*(finding.retained if finding else ()), *(shrink.last_good for shrink in unseen)]
        choices += [f"before: {Backup(destination, snapshot).describe(now)}" for snapshot in earlier[:3]]
        if finding or earlier:
            doubts = ["the backups have shrunk"]
    if newest.snapshot.is_incomplete:
        doubts.append("it is incomplete")
    if statuses[newest.destination].finding(FindingKind.DAMAGED):
        doubts.append(f"the repository in {newest.destination} is damaged")
    if (failure := drills.failure([newest.destination])) and failure.reason in _FAILURES_OF_THE_BACKUP:
        doubts.append(f"a restore drill from {newest.destination} has failed")
    if not doubts:
        return []
    return [f"the newest backup of {name} may be bad: {'; '.join(doubts)}", f"newest: {newest.describe(now)}", *choices]


def check_partial(backup: Backup, *, partial: bool) -> list[str]:
    """Return the warnings about --partial. Raises RefusedError if the backup requires it, or does not allow it."""
    if backup.snapshot.kind in (SnapshotKind.DUMP, SnapshotKind.BASE) and (partial or backup.snapshot.is_incomplete):
        problem = (
            f"backup {backup.short_id} is a {'database' if backup.is_point else 'dump'}, which cannot be restored in part"
        )
        raise RefusedError(Refusal.OPTION_UNSUPPORTED, problem, "choose a complete backup with --at, and omit --partial")
    if not backup.snapshot.is_incomplete:
        return ["damaged files will be missing"] if partial else []
    problem = f"backup {backup.short_id} is incomplete: since a repair, some files are missing or lack parts"
    if not partial:
        raise RefusedError(Refusal.OPTION_REQUIRED, problem, "add --partial to restore what remains")
    return [problem]


def _parse_time(text: str, now: float) -> float:
    if text in NEWEST:
        return now + CLOCK_TOLERANCE
    if re.fullmatch(r"([0-9]{1,6}[smhd])+", text):
        return int(now) - sum(int(count) * _SECONDS_PER_UNIT[unit] for count, unit in re.findall(r"([0-9]+)(.)", text))
    try:
        return datetime.fromisoformat(re.sub(r"(Z| UTC)$", "+00:00", text)).timestamp()
    except (ValueError, OverflowError, OSError):
        raise InputError(
            [f"--at {quote_value(text)}: must be a time, an age or the ID of a backup"],
            "for example --at '2026-01-31 09:30', --at 2h or --at 1a2b3c4d",
        ) from None


def has_current_data(survey: VolumeSurvey, name: str) -> bool:
    """Return whether the volume's recorded host is reachable and has its directory. Any member's host counts."""
    if members := survey.members(name):
        return any(survey.directory(name, host) for host in members)
    placement = survey.placements.get(name)
    return placement is not None and survey.directory(name, placement.host) is not None


def is_in_place(pending: PendingRestore, survey: VolumeSurvey, name: str) -> bool:
    """Return whether services may already be writing to the restored data, which must then not be replaced again."""
    if not (pending.committed and has_current_data(survey, name)):
        return False
    placement = survey.placements.get(name)
    return placement is not None and placement.host in (pending.host, *survey.members(name)) and placement.hold is None


def can_resume(pending: PendingRestore, options: tuple[str, ...], survey: VolumeSurvey, name: str, now: float) -> bool:
    """Return whether a command with these options continues the interrupted restore."""
    if pending.options != options or not (pending.host in survey.free or survey.group(name)):
        return False
    if is_in_place(pending, survey, name):
        return now - pending.at < _RESUME_WINDOW_COMMITTED
    # If the data was lost after a restore was abandoned, the operator needs the newest backup.
    placement = survey.placements.get(name)
    was_restored = pending.committed and placement is not None and placement.hold is None
    was_lost = (pending.had_data or was_restored) and not has_current_data(survey, name)
    return not was_lost and now - pending.at < _RESUME_WINDOW


def plan_restore(
    survey: VolumeSurvey, cluster: Cluster, workload: Workload, name: str, *, host: str = "", size: int = 0
) -> tuple[Placement, str]:
    """Return the volume's placement, which may be new, and the host to restore it on.

    Args:
        host: The target. The default is the volume's host, or a suitable worker if it has none in hosts.yml.
        size: The uncompressed size of the backup in bytes.

    Raises:
        RefusedError: The volume's services cannot run on the target, or the operator must choose one.
    """
    require_single_host(survey, name)
    placement = survey.placement(name) or Placement(name, "")
    if survey.group(name):
        host = _choose_member(survey, cluster, workload, placement, host=host, size=size)
        return replace(placement, host=host), host

    def check(target: str) -> None:
        errors = target_host_errors(survey, name, require_host(cluster, target))
        if target != placement.host:
            errors += _relocation_errors(survey, workload, name, target)
        if errors := errors or free_space_errors(survey.free_space(name, target), target, size):
            raise RefusedError(Refusal.VOLUME_TRANSFER_BLOCKED, "\n".join(errors), "inv volume.list")
        check_change_fits(workload, workload.with_volumes_on(target, colocated_volumes(survey.specs, name)))

    if not host and placement.host and placement.host not in survey.unavailable:
        host = placement.host
    if host:
        check(host)
    else:
        suitable = []
        for candidate in sorted(survey.free, key=lambda other: (-survey.free[other], other)):
            with suppress(RefusedError):
                check(candidate)
                suitable.append(candidate)
        host = _choose_host(survey, cluster, placement, suitable)
    return replace(placement, host=placement.host or host), host


def _choose_member(
    survey: VolumeSurvey, cluster: Cluster, workload: Workload, placement: Placement, *, host: str, size: int
) -> str:
    """Return the host of a member that can start from the backup, preferring the one that takes the backups."""
    name, all_errors = placement.name, []
    free = {member: survey.free_space(name, member) for member in survey.available_members(name)}
    if small := [error for member in free for error in free_space_errors(free[member], member, size + MEMBER_OVERHEAD)]:
        raise RefusedError(Refusal.VOLUME_TRANSFER_BLOCKED, "\n".join(small), "each member needs space for one more copy")
    members = sorted((h for h in cluster.hosts if h.name in survey.members(name)), key=lambda h: h.name != placement.host)
    for target in [require_host(cluster, host)] if host else members:
        errors = target_host_errors(survey, name, target) + _relocation_errors(survey, workload, name, target.name)
        if not errors:
            return target.name
        all_errors += errors
    hint = "omit --host" if host else "recover a member's host, or replace it with inv host.replace"
    raise RefusedError(Refusal.VOLUME_TRANSFER_BLOCKED, "\n".join([f"cannot restore {name}", *all_errors]), hint)


def absent_member_warnings(survey: VolumeSurvey, name: str) -> list[str]:
    """Return what the operator should know about the members that a restore cannot reach."""
    absent = ", ".join(sorted(survey.members(name).keys() - survey.available_members(name).keys()))
    warnings = [f"unavailable: {absent}. A member that returns sets its old data aside"] if absent else []
    if lacks_quorum(survey, name):
        warnings.append(f"{survey.group(name)} stores its commits on only one host until a second member runs")
    return warnings


def _relocation_errors(survey: VolumeSurvey, workload: Workload, name: str, target: str) -> list[str]:
    errors = [f"{target} is drained, so no service starts there"] if target in workload.drained else []
    for other in colocated_volumes(survey.specs, name)[1:]:
        if has_current_data(survey, other) and (host := survey.placements[other].host) not in (target, *survey.unavailable):
            errors.append(f"{name} is used together with {other}, which is on {host}: restore it there, then move both")
    return errors


def _choose_host(survey: VolumeSurvey, cluster: Cluster, placement: Placement, suitable: list[str]) -> str:
    """Choose a host, unless the current data may still exist: a short outage must not make a volume leave it behind."""
    name = placement.name
    choices = f"suitable: {', '.join(suitable)}" if suitable else "no worker is suitable now; --host HOST shows why"
    hint = f"add --host HOST to choose where to restore it ({choices})"
    if any(host.name == placement.host for host in cluster.hosts):
        problem = f"{placement.host}, the host of {name}, {survey.unavailable[placement.host]}"
        raise RefusedError(Refusal.HOST_UNREACHABLE, problem, hint)
    may_exist = survey.unreachable or any(directory.name == name for directory in survey.directories)
    if not suitable or (not placement.host and (may_exist or not survey.services(name))):
        raise RefusedError(Refusal.VOLUME_NOT_PLACED, f"{name} is not placed on a host of the cluster", hint)
    repository_hosts = {destination.host for destination in cluster.backups.values()}
    return min(suitable, key=lambda host: host in repository_hosts)


def missing_companions(survey: VolumeSurvey, name: str, host: str) -> list[str]:
    """Return the other volumes that must be restored on the host before the services can start."""
    others = (survey.placements.get(other) for other in colocated_volumes(survey.specs, name)[1:])
    return [p.name for p in others if p and (p.host != host or p.hold is not None or not has_current_data(survey, p.name))]


def describe_loss(survey: VolumeSurvey, placement: Placement, backup: Backup | None) -> str:
    """Describe what happens to the data that is newer than the backup, which is None for a file."""
    since = format_local_time(backup.snapshot.at) if backup else "the backup"
    current = survey.directory(placement.name, placement.host)
    retained = f"; the current data ({format_bytes(current.size)}) is retained on {current.host}" if current else ""
    return f"changes to {placement.name} since {since} will be missing{retained}"
