"""Tests for the choice between a database's recovery points and its dumps."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.backups.recovery_points import describe_gaps, list_periods
from fabfile.backups.rename import plan_backup_copies
from fabfile.backups.restore_plan import Backup, BackupListing, select_backup, selection_warnings
from fabfile.common.formatting import format_exact_time
from fabfile.common.refusals import Refusal
from nexus_agents.protocol.archive import summarize
from nexus_agents.protocol.backups import SnapshotInfo, SnapshotKind
from tests.support.refusals import refused
from tests.support.samples.archive import SEGMENT, START, Archive

DUMP = Backup("local", SnapshotInfo(id="d" * 64, at=START, kind=SnapshotKind.DUMP))


@pytest.fixture
def archive() -> Archive:
    """It has the seconds 601 to 900 and, after a gap, 1,501 to 2,700."""
    archive = Archive()
    archive.take_base()
    archive.change(end=40 * SEGMENT)
    archive.take_base()
    archive.take_base()
    return archive


def listing_of(archive: Archive, *, is_live: bool = False) -> BackupListing:
    return BackupListing((DUMP,), archives={"local": summarize(archive.snapshots)}, is_live=is_live)


def select(archive: Archive, second: int | None, *, is_live: bool = False, later: float = 0) -> Backup:
    at = "latest" if second is None else format_exact_time(START + second)
    return select_backup("db-data", listing_of(archive, is_live=is_live), at, archive.now + later)


def test_ranges_of_several_bases_are_merged(archive: Archive) -> None:
    archives = listing_of(archive).archives
    assert [(each.start - START, each.end - START) for each in list_periods(archives)] == [(601, 900), (1501, 2700)]
    assert len(list(describe_gaps(archives))) == 1


@pytest.mark.parametrize(("second", "base"), [(601, 300), (900, 300), (2400, 1200), (2401, 2100)])
def test_time_in_a_range_is_exact_and_uses_the_closest_base(archive: Archive, second: int, base: int) -> None:
    point = select(archive, second).snapshot
    assert (point.at, next(s.at for s in archive.snapshots if s.id == point.id)) == (START + second, START + base)


def test_time_in_a_gap_names_the_dump_and_the_closer_point(archive: Archive) -> None:
    assert select(archive, 1000, is_live=True) == DUMP
    assert len(selection_warnings(listing_of(archive), DUMP, format_exact_time(START + 1000), archive.now)) == 2


def test_running_database_never_falls_back_to_a_dump_for_a_recent_time(archive: Archive) -> None:
    assert select(archive, 2702, is_live=True, later=2).snapshot.at == archive.now
    with refused(Refusal.VOLUME_BACKUP_NOT_FOUND):
        select(archive, 3000, is_live=True, later=600)


def test_time_after_a_lost_batch_is_refused(archive: Archive) -> None:
    for _ in range(3):
        archive.ship(SEGMENT)
    del archive.snapshots[-2]
    with refused(Refusal.VOLUME_BACKUP_SUSPECT):
        select(archive, 3500)


def test_later_time_never_undoes_a_restore(archive: Archive) -> None:
    assert select(archive, None).snapshot.at == archive.now
    archive.change(history="restored")
    archive.ship()
    for second in (None, 3001):
        with refused(Refusal.VOLUME_BACKUP_SUSPECT):
            select(archive, second)
    archive.take_base()
    assert select(archive, None).snapshot.at == archive.now


def test_future_time_is_refused(archive: Archive) -> None:
    with refused(Refusal.INVALID_ARGUMENT):
        select(archive, 2700 + 3600, is_live=True)


def test_rename_refuses_the_archive_of_an_earlier_database(archive: Archive) -> None:
    with refused(Refusal.VOLUME_NAME_TAKEN):
        plan_backup_copies("new", listing_of(archive), replace(listing_of(archive), backups=()))
    assert plan_backup_copies("new", listing_of(archive), listing_of(archive)) == ("local",)
