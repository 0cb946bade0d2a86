"""Tests for shrunk backups, held prunes and the rotation of checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from nexus_agents.backups.manager import findings, retention
from nexus_agents.backups.manager.retention import DAY, HOUR
from nexus_agents.protocol.backups import DrillRecord, DrillResult, Failure, FindingKind, SnapshotInfo, SnapshotKind
from nexus_agents.protocol.ledgers import DAILY_BYTES, Rotation
from tests.unit.agents.backups.manager.test_retention import START, History, snapshot

MB = 1_000_000


class GuardedHistory(History):
    """A history whose prunes respect the findings."""

    drills = DrillRecord()

    def add(self, *snapshots: SnapshotInfo) -> None:
        backups = self.snapshots = sorted([*self.snapshots, *snapshots], key=lambda s: s.at)
        ledger = findings.compare_sizes(retention.record(self.ledger, backups, self.keep, self.now), backups, self.now)
        expired = findings.unprotected(ledger, retention.expired(ledger, backups, self.keep, self.now), backups, self.drills)
        self.ledger = findings.guard_prune(ledger, backups, expired, self.now)
        self.remaining = sorted(set(backups) - set(expired), key=lambda s: s.at)
        if expired and FindingKind.PRUNE_HELD not in self.kinds:
            self.ledger, self.snapshots = retention.after_prune(self.ledger, self.remaining), self.remaining
            self.add()

    @property
    def kinds(self) -> list[FindingKind]:
        return [finding.kind for finding in self.ledger.findings]

    def back_up(self, size: int = 0, kind: SnapshotKind = SnapshotKind.FILES, after: float = HOUR) -> SnapshotInfo:
        self.now += after
        self.add(backup := replace(snapshot(self.now), size=size, kind=kind))
        return backup

    def accept(self) -> None:
        self.ledger = findings.accept(self.ledger, self.ledger.findings, self.remaining)
        self.add()


@pytest.mark.parametrize("kind", [SnapshotKind.FILES, SnapshotKind.DUMP])
@pytest.mark.parametrize("sizes", [[0], [700], [800_000, 600_000, 450_000]])
def test_a_shrink_retains_the_last_good_backup_until_it_is_accepted(kind: SnapshotKind, sizes: list[int]) -> None:
    history = GuardedHistory(keep=6 * HOUR)
    _, good, *_ = (history.back_up(size, kind) for size in [MB, MB - 1, *sizes, *sizes[-1:] * 20])
    (finding,) = history.ledger.findings
    assert (finding.kind, finding.retained[0], history.snapshots[0]) == (FindingKind.SHRUNK, good, good)
    history.accept()
    history.back_up(sizes[-1], kind)
    assert (history.kinds, good in history.snapshots) == ([], False)


def test_a_dump_may_be_smaller_than_the_files_but_empty_files_are_a_shrink() -> None:
    history = GuardedHistory()
    history.back_up(50 * MB)
    dump = history.back_up(MB, SnapshotKind.DUMP)
    assert history.kinds == []
    history.back_up(0)
    assert history.ledger.findings[0].retained == (dump,)


def test_only_a_restore_closes_a_shrink_and_a_second_one_is_not_accepted_unseen() -> None:
    history = GuardedHistory()
    first, empty, second = map(history.back_up, (MB, 0, MB))
    seen = history.ledger.findings
    assert [len(findings.after_restore(history.ledger, seen, newest).findings) for newest in (empty, second)] == [1, 0]
    history.back_up(0)
    assert findings.accept(history.ledger, seen, ()).findings[0].retained == (first, second)


def test_the_backup_before_the_first_failed_drill_is_retained() -> None:
    history = GuardedHistory(keep=HOUR)
    before = history.back_up()
    for _ in range(9):
        result = DrillResult(host="w2", at=history.now, snapshot=history.back_up(), failure=Failure())
        history.drills = history.drills.with_result(result)
    assert (history.snapshots[0], len(history.snapshots)) == (before, 4)


def test_the_proven_backup_is_retained_after_a_rename_changes_its_id() -> None:
    history = GuardedHistory(keep=HOUR)
    copy = history.back_up()
    history.drills = DrillRecord(passed=DrillResult(host="w2", at=history.now, snapshot=replace(copy, id="original")))
    for _ in range(9):
        history.back_up()
    assert (history.snapshots[0], len(history.snapshots)) == (copy, 4)


def shorten(history: GuardedHistory, *days: float) -> None:
    for keep in days:
        history.keep = keep * DAY
        history.back_up()


def lose_the_ledger(history: GuardedHistory) -> None:
    history.ledger = retention.new_ledger("url", history.snapshots, history.now)
    shorten(history, 0.01, 0.01)


def rewind_the_ledger(history: GuardedHistory) -> None:
    history.ledger = GuardedHistory().ledger
    shorten(history, 1)


def jump_after_a_recovery(history: GuardedHistory) -> None:
    history.ledger = retention.new_ledger("url", history.snapshots, history.now)
    history.back_up(after=365 * DAY)


def pad_with_forged_dates(history: GuardedHistory) -> None:
    history.add(*(snapshot(history.now - n * HOUR - 1, "forger") for n in range(900)))
    shorten(history, 1)


CAUSES: dict[str, Callable[[GuardedHistory], object]] = {
    "one hour": lambda history: shorten(history, 1 / 24),
    "few backups but most days": lambda history: shorten(history, 7),
    "several prunes": lambda history: shorten(history, 22, 16, 12, 9, 7, 5, 4, 3, 2, 1),
    "a gap or a clock jump": lambda history: history.back_up(after=365 * DAY),
    "a lost ledger": lose_the_ledger,
    "a rewound ledger": rewind_the_ledger,
    "a clock jump after a recovery": jump_after_a_recovery,
    "forged dates": pad_with_forged_dates,
}


@pytest.mark.parametrize("cause", CAUSES)
def test_no_prune_deletes_most_of_a_history_until_it_is_accepted(cause: str) -> None:
    history = GuardedHistory(keep=30 * DAY)
    history.run(31 * DAY)
    before = set(history.snapshots)
    CAUSES[cause](history)
    history.run(5 * DAY)
    assert history.kinds == [FindingKind.PRUNE_HELD]
    assert len({s.at // DAY for s in before.intersection(history.snapshots)}) > 15
    history.accept()
    history.back_up()
    assert (history.kinds, len(before.intersection(history.snapshots)) < len(before) / 2) == ([], True)


def test_restoring_the_retention_releases_the_prune() -> None:
    history = GuardedHistory()
    history.run(9 * DAY)
    shorten(history, 0.1, 10)
    assert (history.kinds, history.snapshots[0].at < START + DAY) == ([], True)


@pytest.mark.parametrize(("every", "keep"), [(600, HOUR), (HOUR, HOUR), (HOUR, 8 * DAY), (DAY, DAY), (7 * DAY, 90 * DAY)])
def test_regular_prunes_are_never_held(every: float, keep: float) -> None:
    history = GuardedHistory(keep=keep)
    for n in range(250):
        history.back_up(MB + n % 3 * 300_000, after=every + n % 7)
        assert history.kinds == []


@pytest.mark.parametrize(("every", "burst"), [(DAY, 6), (HOUR, 80)])
def test_thinning_the_manual_backups_or_deploys_of_a_first_day_is_not_held(every: float, burst: int) -> None:
    history = GuardedHistory()
    history.ledger = replace(history.ledger, every=every)
    for after in [30] * burst + [every] * 30:
        history.back_up(after=after)
        assert history.kinds == []


@pytest.mark.parametrize("is_lost", [True, False])
def test_a_lost_or_rewound_ledger_alone_causes_no_finding(is_lost: bool) -> None:
    history = GuardedHistory(keep=2 * DAY)
    history.run(3 * DAY)
    earlier = history.ledger
    history.run(DAY)
    history.ledger = retention.new_ledger("url", history.snapshots, history.now) if is_lost else earlier
    history.run(3 * DAY)
    assert (history.kinds, history.snapshots[0].at) == ([], history.now - 2 * DAY - HOUR)


@pytest.mark.parametrize("snapshots", [20, 190, 2000])
def test_a_bucket_is_checked_at_least_daily_but_with_few_requests(snapshots: int) -> None:
    rotation, checks = Rotation(stored=MB), 0
    for now in range(START, START + 30 * DAY, 600):
        if rotation.is_due(snapshot(now), now):
            rotation, checks = rotation.advanced(snapshots, now, is_bucket=True), checks + 1
    assert 30 <= checks <= max(31, 8000 / snapshots)


@pytest.mark.parametrize("stored", [MB, 1000 * MB, MB * MB])
def test_a_month_of_checks_reads_every_part_within_the_budget(stored: int) -> None:
    rotation, parts = Rotation(stored=stored), []
    for now in range(START, START + 30 * DAY, 600):
        if rotation.is_due(snapshot(now), now):
            parts.append(rotation.part)
            rotation = rotation.advanced(300, now)
    assert set(parts) == set(range(rotation.parts))
    assert len(parts) * stored / rotation.parts <= 1.1 * max(stored, 30 * DAILY_BYTES)
    assert rotation.is_due(snapshot(START), START)  # the clock was set back
