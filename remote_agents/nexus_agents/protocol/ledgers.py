"""Define the backup manager's record of a repository. `backups.manager.retention` explains its use."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import astuple, dataclass, field, replace

from .backups import Failure, Finding, FindingKind, SnapshotInfo

DAILY_BYTES = 256 << 20  # read from each repository, which bounds the cost of S3's egress
MAX_PARTS = 30  # one part is read each day, so a large repository exceeds DAILY_BYTES
_SNAPSHOT_COST = 64 << 10  # bytes; an allowance for the requests and the metadata of one snapshot
# A check makes about three requests per snapshot, and providers limit or charge them. A daily check is always allowed.
_BUCKET_SNAPSHOT_COST = 1 << 20

# All in seconds.
_HOUR, _DAY = 3600, 86400
_MAX_CREDIT = 6 * 3600  # of unused budget, with which a small repository is read after each backup
_IDLE_INTERVAL = 3000  # without a new backup, or after a check that did not finish


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotation:
    """The progress of reading a repository. Times are Unix seconds."""

    part: int = 0  # the next part to read
    stored: int = 0  # bytes, when the rotation began
    budget_at: float = 0  # when the budget allows the next check
    checked_at: float = 0  # the last attempt
    newest_id: str = ""  # the newest backup at that time
    failure: Failure | None = None  # why the last check did not finish
    failing_since: float = 0
    drill_at: float = 0  # the last failed drill after which all data was read

    @property
    def parts(self) -> int:
        """The number of parts into which the repository's data is divided. Each check reads one part."""
        return min(max(math.ceil(self.stored / DAILY_BYTES), 1), MAX_PARTS)

    def is_due(self, newest: SnapshotInfo, now: float) -> bool:
        """Return whether to read the next part now. `newest` is the repository's newest backup."""
        has_changed = newest.id != self.newest_id and not self.failure
        has_budget = not now < self.budget_at <= now + _DAY
        return has_budget and (has_changed or abs(now - self.checked_at) >= _IDLE_INTERVAL)

    def advanced(self, snapshots: int, now: float, *, is_bucket: bool = False) -> Rotation:
        """Return the rotation after one part of a repository with this many snapshots was read."""
        cost = _BUCKET_SNAPSHOT_COST if is_bucket else _SNAPSHOT_COST
        days = min((self.stored / self.parts + snapshots * cost) / DAILY_BYTES, 1)
        budget_at = min(max(self.budget_at, now - _MAX_CREDIT), now) + days * _DAY
        return replace(self, part=(self.part + 1) % self.parts, budget_at=budget_at)


@dataclass(frozen=True, slots=True)
class Extent:
    """The size of a history. Most backups are recent, so their number alone would miss the loss of the older weeks."""

    intervals: int = 0  # the schedule's intervals that have a backup; a burst of manual backups or deploys counts once
    days: int = 0  # the days that have a backup
    days_in_sequence: int = 0  # forged dates cannot add to these

    def union(self, other: Extent) -> Extent:
        return Extent(*map(max, astuple(self), astuple(other)))

    def is_under_half_of(self, other: Extent) -> bool:
        # The shortest history has two backups, which are sometimes from two days.
        return any(2 * max(own, 2) < before for own, before in zip(astuple(self), astuple(other), strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Ledger:
    """The primary's record of a repository, under `keys.REPOSITORY_LEDGERS`. Times are Unix seconds."""

    url: str
    latest: float  # a new snapshot is in sequence if it is dated after this
    in_sequence: Mapping[str, float] = field(default_factory=dict)  # short ID -> its date
    found: Mapping[str, float] = field(default_factory=dict)  # the others: short ID -> when it was first listed
    findings: tuple[Finding, ...] = ()
    rotation: Rotation = field(default_factory=Rotation)
    size_baseline: float = 0  # this field and the next are arguments of `find_shrinks`
    compared_until: float = 0
    every: float = _HOUR  # seconds between scheduled backups
    peak: Extent = field(default_factory=Extent)  # the largest history that a prune has left since the last accepted prune
    is_prune_accepted: bool = False
    pruned_at: float = 0  # the last success
    prune_after: float = 0
    prune_failure: Failure | None = None
    locked_by: str = ""  # the manager whose prune may have left a lock
    locked_at: float = 0

    def finding(self, kind: FindingKind) -> Finding | None:
        return next((finding for finding in self.findings if finding.kind is kind), None)

    def with_finding(self, finding: Finding) -> Ledger:
        """Open a finding, or replace the one of its kind."""
        return replace(self, findings=tuple({f.kind: f for f in (*self.findings, finding)}.values()))

    def without_finding(self, kind: FindingKind) -> Ledger:
        return replace(self, findings=tuple(finding for finding in self.findings if finding.kind is not kind))
