"""Define a PostgreSQL database's continuous archive, and find the times to which it can restore. This module does no I/O.

The archive is a restic repository with base backups and batches of the write-ahead log (WAL). Their tags describe them, so
the repository alone is enough for a recovery. Positions are log sequence numbers, in bytes. Times are Unix seconds.

A *chain* is WAL without a gap, which can cross failovers. A gap or a restore starts the next one. A base counts from the
batch that confirms it, which is the first one after its end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import pairwise

from .backups import CLOCK_TOLERANCE, Failure, SnapshotInfo, SnapshotKind, tag_value
from .codec import OPTIONAL, TIMESTAMP, try_from_data

BASE_FILE, WAL_FILE = "base.tar", "wal.tar"  # the only file in a snapshot of each kind
RESOLUTION = 0.001  # seconds, of the times of commits
WAL_INTERVAL = 300.0  # the longest time until a change is uploaded, in seconds
IDLE_WAL_INTERVAL = 3900.0  # the longest time between two uploads, in seconds; an hourly dump causes one before that


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The WAL from `first` to `end`. Each field is a tag of its snapshot."""

    chain: int
    history: str  # identifies the data; each restore changes it
    timeline: int
    first: int  # the start of its first segment, which replaces any earlier copy
    start: int  # the end of its predecessor or, after a failover, the part of that which the new leader has
    end: int
    until: float = field(metadata=TIMESTAMP)  # the batch's chain has every commit before this time
    tail: str  # `SEGMENT:LENGTH:CHECKSUM` of its last segment
    base: str = ""  # the label of the base that it confirms

    @property
    def order(self) -> tuple[int, int, int]:
        """Its place in the archive, which depends on no clock."""
        return self.chain, self.timeline, self.end

    def tags(self) -> list[str]:
        return [SnapshotKind.WAL.tag, *(f"{f.name}={value}" for f in fields(self) if (value := getattr(self, f.name)) != "")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Range:
    """The times, inclusive, to which one base can be recovered."""

    base: SnapshotInfo
    start: float = field(metadata=TIMESTAMP)
    end: float = field(metadata=TIMESTAMP)
    is_open: bool = False  # it reaches the newest batch, so the next one extends it
    damaged_until: float = field(default=0, metadata=OPTIONAL)  # its chain continues until then, but has lost a batch

    def point(self, at: float) -> SnapshotInfo:
        """Return a recovery point, which is the base with another time. It has the commits from before that time."""
        return replace(self.base, at=at)


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A period without recovery points, because WAL was lost."""

    start: float = field(metadata=TIMESTAMP)
    end: float = field(default=0, metadata=TIMESTAMP)  # 0 until a new base has ended it


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveContents:
    """A summary of an archive, and the result of the verb `ranges`."""

    ranges: tuple[Range, ...] = ()  # in the order of their chains and bases
    shipped_at: float = 0  # `until` of the newest batch
    restores: tuple[float, ...] = ()  # when each history after the first one began

    def newest(self, now: float) -> SnapshotInfo | None:
        """Return the newest recovery point that is not dated in the future."""
        points = (each.point(each.end) for each in reversed(self.ranges) if each.end <= now + CLOCK_TOLERANCE)
        return max(points, key=lambda point: point.at, default=None)

    def last_gap(self) -> Gap | None:
        """Return the gap after the last closed range. None if there is no gap, or if a restore closed that range."""
        start = max((each.end for each in self.ranges if not each.is_open), default=0)
        end = min((each.start for each in self.ranges if each.is_open), default=0)
        if not start or 0 < end <= start or any(restored >= start for restored in self.restores):
            return None
        return Gap(start=start, end=end)


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveRequest:
    """`wal` or `base`: add to the archive in one destination. The result is an `ArchiveReport`."""

    destination: str
    skip_if_idle: bool = field(default=False, metadata=OPTIONAL)  # for `wal`; see `IDLE_WAL_INTERVAL`


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveReport:
    """A worker writes it to `keys.ARCHIVE_REPORTS`. It counts only while the worker holds the volume."""

    at: float = field(default=0, metadata=TIMESTAMP)  # when the last attempt to ship WAL started
    failure: Failure | None = field(default=None, metadata=OPTIONAL)  # of that attempt
    stopped_at: float = field(default=0, metadata=TIMESTAMP)  # the last attempt that found the database stopped
    retention: int = 0  # bytes of WAL that the server keeps
    base_at: float = field(default=0, metadata=TIMESTAMP)  # of the newest base from which all later WAL is stored, or 0
    base_attempts: int = 0  # since the last success, including one that is running
    base_attempted_at: float = field(default=0, metadata=TIMESTAMP)  # when the last one started or, later, failed
    base_failure: Failure | None = field(default=None, metadata=OPTIONAL)
    base_size: int = field(default=0, metadata=OPTIONAL)  # bytes, of the base at `base_at`
    wal_since_base: int = field(default=0, metadata=OPTIONAL)  # bytes
    shipped_until: float = field(default=0, metadata=OPTIONAL)  # `until` of the last batch that this host has uploaded
    next_segment: str = field(default="", metadata=OPTIONAL)  # the WAL file with which the next batch must start
    gap: Gap | None = field(default=None, metadata=OPTIONAL)
    last_batch: Batch | None = field(default=None, metadata=OPTIONAL)  # of the last complete upload from this host
    idle_until: float = field(default=0, metadata=OPTIONAL)  # no data has changed between that batch and this time


@dataclass(frozen=True, slots=True, kw_only=True)
class LostSegment:
    """A notice that the database server has deleted the WAL file named by `ArchiveReport.next_segment`.

    The notice applies only while the report names that file. The scheduler writes the notice to `keys.LOST_SEGMENTS`,
    because an upload can wait for its destination for minutes.
    """

    name: str


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """A batch, and the snapshot that has it."""

    batch: Batch
    snapshot: SnapshotInfo


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery plan: the snapshots to extract in order, the timeline to follow, and the position where the WAL ends."""

    base: SnapshotInfo
    batches: tuple[SnapshotInfo, ...]
    timeline: int
    end: int


def stored_batches(snapshots: Iterable[SnapshotInfo]) -> list[StoredBatch]:
    """Return the complete batches with valid tags, in order."""
    found = (
        StoredBatch(batch, snapshot)
        for snapshot in snapshots
        if snapshot.kind is SnapshotKind.WAL and not snapshot.is_incomplete and (batch := _parse_batch(snapshot.tags))
    )
    return sorted(found, key=lambda stored: stored.batch.order)


def _parse_batch(tags: Sequence[str]) -> Batch | None:
    try:
        numbers = {name: int(tag_value(tags, name)) for name in ("chain", "timeline", "first", "start", "end")}
        until = float(tag_value(tags, "until"))
    except ValueError:
        return None
    texts = {name: tag_value(tags, name) for name in ("history", "tail", "base")}
    return try_from_data(Batch, {**numbers, **texts, "until": until})


def base_tags(label: str, after: Batch) -> list[str]:
    """Return the tags of a base that starts `after` that batch was read."""
    return [SnapshotKind.BASE.tag, f"base={label}", f"chain={after.chain}", f"start={after.end}"]


def _replayable(snapshots: Sequence[SnapshotInfo], batches: Sequence[StoredBatch]) -> Iterator[tuple[SnapshotInfo, range]]:
    """Yield each confirmed base, and the indexes of the batches that can be replayed on it, from its confirmation."""
    bases = {tag_value(s.tags, "base"): s for s in snapshots if s.kind is SnapshotKind.BASE and not s.is_incomplete}
    pairs = enumerate(pairwise(stored.batch for stored in batches), start=1)
    changes = [
        (n, before, after)
        for n, (before, after) in pairs
        if after.timeline != before.timeline or not _follows(before, after)
    ]
    for index, marker in enumerate(stored.batch for stored in batches):
        if marker.base and (base := bases.get(marker.base)) and _first_needed(base, batches, index) is not None:
            # A new leader may lack the end of its predecessor's WAL. A base that contains that part cannot follow it.
            ends = (
                n for n, before, after in changes if n > index and (after.start < marker.end or not _follows(before, after))
            )
            yield base, range(index, next(ends, len(batches)))


def _follows(before: Batch, after: Batch) -> bool:
    return (before.chain, before.history) == (after.chain, after.history) and after.first <= before.end


def _first_needed(base: SnapshotInfo, batches: Sequence[StoredBatch], index: int) -> int | None:
    """Walk back from the base's confirmation to the batch in which it started. Return None if one is missing."""
    start = tag_value(base.tags, "start")
    if not start.isdecimal() or tag_value(base.tags, "chain") != str(batches[index].batch.chain):
        return None
    while batches[index].batch.first > int(start):
        if not (index and _follows(batches[index - 1].batch, batches[index].batch)):
            return None
        index -= 1
    return index


def summarize(snapshots: Sequence[SnapshotInfo]) -> ArchiveContents:
    """Evaluate a complete listing of an archive."""
    batches, ranges = stored_batches(snapshots), []
    if not batches:
        return ArchiveContents()
    chain_ends = {stored.batch.chain: stored.batch.until for stored in batches}
    for base, indexes in _replayable(snapshots, batches):
        marker, last = batches[indexes[0]].batch, batches[indexes[-1]].batch
        following = batches[indexes.stop].batch if indexes.stop < len(batches) else None
        is_damaged = following is not None and following.chain == last.chain and not _follows(last, following)
        # On a standby, the confirmation's last commit can precede the end of the base.
        if (start := round(marker.until + RESOLUTION, 3)) <= last.until:
            damaged_until = chain_ends[last.chain] if is_damaged else 0
            ranges.append(Range(base=base, start=start, end=last.until, is_open=not following, damaged_until=damaged_until))
    restores = [after.batch.until for before, after in pairwise(batches) if before.batch.history != after.batch.history]
    return ArchiveContents(ranges=tuple(ranges), shipped_at=batches[-1].batch.until, restores=tuple(restores))


def plan_recovery(snapshots: Sequence[SnapshotInfo], point: SnapshotInfo) -> Recovery | None:
    """Return what a `Range.point` needs, or None if the archive no longer has all of it."""
    batches = stored_batches(snapshots)
    for base, indexes in _replayable(snapshots, batches):
        # The first batch that reaches the time has the timeline that was live then.
        last = next((index for index in indexes if batches[index].batch.until >= point.at), None)
        if base.id == point.id and last is not None:
            needed = batches[_first_needed(base, batches, indexes[0]) : last + 1]
            # A quiet database sends the same segment many times.
            distinct = [this for this, following in pairwise(needed) if following.batch.first > this.batch.first]
            final = needed[-1].batch
            return Recovery(base, tuple(s.snapshot for s in (*distinct, needed[-1])), final.timeline, final.end)
    return None
