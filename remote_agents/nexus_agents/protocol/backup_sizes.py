"""Detect backups that suddenly shrank. The primary and `volume.restore` apply the same rule. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from .backups import VOLATILE_TAG, SnapshotInfo, SnapshotKind

_WINDOW = 7 * 86400  # seconds; a loss in several steps adds up within this time
_MIN_LOSS = 1024  # bytes, unless nothing remains
_GOOD_SHARE = 0.9  # of the largest size; a backup below it is already a step of the loss
# The share of the earlier size that must remain. A crashed service gets a backup of its files instead of a dump.
_MIN_SHARES: dict[tuple[SnapshotKind | None, SnapshotKind | None], float] = {
    (SnapshotKind.FILES, SnapshotKind.FILES): 0.5,
    (SnapshotKind.DUMP, SnapshotKind.DUMP): 0.5,
    (SnapshotKind.DUMP, SnapshotKind.FILES): 0.1,
}


@dataclass(frozen=True, slots=True)
class Shrink:
    """A backup that is much `smaller` than `last_good`. After a loss in steps, `previous` lies between the two."""

    last_good: SnapshotInfo
    previous: SnapshotInfo
    smaller: SnapshotInfo


def has_shrunk(before: SnapshotInfo, after: SnapshotInfo) -> bool:
    """Return whether `after` lacks most of the data of `before`."""
    if VOLATILE_TAG in after.tags:
        return False
    is_significant = before.size - after.size >= _MIN_LOSS or after.size == 0
    return is_significant and after.size < before.size * _MIN_SHARES.get((before.kind, after.kind), 0)


def find_shrinks(backups: Iterable[SnapshotInfo], *, baseline: float, after: float) -> Iterator[Shrink]:
    """Compare each backup, oldest first, with the largest of the week up to its predecessor.

    Args:
        baseline: The Unix time of the last backup that shrank. Older ones are ignored, so each loss is found once.
        after: Backups up to this time have been compared already.
    """
    peaks: dict[SnapshotKind | None, deque[SnapshotInfo]] = defaultdict(deque)  # each in descending size
    for backup in (b for b in backups if b.at >= baseline and not b.is_incomplete):
        larger = [sizes for sizes in peaks.values() if sizes and has_shrunk(sizes[0], backup)]
        if larger and backup.at > after:
            sizes = max(larger, key=lambda sizes: sizes[-1].at)
            good = next((b for b in reversed(sizes) if b.size >= _GOOD_SHARE * sizes[0].size), sizes[0])
            yield Shrink(good, sizes[-1], backup)
            peaks.clear()
        own = peaks[backup.kind]
        while own and own[-1].size <= backup.size:
            own.pop()
        own.append(backup)
        for sizes in peaks.values():
            while sizes and sizes[0].at < backup.at - _WINDOW:
                sizes.popleft()
