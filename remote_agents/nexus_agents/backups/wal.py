"""Decide which part of a server's write-ahead log (WAL) continues an archive. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from ..protocol.archive import IDLE_WAL_INTERVAL, ArchiveReport, Batch, summarize
from ..protocol.backups import RepositoryStatus, SnapshotInfo, tag_value

_MAX_PART = 256 << 20  # bytes of a backlog in one batch


@dataclass(frozen=True, slots=True, kw_only=True)
class Fork:
    """An earlier timeline of the server, and the position at which the server left that timeline."""

    timeline: int
    end: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Boundary:
    """The output of `backup.sh boundary`. The fields are as in `Batch`, but `until` is 0 if it is unknown."""

    until: float
    tail: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLog:
    """The output of `backup.sh position`. The first five fields are as in `Batch`."""

    history: str
    timeline: int
    end: int
    until: float
    tail: str
    previous_tail: str  # the present state of the `tail` that was requested; empty if that segment is gone
    is_standby: bool
    forks: tuple[Fork, ...]  # oldest first
    segment_size: int  # bytes
    segments: tuple[str, ...]  # the names in pg_wal
    retention: int  # bytes

    def timeline_of(self, position: int) -> int:
        """Return the timeline of the WAL file that contains this position.

        A new timeline begins with a copy of the segment in which it forked.
        """
        size = self.segment_size
        return next((fork.timeline for fork in self.forks if position // size < fork.end // size), self.timeline)

    def segment_name(self, position: int) -> str:
        """Return the name of the WAL file that contains this position."""
        return f"{self.timeline_of(position):08X}{position >> 32:08X}{position % (1 << 32) // self.segment_size:08X}"

    def segment_names(self, start: int, end: int | None = None) -> list[str]:
        """Return the names of the WAL files from `start` to `end`. `end` defaults to the server's position."""
        size = self.segment_size
        return [self.segment_name(position) for position in range(start - start % size, end or self.end, size)]

    def has_log_from(self, start: int) -> bool:
        """Return whether the server still has every WAL file from the position `start` to its current position."""
        is_near = self.end - start <= len(self.segments) * self.segment_size
        return is_near and set(self.segment_names(start)) <= set(self.segments)


def next_batch(last: Batch | None, server: ServerLog, base: str = "") -> Batch | None:
    """Return the batch after the archive's `last` one, or None for a standby that has nothing newer.

    The batch starts a new chain if the server has deleted WAL that the archive lacks, or if the server's data was replaced.
    """
    chain, start = (last.chain if last else 0), None
    if last and last.history == server.history:
        if server.is_standby and (server.timeline, server.end) <= (last.timeline, last.end):
            return None
        start = _common_end(last, server)
    if start is None or start >= server.end or not server.has_log_from(start):
        chain, start = chain + 1, server.end - 1
    return Batch(
        chain=chain,
        history=server.history,
        timeline=server.timeline,
        first=start - start % server.segment_size,
        start=start,
        end=server.end,
        until=server.until,
        tail=server.tail,
        base=base,
    )


def skippable_batch(report: ArchiveReport, status: RepositoryStatus, server: ServerLog, dumped_at: float) -> Batch | None:
    """Return the next batch if its upload can wait, provided that it changes no data. None if an upload is due anyway.

    It can wait only if it directly continues the last batch, and the primary has seen that batch to be restorable. A standby
    must also have received a new commit, because one that has lost its leader sees no changes either.

    Args:
        dumped_at: The time of the newest dump. A batch follows it, because a restore would otherwise prefer the dump.
    """
    if not (last := report.last_batch) or report.failure or status.failure:
        return None
    if not status.newest or not status.newest.at == status.shipped_at == last.until > dumped_at:
        return None
    if not max(last.until, report.idle_until) < server.until < last.until + IDLE_WAL_INTERVAL:
        return None
    batch = next_batch(last, server)
    is_next = batch is not None and (batch.chain, batch.timeline, batch.start) == (last.chain, last.timeline, last.end)
    return batch if is_next else None


def backlog_cuts(batch: Batch, server: ServerLog) -> list[int]:
    """Return the positions at which to split a large batch, in order.

    A batch fails as a whole if the server recycles one of its segments, and the oldest is recycled first. The first part is
    therefore small. Each later part doubles in size, because each upload has a fixed cost of about a second.
    """
    size = server.segment_size
    cuts = []
    position = batch.first
    length = max(size, min(server.retention // 16, _MAX_PART) // size * size)
    while (position := position + length) + size < batch.end:
        cuts.append(position)
        length = max(size, min(2 * length, _MAX_PART))
    return cuts


def split_batch(batch: Batch, server: ServerLog, cut: int, boundary: Boundary, last: Batch) -> tuple[Batch, Batch]:
    """Split a batch at one of its `backlog_cuts`, and return both parts. `last` is the archive's preceding batch."""
    until = min(max(boundary.until, last.until), batch.until)
    part = replace(batch, timeline=server.timeline_of(cut - 1), end=cut, until=until, tail=boundary.tail, base="")
    return part, replace(batch, first=cut, start=cut)


def is_deleted(segment: str, existing: Collection[str]) -> bool:
    """Return whether the server has deleted `segment`, which is the case if all existing segments are later.

    The timeline, in the first 8 digits of a name, is ignored. The result is False if `existing` is empty.
    """
    return bool(existing) and segment[8:] < min(name[8:] for name in existing)


def _common_end(last: Batch, server: ServerLog) -> int | None:
    """Return the position up to which the archive has the server's WAL, or None if they have diverged."""
    if last.timeline == server.timeline:  # restored files continue an earlier state on the same timeline
        return last.end if server.previous_tail in ("", last.tail) else None
    return next((min(fork.end, last.end) for fork in server.forks if fork.timeline == last.timeline), None)


def after_upload(report: ArchiveReport, snapshots: Sequence[SnapshotInfo], newest: Batch) -> ArchiveReport:
    """Return the report after a successful upload, given the archive's complete listing and its `newest` batch."""
    contents = summarize(snapshots)
    report = replace(report, failure=None, gap=contents.last_gap(), base_at=0, base_size=0, wal_since_base=0)
    report = replace(report, last_batch=newest, idle_until=0)
    if base := max((each.base for each in contents.ranges if each.is_open), key=lambda base: base.at, default=None):
        written = newest.end - int(tag_value(base.tags, "start"))
        report = replace(report, base_at=base.at, base_size=base.size, wal_since_base=written)
    if report.base_at > report.base_attempted_at:  # another member may have succeeded since
        report = replace(report, base_attempts=0, base_failure=None)
    return report
