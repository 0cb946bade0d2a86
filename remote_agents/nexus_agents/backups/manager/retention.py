"""Decide which backups to delete, and detect those that have disappeared.

A worker chooses the time of its snapshots. With `restic forget --keep-daily`, a compromised worker could therefore
displace every good backup with forged ones. Here, the primary records the snapshots in a ledger as they appear:

- A snapshot is *in sequence* if it is dated after all earlier ones, and not in the future. Only these are thinned, and the
  first of each period is retained, so a snapshot never displaces one that was recorded before it.
- Any other snapshot has an unreliable date or comes from an earlier cluster. It displaces nothing, and is retained for the
  whole retention period from the moment when it was found.

Ages are measured from the newest snapshot in sequence, so nothing expires while backups fail.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from ...protocol.backups import CLOCK_TOLERANCE, Finding, FindingKind, SnapshotInfo
from ...protocol.ledgers import Extent, Ledger

HOUR, DAY = 3600, 86400
KEEP_ALL = DAY
KEEP_HOURLY = 7 * DAY  # after that, one backup per day is retained
MAX_ENTRIES = 4000  # of each kind, which keeps a ledger below Consul's 512 KiB; further snapshots wait unrecorded
_ID_LENGTH = 20  # hex digits; too many to forge a collision


def new_ledger(url: str, snapshots: Sequence[SnapshotInfo], now: float) -> Ledger:
    """Return the ledger of a repository that this cluster sees for the first time."""
    found = {_short_id(snapshot): now for snapshot in snapshots[:MAX_ENTRIES]}
    return Ledger(url=url, latest=now - CLOCK_TOLERANCE, found=found, pruned_at=now)


def record(ledger: Ledger, snapshots: Sequence[SnapshotInfo], keep: float, now: float) -> Ledger:
    """Return the ledger after a complete listing of the repository's backups. `keep` is the retention in seconds."""
    in_sequence, found, latest = dict(ledger.in_sequence), dict(ledger.found), ledger.latest
    rewritten = 0  # by a repair, which changes their IDs
    for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.at):
        name = _short_id(snapshot)
        if name in in_sequence or name in found:
            continue
        rewritten += snapshot.is_incomplete and ledger.finding(FindingKind.DAMAGED) is not None
        if latest < snapshot.at <= now + CLOCK_TOLERANCE:
            latest = snapshot.at
            if len(in_sequence) < MAX_ENTRIES:
                in_sequence[name] = snapshot.at
        elif len(found) < MAX_ENTRIES:
            found[name] = now
    ledger = replace(ledger, in_sequence=in_sequence, found=found, latest=latest)
    present = set(map(_short_id, snapshots))
    # An expired backup is not lost: the ledger can be older than a prune, for example after a failover.
    lost = _retained(ledger, keep, now) - present
    if shrunk := ledger.finding(FindingKind.SHRUNK):
        lost |= set(map(_short_id, shrunk.retained)) - present
        ledger = ledger.with_finding(replace(shrunk, retained=tuple(s for s in shrunk.retained if _short_id(s) in present)))
    if (count := len(lost) - rewritten) > 0:
        earlier = ledger.finding(FindingKind.LOST)
        ledger = ledger.with_finding(Finding(kind=FindingKind.LOST, at=now, count=count + (earlier.count if earlier else 0)))
    return _restricted(ledger, present)


def after_prune(ledger: Ledger, remaining: Collection[SnapshotInfo]) -> Ledger:
    """Return the ledger after a prune that left these backups."""
    # An accepted prune can take several rounds, and its `peak` is already what the last round leaves.
    peak = ledger.peak if ledger.is_prune_accepted else ledger.peak.union(extent(ledger, remaining))
    return replace(_restricted(ledger, set(map(_short_id, remaining))), peak=peak)


def in_sequence(ledger: Ledger, snapshots: Iterable[SnapshotInfo]) -> list[SnapshotInfo]:
    """Return the snapshots whose dates are reliable."""
    return [snapshot for snapshot in snapshots if _short_id(snapshot) in ledger.in_sequence]


