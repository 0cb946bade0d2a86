"""Find the recovery points in a database's archives, and describe their ranges. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol.archive import WAL_INTERVAL
from nexus_agents.protocol.backups import CLOCK_TOLERANCE

from ...common.formatting import format_exact_time
from .model import Archives, BackupListing, RecoveryPoint

_UPLOAD_GRACE = 60.0  # seconds allowed for a scheduled upload to start and finish


@dataclass(frozen=True, slots=True)
class Period:
    """A range of times to which a database can be restored from one destination.

    Attributes:
        start: The first restorable time, in whole Unix seconds.
        end: The last restorable time, in whole Unix seconds.
        is_open: Whether new write-ahead log would extend the period.
    """

    destination: str
    start: int
    end: int
    is_open: bool = False

    def is_current(self, listing: BackupListing) -> bool:
        """Return whether uploads keep extending the period, so that a restore can expect to reach the present."""
        idle_until = max((s.idle_until for (_, to), s in listing.statuses.items() if to == self.destination), default=0)
        is_recent = listing.now - max(self.end, idle_until) <= WAL_INTERVAL + _UPLOAD_GRACE
        return self.is_open and is_recent and self.destination in listing.following

    def row(self, listing: BackupListing) -> list[str]:
        """Return the cells for `volume.backups`."""
        end = format_exact_time(self.end)
        return [self.destination, format_exact_time(self.start), f"{end} (up to now)" if self.is_current(listing) else end]

    def json(self, listing: BackupListing) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        times = {"start": self.start, "end": self.end}
        return {"destination": self.destination, **times, "open": self.is_open, "current": self.is_current(listing)}


def list_periods(archives: Archives) -> list[Period]:
    """Return the restorable periods of each destination, merging the overlapping or adjacent ranges of its base backups."""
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
    """Yield a line for each gap between two periods, and for the time after a destination's last period if it is closed."""
    periods = list_periods(archives)
    for period, following in zip(periods, [*periods[1:], None], strict=False):
        line = f"{period.destination} cannot restore the time after {format_exact_time(period.end)}"
        if following and following.destination == period.destination:
            line += f" and before {format_exact_time(following.start)}"
        elif period.is_open:
            continue
        if any(r.damaged_until and math.floor(r.end) == period.end for r in archives[period.destination].ranges):
            line += ", because a part of the write-ahead log is lost"
        yield line


def points_at(archives: Archives, at: float) -> list[RecoveryPoint]:
    """Return the recovery points for exactly this time. The last one is preferred, because its base is the closest."""
    ranges = ((destination, each) for destination, contents in archives.items() for each in contents.ranges)
    return [RecoveryPoint(destination, each.base, at) for destination, each in ranges if each.start <= at <= each.end]


def newest_points(archives: Archives, now: float) -> list[RecoveryPoint]:
    """Return the recovery point at the end of each range, oldest first.

    A range that ends in the future is omitted, because it would take precedence over points that are really newer.
    """
    ranges = ((destination, each) for destination, contents in archives.items() for each in contents.ranges)
    points = [RecoveryPoint(to, each.base, each.end) for to, each in ranges if each.end <= now + CLOCK_TOLERANCE]
    return sorted(points, key=lambda point: point.at)


def nearest_times(archives: Archives, at: float) -> tuple[float | None, float | None]:
    """Return the last restorable time up to `at`, and the first one after `at`. Either is None if no such time exists."""
    ranges = [each for contents in archives.values() for each in contents.ranges]
    before = max((min(each.end, at) for each in ranges if each.start <= at), default=None)
    return before, min((each.start for each in ranges if each.start > at), default=None)


def last_restore_between(archives: Archives, start: float, end: float) -> float | None:
    """Return when a restore last replaced the database's data after `start` and up to `end`, or None if none did."""
    return max((time for contents in archives.values() for time in contents.restores if start < time <= end), default=None)
