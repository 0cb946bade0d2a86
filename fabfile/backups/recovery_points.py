"""Choose a recovery point in a database's archives, and describe their ranges. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol.archive import ArchiveContents
from nexus_agents.protocol.backups import SnapshotInfo

from ..common.errors import RefusedError
from ..common.formatting import format_exact_time, format_local_time
from ..common.refusals import Refusal

Archives = Mapping[str, ArchiveContents]  # by destination; of equal choices, the last is preferred
_PRESENT = 60.0  # seconds by which the newest commit can lag, because of replication and the clocks


@dataclass(frozen=True, slots=True)
class Period:
    """Whole Unix seconds, inclusive, to which a destination can restore. `is_open` if new WAL extends it."""

    destination: str
    start: int
    end: int
    is_open: bool = False

    def row(self, *, is_live: bool) -> list[str]:
        """Return the cells for `volume.backups`."""
        end = format_local_time(self.end) + " (and up to now)" * (is_live and self.is_open)
        return [self.destination, format_local_time(self.start), end]

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        return {"destination": self.destination, "start": self.start, "end": self.end, "open": self.is_open}


def list_periods(archives: Archives) -> list[Period]:
    """Merge the ranges of each destination's bases."""
    periods: list[Period] = []
    for destination, contents in archives.items():
        for each in sorted(contents.ranges, key=lambda each: each.start):
            new = Period(destination, math.ceil(each.start), math.floor(each.end), each.is_open)
            if periods and (last := periods[-1]).destination == destination and new.start <= last.end + 1:
                periods[-1] = replace(last, end=max(last.end, new.end), is_open=last.is_open or new.is_open)
            elif new.start <= new.end:
                periods.append(new)
    return periods


def describe_gaps(archives: Archives) -> Iterator[str]:
    """Yield a line for each time between two periods, and for the time after a lost batch."""
    periods = list_periods(archives)
    for period, following in zip(periods, [*periods[1:], None], strict=False):
        since = f"{period.destination} cannot restore the time after {format_local_time(period.end)}"
        is_damaged = any(r.damaged_until and math.floor(r.end) == period.end for r in archives[period.destination].ranges)
        until = following.start if following and following.destination == period.destination else None
        if until or is_damaged:
            cause = ", because a part of the write-ahead log is lost" * is_damaged
            yield f"{since}{f' and before {format_local_time(until)}' if until else ''}{cause}"


def newest_points(archives: Archives, now: float) -> list[tuple[str, SnapshotInfo]]:
    """Return the newest recovery point of each destination that has one."""
    return [(destination, point) for destination, contents in archives.items() if (point := contents.newest(now))]


def find_point(name: str, archives: Archives, at: float, now: float, *, is_live: bool) -> tuple[str, SnapshotInfo] | None:
    """Return the destination and the recovery point for a time, or None if it is outside the ranges.

    Args:
        is_live: The database runs, and was just asked to ship its WAL. A later time than that means the present.

    Raises:
        RefusedError: The time is in the future. Or it should be restorable, so an earlier dump would be an unexpected loss.
    """
    ranges = [(destination, each) for destination, contents in archives.items() for each in contents.ranges]
    if ranges and at > now + _PRESENT:  # the present would include the mistake
        problem = f"{format_exact_time(at)} is in the future"
        raise RefusedError(Refusal.INVALID_ARGUMENT, problem, "check the date and the zone, or use --at latest")
    if containing := [(to, each.point(at)) for to, each in ranges if each.start <= at <= each.end]:
        return containing[-1]
    hint = f"inv volume.backups {name} lists the ranges and the dumps for --at"
    for destination, each in ranges:
        if each.end < at <= each.damaged_until:
            problem = f"{destination} has lost a part of the write-ahead log of {name} after {format_exact_time(each.end)}"
            raise RefusedError(Refusal.VOLUME_BACKUP_SUSPECT, f"{problem}; nothing was changed", hint)
    current = [(to, each.point(each.end)) for to, each in ranges if is_live and each.is_open]
    if not current or at < (newest := max(reversed(current), key=lambda pair: pair[1].at))[1].at:
        return None
    if newest[1].at < now - _PRESENT:
        problem = f"the write-ahead log of {name} is stored only up to {format_exact_time(newest[1].at)}"
        raise RefusedError(Refusal.VOLUME_BACKUP_NOT_FOUND, problem, f"fix its upload (inv volume.list), or: {hint}")
    return newest


def require_same_history(name: str, archives: Archives, backup: SnapshotInfo, at: float) -> None:
    """Raise RefusedError if a restore had replaced the backup's data by the time `at`."""
    if restores := [time for contents in archives.values() for time in contents.restores if backup.at < time <= at]:
        problem = f"{name} was restored at about {format_exact_time(int(max(restores)))}, and has no backup from then on"
        hint = f"name a time before that, or a dump's ID: inv volume.backups {name}"
        raise RefusedError(Refusal.VOLUME_BACKUP_SUSPECT, f"{problem} up to the requested time", hint)


def outside_warnings(archives: Archives, at: float, dump: SnapshotInfo) -> Iterator[str]:
    """Explain why a time has selected a dump, and name any recovery point that is closer."""
    if periods := list_periods(archives):
        yield f"{format_exact_time(at)} is outside the ranges that can be restored, so this uses the last dump before it"
        if (closest := max((period.end for period in periods if period.end <= at), default=0)) > dump.at:
            yield f"--at '{format_local_time(closest)}' would lose less"
        if any(period.is_open and period.end < at for period in periods):
            yield "if the database is only stopped, start it first: it then uploads the rest of its write-ahead log"
