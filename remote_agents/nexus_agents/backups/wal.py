"""Decide which part of a server's write-ahead log (WAL) continues an archive. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from ..protocol.archive import Batch


@dataclass(frozen=True, slots=True, kw_only=True)
class Fork:
    """An earlier timeline of the server, and the position at which it has left it."""

    timeline: int
    end: int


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

    def segment_names(self, start: int) -> list[str]:
        """Return the files that have the WAL from `start`. A timeline begins with a copy of the segment of its fork."""
        size, names = self.segment_size, []
        for number in range(start // size, (self.end - 1) // size + 1):
            timeline = next((fork.timeline for fork in self.forks if number < fork.end // size), self.timeline)
            names.append("{:08X}{:08X}{:08X}".format(timeline, *divmod(number, (1 << 32) // size)))
        return names

    def has_log_from(self, start: int) -> bool:
        is_near = self.end - start <= len(self.segments) * self.segment_size
        return is_near and set(self.segment_names(start)) <= set(self.segments)


def next_batch(last: Batch | None, server: ServerLog, base: str = "") -> Batch | None:
    """Return the batch after the archive's `last` one, or None for a standby that has nothing newer.

    It starts a new chain if the server has deleted WAL that the archive lacks, or if its data was replaced.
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


def _common_end(last: Batch, server: ServerLog) -> int | None:
    """Return the position up to which the archive has the server's WAL, or None if they have diverged."""
    if last.timeline == server.timeline:  # restored files continue an earlier state on the same timeline
        return last.end if server.previous_tail in ("", last.tail) else None
    return next((min(fork.end, last.end) for fork in server.forks if fork.timeline == last.timeline), None)
