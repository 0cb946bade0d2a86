"""Tests for the choice between a database's recovery points and its dumps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.formatting import format_exact_time
from fabfile.common.refusals import Refusal
from fabfile.deploy.steps.recovery_time import describe_time_before
from fabfile.storage.backups.model import Backup, BackupListing, RecoveryPoint, Source, Unreadable
from fabfile.storage.backups.recovery_points import describe_gaps, list_periods
from fabfile.storage.backups.rename import plan_backup_copies
from fabfile.storage.backups.selection import Selection, select_source
from fabfile.storage.backups.target import Age, Moment, Newest, parse_target
from nexus_agents.protocol.archive import summarize
from nexus_agents.protocol.backups import BackupPolicy, RepositoryStatus, SnapshotInfo, SnapshotKind
from tests.support.refusals import refused
from tests.support.samples.archive import SEGMENT, START, Archive

DUMP = Backup("local", SnapshotInfo(id="d" * 64, at=START, kind=SnapshotKind.DUMP))
UNREADABLE = Unreadable("local", "status 500", is_archive=True)


@pytest.fixture
def archive() -> Archive:
    """It has the seconds 601 to 900 and, after a gap, 1,501 to 2,700."""
    archive = Archive()
    archive.take_base()
    archive.change(end=40 * SEGMENT)
    archive.take_base()
    archive.take_base()
    return archive


def listing_of(archive: Archive, later: float = 0, **fields: Any) -> BackupListing:
    archives = {"local": summarize(archive.snapshots)}
    return replace(BackupListing(now=archive.now + later, backups=(DUMP,), archives=archives, is_continuous=True), **fields)


def select(archive: Archive, second: int | None, later: float = 0, **fields: Any) -> Source:
    target = Newest(is_explicit=True) if second is None else Moment(START + second)
    return select_source("db-data", listing_of(archive, later, **fields), target).source


def alternatives(archive: Archive, second: int, later: float = 0, **fields: Any) -> list[float]:
    """Assert a refusal, and return the second that each `--at` of its hint selects."""
    with pytest.raises(RefusedError) as error:
        select(archive, second, later, **fields)
    listing = listing_of(archive, later, **fields)
    values = (line.partition("--at ")[2].strip("'") for line in error.value.hint.splitlines() if "--at " in line)
    return [select_source("db-data", listing, parse_target(value)).source.at - START for value in values]


def test_ranges_of_several_bases_are_merged(archive: Archive) -> None:
    archives = listing_of(archive).archives
    assert [(each.start - START, each.end - START) for each in list_periods(archives)] == [(601, 900), (1501, 2700)]
    assert len(list(describe_gaps(archives))) == 1


@pytest.mark.parametrize(("second", "base"), [(601, 300), (900, 300), (2400, 1200), (2401, 2100)])
def test_time_in_a_range_is_exact_and_uses_the_closest_base(archive: Archive, second: int, base: int) -> None:
    point = select(archive, second)
    assert isinstance(point, RecoveryPoint)
    assert (point.at, point.base.at) == (START + second, START + base)


def test_time_outside_the_ranges_is_refused_with_the_nearest_times_and_the_dump(archive: Archive) -> None:
    assert alternatives(archive, 1000) == [900, pytest.approx(1500.001), 0]
    assert alternatives(archive, 100) == [pytest.approx(600.001), 0]
    assert alternatives(archive, 2702, later=2, is_live=True) == [2700, 0]


@pytest.mark.parametrize("unreadable", [(), (UNREADABLE,)], ids=["missing", "unreadable"])
def test_time_is_never_replaced_by_a_dump(archive: Archive, unreadable: tuple[Unreadable, ...]) -> None:
    assert alternatives(archive, 700, archives={}, unreadable=unreadable) == [0]


def test_database_without_continuous_backups_gets_its_last_dump(archive: Archive) -> None:
    assert select(archive, 1000, is_continuous=False) == DUMP
    assert select(archive, 700, is_continuous=False).at == START + 700  # an earlier archive still counts


def test_age_and_latest_use_the_clusters_clock(archive: Archive) -> None:
    assert select_source("db-data", listing_of(archive), Age(100)).source.at == archive.now - 100
    assert select(archive, None).at == archive.now


def latest(archive: Archive, later: float = 60, machine: str = "", **fields: Any) -> Selection:
    return select_source("db-data", listing_of(archive, later, **fields), Newest(is_explicit=True), machine)


def test_latest_without_a_repository_that_may_be_newer_is_a_risk(archive: Archive) -> None:
    def risks(*arguments: Any, **fields: Any) -> list[str]:
        return [risk.id for risk in latest(archive, *arguments, **fields).risks]

    offsite = (Unreadable("offsite", "timeout"), Unreadable("offsite", "timeout", is_archive=True))
    policy = BackupPolicy(service="db", every=3600, keep=86400, destinations=("local",), continuous=3600)
    assert risks(archives={}, unreadable=(UNREADABLE,), policy=policy) == ["unreadable:db-data:local"]
    assert risks(unreadable=offsite) == ["unreadable:db-data:offsite"]
    assert risks(unreadable=offsite, policy=replace(policy, since=archive.now + 1)) == ["unreadable:db-data:offsite"]
    assert risks(unreadable=offsite, policy=policy) == []  # nothing is written there
    assert risks(0, unreadable=offsite) == []  # nothing is newer than the present


def test_other_architecture_gets_a_dump_only_as_the_newest(archive: Archive) -> None:
    selection = latest(archive, machine="aarch64")
    assert (selection.source, len(selection.warnings)) == (DUMP, 1)
    with refused(Refusal.ARCHITECTURE_MISMATCH):
        select_source("db-data", listing_of(archive), Moment(START + 700), "aarch64")


@pytest.mark.parametrize(("later", "following", "expected"), [(300, True, True), (400, True, False), (10, False, False)])
def test_range_reaches_the_present_only_after_a_recent_upload(
    archive: Archive, later: int, following: bool, expected: bool
) -> None:
    listing = listing_of(archive, later, following=frozenset({"local"} if following else ()))
    assert [period.json(listing)["current"] for period in list_periods(listing.archives)] == [False, expected]


@pytest.mark.parametrize(("second", "printed"), [(700, 700), (1000, 900), (100, None)])
def test_failed_deploy_prints_only_a_time_that_works(archive: Archive, second: int, printed: int | None) -> None:
    lines = describe_time_before("db-data", listing_of(archive).archives, (), START + second)
    times = [line.split("'")[1] for line in lines if "--at" in line]
    assert times == ([format_exact_time(START + printed)] if printed else [])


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
    with refused(Refusal.VOLUME_BACKUP_SUSPECT):
        select(archive, None)
    with refused(Refusal.VOLUME_BACKUP_NOT_FOUND):
        select(archive, 3001)
    with refused(Refusal.VOLUME_BACKUP_SUSPECT):
        select(archive, 3001, is_continuous=False)
    archive.take_base()
    assert select(archive, None).snapshot.at == archive.now


def test_future_time_is_refused(archive: Archive) -> None:
    with refused(Refusal.INVALID_ARGUMENT):
        select(archive, 2700 + 3600, is_live=True)


def test_rename_refuses_the_archive_of_an_earlier_database(archive: Archive) -> None:
    with refused(Refusal.VOLUME_NAME_TAKEN):
        plan_backup_copies("new", listing_of(archive), replace(listing_of(archive), backups=()))
    assert plan_backup_copies("new", listing_of(archive), listing_of(archive)) == ("local",)


def test_range_of_an_idle_database_reaches_the_present_without_an_upload(archive: Archive) -> None:
    listing = listing_of(archive, 3000, following=frozenset({"local"}))
    idle = replace(listing, statuses={("wal-db-data", "local"): RepositoryStatus(idle_until=listing.now - 60)})
    assert [list_periods(each.archives)[-1].is_current(each) for each in (listing, idle)] == [False, True]
