"""Tests for choosing the backup and the host of a restore."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import BackupDestination, Cluster, Host
from fabfile.config.placement.capacity import Workload
from fabfile.storage.backups.model import Backup, BackupListing, RecoveryPoint, Unreadable
from fabfile.storage.backups.restore_plan import (
    RestoreOptions,
    RestorePlan,
    can_resume,
    check_partial,
    is_in_place,
    missing_companions,
    plan_host,
    plan_source,
)
from fabfile.storage.backups.target import parse_target
from fabfile.storage.volumes.model import Placement, VolumeDirectory, VolumeSurvey
from nexus_agents.protocol.backups import (
    INCOMPLETE_TAG,
    DrillRecord,
    DrillResult,
    Failure,
    FailureReason,
    Finding,
    FindingKind,
    RepositoryStatus,
    SnapshotInfo,
    SnapshotKind,
)
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.restores import PendingRestore
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from tests.support.refusals import refused

NOW, GB = 1_800_000_000, 10**9  # 2027-01-15 08:00 UTC
AGES = {"1": 7200, "b": 3599.5, "c": 60, "f": -86400}
LISTING = BackupListing(
    now=NOW, backups=tuple(Backup("nearby", SnapshotInfo(id=digit * 64, at=NOW - age)) for digit, age in AGES.items())
)
HOSTS = tuple(Host(name, "192.0.2.1", ("worker",)) for name in ("w1", "w2", "w3"))
CLUSTER = Cluster("c", HOSTS, Path("hosts.yml"), Path("state"), "c")
DB = ServiceSpec(name="db", revision="r1", volumes=tuple(VolumeMount(source=v, target=f"/{v}") for v in ("data", "wal")))
HEALTHY = VolumeSurvey(
    {"data": Placement("data", "w1", index=7)},
    (VolumeDirectory("data", "w1"),),
    (DB,),
    {"w1": 2 * GB, "w2": 3 * GB, "w3": 4 * GB},
)
DOWN = replace(HEALTHY, directories=(), free={"w2": 3 * GB, "w3": 4 * GB}, unreachable={"w1": "no route"})
REMOVED = replace(HEALTHY, placements={"data": Placement("data", "old", index=7)}, directories=(), dead=frozenset({"old"}))
PENDING = PendingRestore(
    options=(), at=NOW, host="w1", destination="nearby", snapshot=LISTING.backups[0].snapshot, had_data=True
)


def plan(listing: BackupListing, at: str = "", **arguments: Any) -> RestorePlan:
    return plan_source("data", listing, RestoreOptions(target=parse_target(at), at=at), **arguments)


@pytest.mark.parametrize(
    ("at", "expected"),
    [
        ("", "c"),
        ("latest", "c"),
        ("30m", "b"),
        ("1h30m", "1"),
        ("2027-01-15T07:00:00Z", "b"),
        ("2027-01-15 08:59:59+02:00", "1"),
        ("11111111", "1"),
        ("f" * 64, "f"),
    ],
)
def test_selects_the_last_backup_up_to_a_time_or_by_id(at: str, expected: str) -> None:
    assert plan(LISTING, at).source.snapshot.id == expected * 64


def test_a_listed_time_selects_its_backup() -> None:
    for backup in LISTING.backups:
        assert plan(LISTING, backup.row()[1]).source == backup


def test_no_other_backup_is_substituted() -> None:
    for at in ("3h", "abcdef12"):
        with refused(Refusal.VOLUME_BACKUP_NOT_FOUND, naming="oldest"):
            plan(LISTING, at)
    with refused(Refusal.VOLUME_BACKUP_NOT_FOUND, naming=("offsite", "timeout")):
        plan(BackupListing(unreadable=(Unreadable("offsite", "timeout"),)))
    with refused(Refusal.VOLUME_NEVER_BACKED_UP):
        plan(BackupListing())


def test_running_database_needs_a_time() -> None:
    with refused(Refusal.OPTION_REQUIRED):
        plan(replace(LISTING, is_live=True))


def test_interrupted_restore_keeps_its_source() -> None:
    point = RecoveryPoint("nearby", SnapshotInfo(id="e" * 64, at=NOW - 9000, kind=SnapshotKind.BASE), NOW - 8000)
    for source in (point, LISTING.backups[0]):
        resumed = plan(replace(LISTING, is_live=True), resumed=source)
        assert (resumed.source, resumed.has_newer) == (source, True)


def target(survey: VolumeSurvey, host: str = "", cluster: Cluster = CLUSTER, **workload: Any) -> str:
    return plan_host(survey, cluster, Workload(**workload), "data", host=host, size=GB)[1]


def test_target_is_the_requested_host_or_the_recorded_one() -> None:
    assert [target(HEALTHY), target(replace(HEALTHY, directories=()))] == ["w1", "w1"]
    assert [target(HEALTHY, "w2"), target(DOWN, "w2")] == ["w2", "w2"]


def test_volume_without_a_host_gets_a_suitable_worker() -> None:
    assert target(REMOVED) == target(replace(REMOVED, placements={})) == "w3"
    assert target(REMOVED, drained=frozenset({"w3"})) == "w2"
    assert target(REMOVED, cluster=replace(CLUSTER, backups={"nearby": BackupDestination(host="w3")})) == "w2"


@pytest.mark.parametrize(
    ("survey", "host", "reason", "naming"),
    [
        (DOWN, "", Refusal.HOST_UNREACHABLE, "w1"),
        (replace(DOWN, placements={}), "", Refusal.VOLUME_NOT_PLACED, "data"),
        (replace(HEALTHY, placements={"data": Placement("data", "")}), "", Refusal.VOLUME_NOT_PLACED, "data"),
        (DOWN, "w1", Refusal.VOLUME_TRANSFER_BLOCKED, "unreachable"),
        (replace(HEALTHY, free={"w1": GB}), "", Refusal.VOLUME_TRANSFER_BLOCKED, "disk space"),
        (replace(DOWN, specs=(replace(DB, labels={"disk": "ssd"}),)), "w2", Refusal.VOLUME_TRANSFER_BLOCKED, "ssd"),
    ],
)
def test_unsuitable_or_ambiguous_target_is_refused(survey: VolumeSurvey, host: str, reason: Refusal, naming: str) -> None:
    with refused(reason, naming=naming):
        target(survey, host)


@pytest.mark.parametrize("needs", [{"memory_mb": 1000}, {"architectures": ("amd64",)}])
@pytest.mark.parametrize("survey", [DOWN, REMOVED])
def test_target_must_be_able_to_run_the_service(survey: VolumeSurvey, needs: dict[str, Any]) -> None:
    large = ClusterHost(address="198.19.1.1", roles=("worker",), allocatable_mb=2000, architecture="amd64")
    workload: dict[str, Any] = {
        "hosts": {"w1": large, "w2": large, "w3": replace(large, allocatable_mb=500, architecture="arm64")},
        "specs": {"db": replace(DB, **needs)},
        "volume_hosts": dict.fromkeys(("data", "wal"), survey.placements["data"].host),
    }
    assert target(survey, "w2", **workload) == "w2"
    with refused(Refusal.NO_CAPACITY):
        target(survey, "w3", **workload)


def test_volumes_of_one_service_end_on_one_host() -> None:
    both_lost = replace(REMOVED, placements={**REMOVED.placements, "wal": Placement("wal", "old")})
    assert missing_companions(both_lost, "data", target(both_lost)) == ["wal"]
    placements = {**REMOVED.placements, "wal": Placement("wal", "w2")}
    one_restored = replace(REMOVED, placements=placements, directories=(VolumeDirectory("wal", "w2"),))
    assert (target(one_restored), missing_companions(one_restored, "data", "w2")) == ("w2", [])
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED, naming=("wal", "w2")):
        target(one_restored, "w3")


def test_only_the_same_recent_command_resumes() -> None:
    assert can_resume(PENDING, (), HEALTHY, "data", NOW + 7200)
    assert not can_resume(PENDING, ("2h",), HEALTHY, "data", NOW)
    assert not can_resume(PENDING, (), HEALTHY, "data", NOW + 90_000)
    assert not can_resume(replace(PENDING, committed=True), (), HEALTHY, "data", NOW + 7200)


@pytest.mark.parametrize("pending", [PENDING, replace(PENDING, had_data=False, committed=True)])
def test_abandoned_restore_is_not_resumed_after_the_data_is_lost(pending: PendingRestore) -> None:
    assert not can_resume(pending, (), replace(HEALTHY, directories=()), "data", NOW)


def test_restore_is_in_place_only_when_its_hold_is_released() -> None:
    committed = replace(PENDING, committed=True)
    assert is_in_place(committed, HEALTHY, "data")
    assert not is_in_place(PENDING, HEALTHY, "data")
    assert not is_in_place(replace(committed, host="w2"), HEALTHY, "data")
    assert not is_in_place(committed, replace(HEALTHY, placements={"data": Placement("data", "w1", "restore")}), "data")


@pytest.mark.parametrize("doubt", ["damaged", "shrunk", "drill", "incomplete"])
def test_a_doubtful_backup_is_not_restored_by_default(doubt: str) -> None:
    backup = Backup("near", SnapshotInfo(id="a" * 64, at=NOW, kind=SnapshotKind.FILES))
    status, drills = RepositoryStatus(), DrillRecord()
    listing = BackupListing(now=NOW, backups=(Backup("near", replace(backup.snapshot, at=NOW - 60)), backup))
    assert plan(listing).warnings == ()
    if doubt == "drill":
        failure = Failure(reason=FailureReason.CHECK_FAILED)
        drills = drills.with_result(DrillResult(host="w2", at=NOW, destination="near", failure=failure))
    elif doubt == "incomplete":
        backup = Backup("near", replace(backup.snapshot, tags=(INCOMPLETE_TAG,)))
        with refused(Refusal.OPTION_REQUIRED):
            check_partial(backup, partial=False)
    else:
        status = RepositoryStatus(findings=(Finding(kind=FindingKind(doubt), at=NOW),))
    listing = replace(
        listing, backups=(listing.backups[0], backup), statuses={("data", "near"): status}, drills={"data": drills}
    )
    with refused(Refusal.VOLUME_BACKUP_SUSPECT):
        plan(listing)
    assert "may be bad" in plan(listing, "latest").warnings[0]
