"""Open and close the findings in a repository's ledger, and derive what a prune may delete. This module does no I/O.

`backups` is always a complete listing, oldest first. Times are Unix seconds.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from ...protocol.backup_runs import backup_identity
from ...protocol.backup_sizes import find_shrinks, has_shrunk
from ...protocol.backups import CLOCK_TOLERANCE, DrillRecord, Finding, FindingKind, SnapshotInfo
from ...protocol.ledgers import Extent, Ledger
from . import retention

_MAX_RETAINED = 20  # backups per finding


def compare_sizes(ledger: Ledger, backups: Sequence[SnapshotInfo], now: float) -> Ledger:
    """Return the ledger with a finding if new backups have shrunk. The finding retains backups from before the shrink."""
    if (newest := retention.newest(backups, now)) is None:
        return ledger
    ledger = replace(ledger, size_baseline=min(ledger.size_baseline, newest.at))  # the clock may have been set back
    past = (backup for backup in backups if backup.at <= newest.at)
    for shrink in find_shrinks(past, baseline=ledger.size_baseline, after=ledger.compared_until):
        first = Finding(
            kind=FindingKind.SHRUNK, at=shrink.smaller.at, count=shrink.smaller.size, total=shrink.last_good.size
        )
        finding = ledger.finding(FindingKind.SHRUNK) or first
        earlier = (replace(backup, tags=()) for backup in (*finding.retained, shrink.last_good, shrink.previous))
        finding = replace(finding, retained=tuple(dict.fromkeys(earlier))[:_MAX_RETAINED])
        ledger = replace(ledger.with_finding(finding), size_baseline=shrink.smaller.at)
    return replace(ledger, compared_until=newest.at)


def after_restore(ledger: Ledger, seen: Collection[Finding], newest: SnapshotInfo | None) -> Ledger:
    """Close the SHRUNK finding of a restored volume, once a new backup shows that the data is back.

    Size alone is no evidence: an emptied volume also grows again.
    """
    finding = ledger.finding(FindingKind.SHRUNK)
    if not (finding and finding in seen and finding.retained and newest and newest.at > ledger.size_baseline):
        return ledger
    good = finding.retained[0]
    is_back = newest.kind is good.kind and not has_shrunk(good, newest)
    return ledger.without_finding(FindingKind.SHRUNK) if is_back else ledger


def unprotected(
    ledger: Ledger, expired: Sequence[SnapshotInfo], backups: Sequence[SnapshotInfo], drills: DrillRecord
) -> list[SnapshotInfo]:
    """Return the expired backups that may be deleted.

    Protected are the last backup that passed a drill, and the last backups before a shrink or a failed drill.
    """
    protected = {backup.id for finding in ledger.findings for backup in finding.retained}
    if drills.passed and (proven := drills.passed.snapshot):
        # `volume.rename` changes the IDs. Only one match counts, so that forged matches cannot accumulate.
        copies = [backup.id for backup in backups if backup_identity(backup) == backup_identity(proven)]
        protected.update((proven.id, *copies[:1]))
    for failed in drills.failed.values():
        since = failed.snapshot.at if failed.snapshot else failed.at
        earlier = [backup for backup in backups if backup.at < since and not backup.is_incomplete]
        # A backdated snapshot must not take the place of a real one.
        protected.update(backup.id for backup in (*earlier[-1:], *retention.in_sequence(ledger, earlier)[-1:]))
    return [backup for backup in expired if backup.id not in protected]


def guard_prune(ledger: Ledger, backups: Sequence[SnapshotInfo], deletable: Sequence[SnapshotInfo], now: float) -> Ledger:
    """Return the ledger with the prune held if it would leave less than half of the history, and released otherwise.

    The history is the present one, or the largest that an earlier prune left, so several small prunes add up. Only the
    outcome counts, so the rule holds whether `keep`, a clock, a forged date or the ledger is the cause.
    """
    held = ledger.finding(FindingKind.PRUNE_HELD)
    since = held.at if held else now
    # New backups do not replace the history that is being held.
    history = [backup for backup in backups if not held or backup.at <= since + CLOCK_TOLERANCE]
    before = ledger.peak if ledger.is_prune_accepted else ledger.peak.union(retention.extent(ledger, history))
    if deletable and retention.extent(ledger, set(history) - set(deletable)).is_under_half_of(before):
        finding = Finding(kind=FindingKind.PRUNE_HELD, at=since, count=len(deletable), total=len(backups))
        return replace(ledger.with_finding(finding), is_prune_accepted=False)
    if held:
        return guard_prune(ledger.without_finding(FindingKind.PRUNE_HELD), backups, deletable, now)
    return ledger if deletable else replace(ledger, is_prune_accepted=False)


def accept(ledger: Ledger, seen: Collection[Finding], remaining: Collection[SnapshotInfo]) -> Ledger:
    """Close the findings that the operator has seen, unless they have changed since.

    `remaining` are the backups that a prune would leave.

    Damage cannot be accepted, because new backups would continue to refer to the damaged data.
    """
    kinds = {finding.kind for finding in ledger.findings if finding in seen} - {FindingKind.DAMAGED}
    if FindingKind.PRUNE_HELD in kinds:
        ledger = replace(ledger, peak=retention.extent(ledger, remaining), is_prune_accepted=True)
    elif FindingKind.LOST in kinds:
        ledger = replace(ledger, peak=Extent())
    return replace(ledger, findings=tuple(finding for finding in ledger.findings if finding.kind not in kinds))
