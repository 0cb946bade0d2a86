"""Test when backups and drills start."""

from __future__ import annotations

import io
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.backups.progress import Progress
from nexus_agents.backups.runs import run_lock
from nexus_agents.backups.schedule import after_interruption, due_destinations
from nexus_agents.backups.scheduler import READY_TIMEOUT, Scheduler
from nexus_agents.backups.source import Source
from nexus_agents.common.consul import parse_view, set_operation
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.backups import (
    BackupPolicies,
    BackupPolicy,
    BackupReport,
    BackupResult,
    DrillAssignment,
    DrillResult,
    Failure,
    FailureReason,
    RepositoryStatus,
    SnapshotInfo,
)
from nexus_agents.protocol.codec import encode, to_data
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.protocol.view import KvView
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement
from tests.support.messages import make_spec

DAY = 86400
POLICY = BackupPolicy(service="db", every=DAY, keep=30 * DAY, destinations=("far", "near"))
SNAPSHOT = SnapshotInfo(id="a", at=0)
GOOD = BackupResult(at=DAY, snapshot=SNAPSHOT)
FAILED = replace(GOOD, failure=Failure())
HERE = VolumePlacement(host="w1")


@pytest.mark.parametrize(
    ("far", "elapsed", "due"),
    [
        pytest.param(None, 0, ("far", "near"), id="new destination"),
        pytest.param(GOOD, DAY - 1, (), id="early"),
        pytest.param(GOOD, DAY, ("far", "near"), id="on time"),
        pytest.param(GOOD, 9 * DAY, ("far", "near"), id="after downtime"),
        pytest.param(GOOD, -3600, ("far", "near"), id="clock set back"),
        pytest.param(FAILED, 59, (), id="before the retry"),
        pytest.param(FAILED, 60, ("far",), id="retry"),
        pytest.param(replace(FAILED, at=DAY + 240), 479, (), id="back-off"),
        pytest.param(replace(FAILED, at=DAY + 40000), 43600, ("far",), id="longest back-off"),
        pytest.param(replace(FAILED, stopped_for=3), 899, (), id="no frequent stops"),
        pytest.param(FAILED, DAY, ("near", "far"), id="failing destination last"),
    ],
)
def test_due_destinations(far: BackupResult | None, elapsed: float, due: tuple[str, ...]) -> None:
    report = BackupReport(results={"near": GOOD, **({"far": far} if far else {})})
    assert due_destinations(POLICY, report, DAY + elapsed) == due


def test_killed_run_fails_only_its_unfinished_destinations() -> None:
    finished = replace(GOOD, at=2 * DAY + 1)
    report = after_interruption(POLICY, BackupReport(results={"far": GOOD, "near": finished}, running_since=2 * DAY))
    far = report.results["far"]
    assert far.failure
    assert (far.failure.reason, far.snapshot) == (FailureReason.INTERRUPTED, SNAPSHOT)
    assert (report.results["near"], report.running_since) == (finished, None)


def snapshot_of(values: dict[str, object]) -> KvView:
    return parse_view({**set_operation(key, to_data(value)), "ModifyIndex": 1} for key, value in values.items())


def with_volumes(**placements: VolumePlacement) -> KvView:
    policies = BackupPolicies(volumes=dict.fromkeys(placements, POLICY))
    return snapshot_of({keys.BACKUP_POLICIES: policies, **{keys.VOLUMES.of(v): p for v, p in placements.items()}})


@pytest.fixture
def scheduler(tmp_path: Path) -> Scheduler:
    for volume in "abcd":
        (tmp_path / volume).mkdir()
    return Scheduler("w1", lambda volume: Source(volume, tmp_path, tmp_path, tmp_path / "assignments.json"))


def test_only_the_holder_of_a_complete_volume_backs_it_up(scheduler: Scheduler) -> None:
    held = replace(HERE, hold=VolumeHold(reason="move"))
    values = with_volumes(a=VolumePlacement(host="w2"), b=held, d=HERE)
    assert [scheduler.runs_to_start(values, now, DAY) for now in (0, 5, 10)] == [[], [("run", "d")], []]


def test_running_backups_count_toward_the_limit(scheduler: Scheduler, tmp_path: Path) -> None:
    values = with_volumes(a=HERE, b=HERE, c=HERE)
    with run_lock(Source("a", runtime_dir=tmp_path), Progress(io.StringIO())):
        assert [scheduler.runs_to_start(values, now, DAY) for now in (0, 5)] == [[], [("run", "b")]]


def test_unhealthy_service_delays_its_backup_for_a_limited_time(scheduler: Scheduler, tmp_path: Path) -> None:
    spec = replace(make_spec("db"), volumes=(VolumeMount(source="a", target="/data"),))
    (tmp_path / "assignments.json").write_bytes(encode(Assignment(epoch=1, services={"db": spec})))
    runs = [scheduler.runs_to_start(with_volumes(a=HERE), now, DAY) for now in (0, 5, READY_TIMEOUT)]
    assert runs == [[], [], [("run", "a")]]


@pytest.mark.parametrize(("answered", "runs"), [("earlier", [("drill", "a")]), ("current", [])])
def test_drill_starts_until_it_has_a_result(scheduler: Scheduler, answered: str, runs: list[tuple[str, str]]) -> None:
    assignment = DrillAssignment(
        id="current", at=1, deadline=DAY, spec=make_spec("db"), destination="far", snapshot=SNAPSHOT
    )
    result = DrillResult(id=answered, host="w1", at=1)
    values = snapshot_of({keys.DRILL_ASSIGNMENTS.of("w1", "a"): assignment, keys.DRILL_REPORTS.of("w1", "a"): result})
    assert scheduler.runs_to_start(values, 0, 2) == runs


def test_member_continues_the_schedule_of_another(scheduler: Scheduler) -> None:
    status = RepositoryStatus(newest=SnapshotInfo(id="1", at=DAY, host="w2"))
    policies = BackupPolicies(volumes={"a": replace(POLICY, dump_only=True)})
    statuses = {keys.REPOSITORY_STATUS.of("a", name): status for name in POLICY.destinations}
    values = snapshot_of({keys.BACKUP_POLICIES: policies, keys.VOLUMES.of("a"): HERE, **statuses})
    runs = [scheduler.runs_to_start(values, now, DAY + now) for now in (0, 5, POLICY.every, POLICY.every + 5)]
    assert runs == [[], [], [], [("run", "a")]]


@pytest.mark.parametrize("dump_only", [False, True])
@pytest.mark.parametrize(("backed_up", "runs"), [("", [("run", "a")]), ("first", [("run", "a")]), ("second", [])])
def test_restore_makes_a_backup_due(scheduler: Scheduler, backed_up: str, runs: list[object], dump_only: bool) -> None:
    report = BackupReport(results=dict.fromkeys(POLICY.destinations, replace(GOOD, restore_id=backed_up)))
    values = {
        keys.BACKUP_POLICIES: BackupPolicies(volumes={"a": replace(POLICY, dump_only=dump_only)}),
        keys.VOLUMES.of("a"): replace(HERE, restore_id="second"),
        keys.BACKUP_REPORTS.of("w1", "a"): report,
        keys.REPOSITORY_STATUS.of("a", "far"): RepositoryStatus(newest=SnapshotInfo(id="b", at=DAY + 1, host="w2")),
    }
    scheduler.runs_to_start(snapshot_of(values), 0, DAY + 2)
    assert scheduler.runs_to_start(snapshot_of(values), READY_TIMEOUT, DAY + 2) == runs
