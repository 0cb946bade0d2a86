"""Tests for retention, including snapshots whose dates a worker has forged."""

from __future__ import annotations

import hashlib
import itertools

import pytest

from nexus_agents.backups.manager import retention
from nexus_agents.backups.manager.retention import DAY, HOUR
from nexus_agents.protocol.backups import FindingKind, SnapshotInfo
from nexus_agents.protocol.codec import encode

START = 20000 * DAY


def snapshot(at: float, host: str = "w1") -> SnapshotInfo:
    return SnapshotInfo(id=hashlib.sha256(f"{at}{host}".encode()).hexdigest(), at=at, host=host)


class History:
    """A repository that is checked and pruned after each change."""

    def __init__(self, *existing: SnapshotInfo, keep: float = 10 * DAY) -> None:
        self.now, self.keep, self.snapshots = float(START), keep, list(existing)
        self.ledger = retention.new_ledger("url", existing, self.now)

    def add(self, *snapshots: SnapshotInfo) -> None:
        self.snapshots += snapshots
        self.ledger = retention.record(self.ledger, self.snapshots, self.keep, self.now)
        expired = set(retention.expired(self.ledger, self.snapshots, self.keep, self.now))
        self.snapshots = [s for s in self.snapshots if s not in expired]

    def run(self, duration: float, every: float = 1800) -> None:
        for _ in range(int(duration // (6 * HOUR))):
            dates = [self.now + every * (n + 1) for n in range(int(6 * HOUR // every))]
            self.now = dates[-1]
            self.add(*map(snapshot, dates))


def test_backups_are_thinned_and_cover_the_whole_period() -> None:
    history = History()
    history.run(15.5 * DAY)
    ages = sorted(history.now - s.at for s in history.snapshots)
    gaps = {newer: older - newer for newer, older in itertools.pairwise(ages)}
    assert {gap for age, gap in gaps.items() if age < DAY} == {1800}
    assert {gap for age, gap in gaps.items() if DAY <= age < 7 * DAY} == {HOUR}
    assert {gap for age, gap in gaps.items() if age > 7 * DAY} == {DAY}
    assert (ages[0], ages[-1], history.ledger.findings) == (0, 10.5 * DAY, ())


def test_nothing_expires_during_an_outage_and_its_last_backup_outlives_it() -> None:
    history = History()
    history.run(2.5 * DAY)
    before = list(history.snapshots)
    history.now += 100 * DAY
    history.add()
    assert history.snapshots == before
    history.run(9 * DAY)
    assert history.snapshots[0] == before[-1]


@pytest.mark.parametrize("shift", [-1, 0, 1, 1000 * DAY])
def test_forged_snapshots_displace_no_good_ones(shift: float) -> None:
    honest, attacked = History(), History()
    for history in (honest, attacked):
        history.run(9 * DAY)
    attacked.add(*(snapshot(s.at + shift, "forger") for s in attacked.snapshots))
    for history in (honest, attacked):
        history.run(3 * DAY)
    assert [s for s in attacked.snapshots if s.host == "w1"] == honest.snapshots
    assert retention.newest(attacked.snapshots, attacked.now) == honest.snapshots[-1]
    attacked.run(9 * DAY)
    assert {s.host for s in attacked.snapshots} == {"w1"}


def test_a_postdated_snapshot_is_reported_for_a_day() -> None:
    history, forged = History(), snapshot(START + 9 * DAY)
    history.add(forged)
    assert retention.recently_postdated(history.ledger, history.snapshots, START) == forged
    assert retention.recently_postdated(history.ledger, history.snapshots, START + DAY) is None


def test_backups_of_an_earlier_cluster_get_a_full_period() -> None:
    inherited = {snapshot(START - 50 * DAY + n) for n in range(5)}
    history = History(*inherited)
    history.run(10 * DAY)
    assert inherited <= set(history.snapshots)
    history.run(DAY)
    assert not inherited & set(history.snapshots)


def test_backups_that_vanish_are_a_loss_and_are_retained_when_they_return() -> None:
    history = History()
    history.run(DAY)
    unmounted, history.snapshots = history.snapshots, []
    history.add()
    history.run(DAY)
    assert [(f.kind, f.count) for f in history.ledger.findings] == [(FindingKind.LOST, len(unmounted))]
    history.add(*unmounted)
    history.run(3 * DAY)
    assert set(unmounted) <= set(history.snapshots)


@pytest.mark.parametrize("keep", [HOUR, 2 * DAY, 10 * DAY])
def test_a_ledger_from_an_old_consul_snapshot_reports_no_loss(keep: float) -> None:
    history = History(keep=keep)
    history.run(9.25 * DAY)
    old = history.ledger
    history.run(3 * DAY)
    before, history.ledger = list(history.snapshots), old
    history.add()
    assert (history.ledger.findings, history.snapshots) == ((), before)


def test_a_flood_of_snapshots_does_not_overflow_the_ledger() -> None:
    history = History()
    history.add(*(snapshot(START - 300 + n / 97) for n in range(-6000, 6000)))
    assert len(encode(history.ledger)) * 4 / 3 < 500_000  # in base64
    assert len(history.snapshots) == 12000


def test_the_first_pass_of_a_running_backup_is_not_abandoned() -> None:
    old, running = snapshot(START - 60), snapshot(START + 60)
    assert retention.abandoned([old, running], snapshot(START), START + 90) == [old]
    assert retention.abandoned([running], None, START + 2 * DAY) == [running]
