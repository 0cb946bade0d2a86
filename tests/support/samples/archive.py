"""A database's archive, filled by the agents' own rules from a model of its server."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

from nexus_agents.backups.wal import Boundary, Fork, ServerLog, backlog_cuts, next_batch, split_batch
from nexus_agents.protocol.archive import Batch, base_tags, stored_batches, summarize
from nexus_agents.protocol.backups import SnapshotInfo, SnapshotKind

SEGMENT = 16 << 20
START = 1_800_000_000


class Archive:
    """Each step takes 300 seconds. The server retains 8 segments."""

    def __init__(self) -> None:
        self.snapshots: list[SnapshotInfo] = []
        self.server = ServerLog(
            history="1",
            timeline=1,
            end=10 * SEGMENT + 100,
            until=START,
            tail="tail",
            previous_tail="",
            is_standby=False,
            forks=(),
            segment_size=SEGMENT,
            segments=(),
            retention=8 * SEGMENT,
        )

    @property
    def now(self) -> float:
        return self.server.until

    @property
    def spans(self) -> list[tuple[int, int]]:
        """The range of each base, in seconds since START."""
        return [(round(each.start - START), round(each.end - START)) for each in summarize(self.snapshots).ranges]

    def change(self, **fields: Any) -> None:
        self.server = replace(self.server, **fields)

    def fail_over(self, lost: int = 0) -> None:
        """Promote a standby that lacks this many bytes."""
        fork = Fork(timeline=self.server.timeline, end=self.server.end - lost)
        self.change(timeline=fork.timeline + 1, end=fork.end, forks=(*self.server.forks, fork))

    def ship(self, written: int = 1000, base: str = "", seconds: float = 300) -> Batch | None:
        self.change(end=self.server.end + written, until=self.now + seconds)
        self.change(segments=tuple(self.server.segment_names(self.server.end - self.server.retention)))
        batches = stored_batches(self.snapshots)
        if batch := next_batch(batches[-1].batch if batches else None, self.server, base):
            self._add(SnapshotKind.WAL, batch.tags())
        return batch

    def ship_backlog(self, written: int, parts: int | None = None) -> list[Batch]:
        """Like `ship`, but split the batch, and stop after some parts. Each part ends a second after its predecessor."""
        last, rest = stored_batches(self.snapshots)[-1].batch, self.ship(written)
        assert rest
        self.snapshots.pop()
        batches = []
        for cut in backlog_cuts(rest, self.server):
            last, rest = split_batch(rest, self.server, cut, Boundary(until=last.until + 1, tail="tail"), last)
            batches.append(last)
        for batch in (shipped := [*batches, rest][:parts]):
            self._add(SnapshotKind.WAL, batch.tags())
        return shipped

    def take_base(self, seconds: float = 300) -> SnapshotInfo:
        before, label = self.ship(seconds=seconds), f"{self.now:.0f}"
        assert before
        base = self._add(SnapshotKind.BASE, base_tags(label, before))
        self.ship(base=label)
        self.ship()
        return base

    def _add(self, kind: SnapshotKind, tags: list[str]) -> SnapshotInfo:
        name = hashlib.sha256(f"{self.now} {tags}".encode()).hexdigest()
        self.snapshots.append(SnapshotInfo(id=name, at=self.now, kind=kind, size=1, tags=tuple(tags)))
        return self.snapshots[-1]
