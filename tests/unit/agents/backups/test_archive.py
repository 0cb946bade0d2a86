"""Tests for a database's continuous archive: its ranges, its retention, its schedule and its health."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.health.backups import backup_notes
from nexus_agents.backups.errors import BackupError
from nexus_agents.backups.manager import retention
from nexus_agents.backups.postgres import check_invalid_databases
from nexus_agents.backups.schedule import has_backlog, is_base_due, is_wal_due
from nexus_agents.backups.scheduler import ArchiveScheduler
from nexus_agents.backups.server import Quota, Upload
from nexus_agents.backups.source import Source
from nexus_agents.backups.wal import after_upload, skippable_batch
from nexus_agents.common.consul import parse_view
from nexus_agents.protocol import keys
from nexus_agents.protocol.archive import (
    IDLE_WAL_INTERVAL,
    ArchiveReport,
    Gap,
    LostSegment,
    plan_recovery,
    stored_batches,
    summarize,
)
from nexus_agents.protocol.backups import Failure, FailureReason, RepositoryStatus, archive_name
from tests.support.samples.archive import SEGMENT, START, Archive
from tests.support.samples.backup_health import (
    DAY,
    LOAD_FAILED,
    backup_health,
    backup_values,
    kv_entries,
    unloadable_dump_values,
)

GB = 10**9


@pytest.fixture
def archive() -> Archive:
    """Its range is from second 600 to 900."""
    archive = Archive()
    archive.take_base()
    return archive


@pytest.mark.parametrize("lost", [0, 500, SEGMENT])
def test_range_crosses_a_failover(archive: Archive, lost: int) -> None:
    archive.ship(2 * SEGMENT)
    archive.fail_over(lost)
    archive.ship()
    assert archive.spans == [(600, 1500)]
    [whole] = summarize(archive.snapshots).ranges
    plans = [plan_recovery(archive.snapshots, whole.point(START + second)) for second in (1200, 1201, 1501)]
    assert [plan and plan.timeline for plan in plans] == [1, 2, None]


def test_base_does_not_follow_a_leader_that_lacks_its_end(archive: Archive) -> None:
    archive.take_base()
    archive.fail_over(lost=1500)
    archive.ship()
    assert archive.spans == [(600, 2100), (1500, 1800)]


def test_fork_segment_comes_from_the_new_timeline(archive: Archive) -> None:
    archive.change(end=12 * SEGMENT + 5)
    archive.fail_over()
    assert archive.server.segment_names(11 * SEGMENT) == ["00000001000000000000000B", "00000002000000000000000C"]


@pytest.mark.parametrize(
    "change",
    [
        {"end": 30 * SEGMENT},  # the server has deleted what the archive lacks
        {"history": "2"},
        {"end": 9 * SEGMENT},  # older files were restored
        {"previous_tail": "other"},  # likewise, and they have caught up
        {"timeline": 5},
    ],
)
def test_other_log_starts_a_chain_that_needs_a_base(archive: Archive, change: dict[str, Any]) -> None:
    archive.change(**change)
    archive.ship()
    assert [(each.is_open, each.damaged_until) for each in summarize(archive.snapshots).ranges] == [(False, 0)]
    archive.change(previous_tail="")
    archive.take_base()
    assert archive.spans == [(600, 900), (1800, 2100)]


def test_standby_that_is_behind_ships_nothing(archive: Archive) -> None:
    archive.change(is_standby=True, end=archive.server.end - 5000)
    assert archive.ship() is None


def test_recovery_fetches_each_segment_once(archive: Archive) -> None:
    for written in (10, 10, SEGMENT, 10, 10):
        archive.ship(written)
    recovery = plan_recovery(archive.snapshots, summarize(archive.snapshots).ranges[0].point(archive.now))
    assert recovery
    assert recovery.batches == (archive.snapshots[-3], archive.snapshots[-1])


def test_lost_batch_is_damage(archive: Archive) -> None:
    for _ in range(3):
        archive.ship(SEGMENT)
    del archive.snapshots[-2]
    [remaining] = summarize(archive.snapshots).ranges
    assert (remaining.end, remaining.damaged_until, remaining.is_open) == (START + 1200, archive.now, False)
    assert plan_recovery(archive.snapshots, remaining.point(archive.now)) is None


def prune(archive: Archive, ledger: retention.Ledger, now: float) -> retention.Ledger:
    bases = [each.base for each in summarize(archive.snapshots).ranges]
    ledger = retention.record(ledger, bases, 2 * DAY, now)
    expired = retention.expired_in_archive(ledger, bases, archive.snapshots, 2 * DAY, now)
    archive.snapshots = [snapshot for snapshot in archive.snapshots if snapshot not in expired]
    return ledger


def test_period_stays_restorable_and_nothing_expires_without_new_bases(archive: Archive) -> None:
    ledger = retention.new_ledger("url", [], START)
    for _ in range(6):
        archive.take_base(seconds=DAY)
        ledger = prune(archive, ledger, archive.now)
    (start, end), count = archive.spans[0], len(archive.snapshots)
    assert 2 * DAY < end - start < 3 * DAY
    assert not prune(archive, ledger, archive.now + 30 * DAY).findings
    assert len(archive.snapshots) == count


def test_forged_bases_displace_nothing_within_the_period(archive: Archive) -> None:
    real, ledger = list(archive.snapshots), prune(archive, retention.new_ledger("url", [], START), archive.now)
    archive.fail_over(lost=5000)
    for _ in range(5):
        archive.take_base(seconds=7200)
    prune(archive, ledger, archive.now)
    assert set(real) <= set(archive.snapshots)


def test_wal_is_due_after_five_minutes_or_a_quarter_of_the_retention() -> None:
    report = ArchiveReport(at=START, retention=1 << 30)
    assert [is_wal_due(report, START + age) for age in (299, 300)] == [False, True]
    assert [has_backlog(report, size << 20) for size in (256, 272)] == [False, True]
    assert [has_backlog(replace(report, retention=32 << 20), size << 20) for size in (16, 32)] == [False, True]
    assert not has_backlog(replace(report, failure=Failure()), 1 << 30)


@pytest.mark.parametrize(
    ("subject", "change", "is_skipped"),
    [
        ("server", {}, True),
        ("server", {"is_standby": True}, True),
        ("server", {"until": START + 900 + IDLE_WAL_INTERVAL}, False),
        ("server", {"history": "restored"}, False),
        ("server", {"previous_tail": "other"}, False),
        ("server", {"segments": ()}, False),
        ("server", {"timeline": 2}, False),
        ("report", {"idle_until": START + 1200}, False),  # a standby that receives nothing
        ("report", {"failure": Failure()}, False),
        ("report", {"last_batch": None}, False),
        ("status", {"failure": Failure()}, False),
        ("status", {"newest": None}, False),  # the repository was replaced
        ("status", {"shipped_at": START + 1000}, False),  # another member has uploaded
        ("dump", {"dumped_at": START + 1000}, False),
    ],
)
def test_upload_waits_only_in_a_healthy_archive(
    archive: Archive, subject: str, change: dict[str, Any], is_skipped: bool
) -> None:
    last, changes = stored_batches(archive.snapshots)[-1].batch, {"server": {}, "report": {}, "status": {}, subject: change}
    report = replace(after_upload(ArchiveReport(), archive.snapshots, last), **changes["report"])
    status = RepositoryStatus(newest=summarize(archive.snapshots).newest(archive.now), shipped_at=last.until)
    server = replace(replace(archive.server, end=last.end + 100, until=START + 1200), **changes["server"])
    batch = skippable_batch(report, replace(status, **changes["status"]), server, change.get("dumped_at", START))
    assert (batch is not None) == is_skipped


def test_backlog_is_split_into_growing_batches(archive: Archive) -> None:
    archive.change(retention=64 * SEGMENT)
    batches = archive.ship_backlog(40 * SEGMENT)
    assert [len(archive.server.segment_names(batch.first, batch.end)) for batch in batches] == [4, 8, 16, 13]
    [whole] = summarize(archive.snapshots).ranges
    recovery = plan_recovery(archive.snapshots, whole.point(archive.now))
    assert recovery
    assert (recovery.batches, recovery.end) == (tuple(archive.snapshots[-4:]), archive.server.end)


def test_overtaken_upload_keeps_the_oldest_part_of_the_backlog(archive: Archive) -> None:
    archive.ship_backlog(6 * SEGMENT, parts=1)
    archive.ship(20 * SEGMENT)
    contents = summarize(archive.snapshots)
    assert (archive.spans, contents.last_gap()) == ([(600, 901)], Gap(start=START + 901))
    archive.take_base()
    assert summarize(archive.snapshots).last_gap() == Gap(start=START + 901, end=archive.now - 300 + 0.001)
    archive.change(history="restored")
    archive.ship()
    assert summarize(archive.snapshots).last_gap() is None


@pytest.mark.parametrize("parts", [1, 2, 3])
def test_backlog_crosses_a_failover(archive: Archive, parts: int) -> None:
    archive.change(end=archive.server.end + 2 * SEGMENT)
    archive.fail_over()
    assert [batch.timeline for batch in archive.ship_backlog(4 * SEGMENT, parts)] == [1, 2, 2][:parts]
    archive.ship()
    assert (archive.spans, summarize(archive.snapshots).last_gap()) == ([(600, 1500)], None)


def test_report_counts_the_wal_since_the_newest_base(archive: Archive) -> None:
    base = archive.take_base()
    newest = archive.ship(3 * SEGMENT)
    assert newest
    report = after_upload(ArchiveReport(), archive.snapshots, newest)
    assert (report.base_at, report.base_size, report.wal_since_base) == (base.at, 1, 3 * SEGMENT + 2000)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"base_at": START - 3600}, False),
        ({"base_at": START - DAY}, True),
        ({"base_at": START - 3600, "base_size": GB // 2, "wal_since_base": GB}, False),
        ({"base_at": START - 3600, "base_size": 5 * GB, "wal_since_base": 4 * GB}, False),
        ({"base_at": START - 3600, "base_size": 5 * GB, "wal_since_base": 6 * GB}, True),
        ({"base_at": START - 3000, "base_size": 5 * GB, "wal_since_base": 6 * GB}, False),
        ({"base_at": START - 9000, "wal_since_base": 6 * GB, "base_attempted_at": START - 3000}, False),
        ({"failure": Failure()}, False),
        ({"stopped_at": START}, False),
        ({"base_attempts": 1, "base_attempted_at": START - 100}, True),
        ({"base_attempts": 2, "base_attempted_at": START - 100}, False),
    ],
)
def test_base_is_due_daily_with_growing_delays(fields: dict[str, Any], expected: bool) -> None:
    assert is_base_due(ArchiveReport(at=START, **fields), START) == expected


def continuous_values(waited: float, report: ArchiveReport) -> dict[str, Any]:
    values, name = backup_values(START), archive_name("data")
    policies = values[keys.BACKUP_POLICIES]
    policy = replace(policies.volumes["data"], continuous=DAY, destinations=("nearby",))
    return values | {
        keys.BACKUP_POLICIES: replace(policies, volumes={"data": policy}),
        keys.REPOSITORY_STATUS.of(name, "nearby"): RepositoryStatus(checked_at=START, shipped_at=START - waited),
        keys.ARCHIVE_REPORTS.of("w1", "data", "nearby"): report,
    }


@pytest.mark.parametrize(
    ("waited", "report", "is_problem"),
    [
        (800, ArchiveReport(failure=Failure()), False),
        (1000, ArchiveReport(), True),
        (DAY, ArchiveReport(stopped_at=START - 300), False),
        (60, ArchiveReport(base_attempts=2, base_failure=Failure()), False),
        (60, ArchiveReport(base_attempts=3, base_failure=Failure()), True),
    ],
)
def test_only_a_lasting_failure_is_a_problem(waited: float, report: ArchiveReport, is_problem: bool) -> None:
    assert backup_health(continuous_values(waited, report), START).volumes["data"].has_problem == is_problem


@pytest.mark.parametrize(("checked", "is_problem"), [(300, False), (1000, True)])
def test_idle_archive_is_as_recent_as_its_last_check(archive: Archive, checked: float, is_problem: bool) -> None:
    point = replace(summarize(archive.snapshots).ranges[0].base, at=START - 3000)
    status = RepositoryStatus(checked_at=START, newest=point, shipped_at=point.at, idle_until=START - checked)
    values = continuous_values(0, ArchiveReport()) | {keys.REPOSITORY_STATUS.of(archive_name("data"), "nearby"): status}
    health = backup_health(values, START).volumes["data"]
    assert (health.has_problem, health.repositories[-1].newest) == (is_problem, replace(point, at=START - checked))


SEGMENTS = [f"0000000200000000000000{number:02X}" for number in range(9, 13)]
SHIPPED = ArchiveReport(at=START - 10, shipped_until=START - 10, next_segment=SEGMENTS[0], base_at=1, retention=4 * SEGMENT)


@pytest.mark.parametrize(
    ("report", "lost", "is_reported"),
    [
        (SHIPPED, SEGMENTS[0], True),
        (replace(SHIPPED, next_segment=SEGMENTS[1]), SEGMENTS[0], False),  # it had been uploaded
        (replace(SHIPPED, shipped_until=START - 500), SEGMENTS[0], False),  # another member has uploaded it
        (replace(SHIPPED, gap=Gap(start=START - 60)), "", True),
    ],
)
def test_lost_recovery_points_are_a_problem_at_once(report: ArchiveReport, lost: str, is_reported: bool) -> None:
    values = continuous_values(10, report) | {keys.LOST_SEGMENTS.of("w1", "data", "nearby"): LostSegment(name=lost)}
    failure = backup_health(values, START).volumes["data"].repositories[-1].failure
    assert (failure and failure.reason) == (FailureReason.GAP if is_reported else None)


def test_gap_that_has_ended_is_a_note_for_a_day() -> None:
    for age, notes in ((60, 1), (2 * DAY, 0)):
        health = backup_health(continuous_values(10, replace(SHIPPED, gap=Gap(start=1, end=START - age))), START)
        assert (health.volumes["data"].has_problem, len(list(backup_notes(health)))) == (False, notes)


def test_scheduler_notices_a_backlog_and_a_deleted_segment(tmp_path: Path) -> None:
    scheduler = ArchiveScheduler("w1", lambda volume: Source(volume, tmp_path, tmp_path, tmp_path / "none"))
    values, directory = parse_view(kv_entries(continuous_values(10, SHIPPED))), tmp_path / "data/pgdata/pg_wal"
    directory.mkdir(parents=True)
    (directory / "00000002.history").touch()

    def write(name: str, at: float) -> None:
        with open(directory / name, "wb") as file:
            file.truncate(SEGMENT)
        os.utime(directory / name, (at, at))

    write(SEGMENTS[0], START)
    assert (scheduler.has_backlog(values), scheduler.runs_to_start(values, 0, START)[:1]) == (
        False,
        [("base", "data", "nearby")],
    )
    write(SEGMENTS[1], START)
    assert scheduler.has_backlog(values)
    assert [scheduler.runs_to_start(values, now, START) for now in (1, 2)] == [[("wal", "data", "nearby")]] * 2
    assert not list(scheduler.lost_segments(values))
    (directory / SEGMENTS[0]).rename(directory / SEGMENTS[3])
    assert [lost for _, lost in scheduler.lost_segments(values)] == [LostSegment(name=SEGMENTS[0])]


def test_database_that_was_being_dropped_fails_the_recovery() -> None:
    assert len(check_invalid_databases("earlier old one\n")) == 1
    for output, last in (("1800000007.250 a\n1800000005.125 b\nearlier c\n", START + 5.125), ("unknown a\n", 0)):
        with pytest.raises(BackupError) as error:
            check_invalid_databases(output)
        assert (error.value.reason, error.value.failure.restorable_at) == (FailureReason.DURING_DROP, last)


def test_dump_that_does_not_load_is_only_a_risk_once_the_archive_is_proven() -> None:
    values = unloadable_dump_values(START)
    drill = backup_health(values, START).volumes["data"].drill
    assert (drill.is_problem, drill.dump_failure) == (False, LOAD_FAILED)
    del values[keys.DRILL_RECORDS.of(archive_name("data"))]
    assert backup_health(values, START).volumes["data"].drill.is_problem


def test_archive_stops_before_the_dumps_in_a_limited_destination(tmp_path: Path) -> None:
    (tmp_path / "stored").write_bytes(bytes(800))
    quota = Quota(str(tmp_path), max_size=1000)
    with quota.reserve(10, Upload.ARCHIVE) as archive_fits, quota.reserve(10, Upload.BACKUP) as dump_fits:
        assert (archive_fits, dump_fits) == (False, True)