def extent(ledger: Ledger, backups: Collection[SnapshotInfo]) -> Extent:
    """Measure a history.

    An earlier cluster's backups are measured separately, and are not added to this cluster's. They all expire together,
    once this cluster's backups have replaced them.
    """

    def periods(group: Iterable[SnapshotInfo], length: float) -> int:
        return len({backup.at // length for backup in group})

    own = in_sequence(ledger, backups)
    others, days = set(backups).difference(own), periods(own, DAY)
    return Extent(periods(own, ledger.every), days, days).union(Extent(periods(others, ledger.every), periods(others, DAY)))


def newest(snapshots: Iterable[SnapshotInfo], now: float) -> SnapshotInfo | None:
    """Return the newest complete snapshot that is not dated in the future."""
    usable = (s for s in snapshots if s.at <= now + CLOCK_TOLERANCE and not s.is_incomplete)
    return max(usable, key=lambda s: s.at, default=None)


def recently_postdated(ledger: Ledger, snapshots: Iterable[SnapshotInfo], now: float) -> SnapshotInfo | None:
    """Return a snapshot that is dated in the future and appeared within the last day."""
    future = (snapshot for snapshot in snapshots if snapshot.at > now + CLOCK_TOLERANCE)
    return next((snapshot for snapshot in future if now - ledger.found.get(_short_id(snapshot), now) < DAY), None)


def expired(ledger: Ledger, snapshots: Sequence[SnapshotInfo], keep: float, now: float) -> list[SnapshotInfo]:
    """Return the recorded backups that can be deleted. The newest is never among them."""
    deletable = {*ledger.in_sequence, *ledger.found} - _retained(ledger, keep, now)
    last = newest(snapshots, now)
    return [snapshot for snapshot in snapshots if _short_id(snapshot) in deletable and snapshot != last]


def expired_in_archive(
    ledger: Ledger, bases: Sequence[SnapshotInfo], snapshots: Sequence[SnapshotInfo], period: float, now: float
) -> list[SnapshotInfo]:
    """Return the archive's snapshots that are older than the last base backup before the retention period.

    `bases` are the base backups that can be restored, and `period` is the retention period in seconds.

    Nothing is thinned, because each base may begin a range. A snapshot's own date can only shorten its own retention.
    """
    limit, own = min(now, ledger.latest) - period, sorted(in_sequence(ledger, bases), key=lambda base: base.at)
    needed = [base for base in own if base.at < limit][-1:] + [base for base in own if base.at >= limit]
    needed += [base for base in bases if base not in own and ledger.found.get(_short_id(base), now) >= limit]
    # The batch in which a base starts can be dated before it.
    horizon = min(limit, min((base.at for base in needed), default=0) - HOUR)
    return [snapshot for snapshot in snapshots if snapshot.at < horizon]


def abandoned(pending: Iterable[SnapshotInfo], last: SnapshotInfo | None, now: float) -> list[SnapshotInfo]:
    """Return the unconfirmed snapshots that no run will use again. `last` is the newest backup."""
    return [snapshot for snapshot in pending if abs(now - snapshot.at) > DAY or (last and snapshot.at < last.at)]


def _retained(ledger: Ledger, keep: float, now: float) -> set[str]:
    reference = min(now, ledger.latest)
    thinned = _thin(ledger.in_sequence, reference)
    older = [name for name in thinned if ledger.in_sequence[name] < reference - keep]
    # The last of the older ones has the data as of the start of the period. After a long outage, it is all that remains.
    return (set(thinned) - set(older[:-1])) | {name for name, at in ledger.found.items() if at >= reference - keep}


def _thin(dates: Mapping[str, float], reference: float) -> list[str]:
    """Return, oldest first, the recent backups, the first of each period, and the last before a period without any."""
    names = sorted(dates, key=dates.__getitem__)
    retained = names[:1]
    for before, name, after in zip(names, names[1:], [*names[2:], None], strict=False):
        age = reference - dates[name]
        length = HOUR if age <= KEEP_HOURLY else DAY
        period = dates[name] // length
        if age <= KEEP_ALL or dates[before] // length < period or after is None or dates[after] // length > period + 1:
            retained.append(name)
    return retained


def _restricted(ledger: Ledger, names: Collection[str]) -> Ledger:
    return replace(
        ledger,
        in_sequence={name: at for name, at in ledger.in_sequence.items() if name in names},
        found={name: at for name, at in ledger.found.items() if name in names},
    )


def _short_id(snapshot: SnapshotInfo) -> str:
    return snapshot.id[:_ID_LENGTH]
