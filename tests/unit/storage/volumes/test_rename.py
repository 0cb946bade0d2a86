"""Tests for `volume.rename`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.resolved import as_resolved
from fabfile.config.model.service import Service, Services, desired_services
from fabfile.config.model.versions import build_rollback_spec
from fabfile.storage.backups.model import Backup, BackupListing, Unreadable
from fabfile.storage.backups.rename import plan_backup_copies
from fabfile.storage.volumes.model import Placement, VolumeDirectory, VolumeSurvey
from fabfile.storage.volumes.rename_plan import plan_rename, record_prefixes, renamed_records
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseRecord, ReleaseState
from nexus_agents.protocol.backups import (
    BackupPolicies,
    BackupPolicy,
    DrillRecord,
    Finding,
    FindingKind,
    RepositoryStatus,
    SnapshotInfo,
)
from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import DesiredServices, VolumeMount
from nexus_agents.protocol.volumes import RENAMING, VolumePlacement
from tests.support.kv_views import kv_view
from tests.support.refusals import refused

COMMAND = "volume.rename data notes"
SOURCE, DIRECTORY = Placement("data", "w1"), VolumeDirectory("data", "w1")
SHRUNK = RepositoryStatus(findings=(Finding(kind=FindingKind.SHRUNK, at=1),))
LOST = RepositoryStatus(findings=(Finding(kind=FindingKind.LOST, at=1),))
SURVEY = VolumeSurvey({"data": SOURCE}, (DIRECTORY,))


def service(*volumes: str, version: str = "2", shared: bool = False) -> Service:
    mounts = tuple(VolumeMount(source=name, target=f"/srv/{n}", shared=shared) for n, name in enumerate(volumes))
    return Service(name="db", command=("db", version), volumes=mounts)


def published(entry: Service) -> dict[str, object]:
    return {keys.DESIRED_SERVICES: desired_services(Services((entry,)))}


def deployed(volume: str) -> dict[str, object]:
    """Return the records of a cluster in which the volume has always had this name."""
    current, previous = service(volume), service(volume, version="1").spec()
    policy = BackupPolicy(service="db", every=60, keep=600, destinations=("nearby",))
    return published(current) | {
        keys.PREVIOUS_VERSIONS.of("db"): previous,
        keys.APPROVED_VERSIONS.of("db"): current.spec(),
        keys.ROLLOUTS.of("db"): Rollout(revision=current.revision, state=RolloutState.REVERTED, previous=previous),
        keys.RELEASES.of("db"): ReleaseRecord(revision=current.revision, state=ReleaseState.DONE),
        keys.BACKUP_POLICIES: BackupPolicies(volumes={volume: policy}),
        keys.VOLUMES.of(volume): VolumePlacement(host="w1", fenced=("w9",)),
        keys.VOLUME_MARKERS.of("w1", volume): True,
    }


def encoded(records: dict[str, object]) -> dict[str, bytes]:
    return {key: encode(message) for key, message in records.items()}


def test_rename_reads_every_record_that_it_needs() -> None:
    backups = {
        keys.REPOSITORY_STATUS.of("data", "nearby"): RepositoryStatus(),
        keys.DRILL_RECORDS.of("data"): DrillRecord(),
    }
    values, prefixes = encoded(deployed("data") | backups), record_prefixes("data", "notes")
    records = renamed_records(kv_view(values), "data", "notes")
    assert renamed_records(kv_view({k: v for k, v in values.items() if k.startswith(prefixes)}), "data", "notes") == records
    assert all(key.startswith(prefixes) for key in records)


def test_rolled_back_version_stays_rejected() -> None:
    def rolled_back(volume: str) -> dict[str, object]:
        (rejected,) = as_resolved(Services((service(volume),)))
        active = build_rollback_spec(rejected.spec(), service(volume, version="1").spec())
        return published(replace(rejected, rollback_spec=active)) | {keys.PREVIOUS_VERSIONS.of("db"): rejected.spec()}

    values = encoded(rolled_back("data"))
    assert renamed_records(kv_view(values), "data", "notes") == rolled_back("notes")
    del values[keys.PREVIOUS_VERSIONS.of("db")]
    with refused(Refusal.UNFINISHED_OPERATION):
        renamed_records(kv_view(values), "data", "notes")


@pytest.mark.parametrize(
    ("changes", "records", "reason"),
    [
        ({"placements": {"data": SOURCE, "notes": Placement("notes", "w2")}}, {}, Refusal.VOLUME_NAME_TAKEN),
        ({"directories": (DIRECTORY, VolumeDirectory("notes", "w2"))}, {}, Refusal.VOLUME_NAME_TAKEN),
        ({}, published(service("data", "notes")), Refusal.VOLUME_NAME_TAKEN),
        (
            {"placements": {name: Placement(name, "w1", RENAMING, command=COMMAND) for name in ("data", "notes")}},
            published(service("data", "notes")),
            Refusal.VOLUME_NAME_TAKEN,
        ),
        ({"directories": (DIRECTORY, VolumeDirectory("data", "w2"))}, {}, Refusal.VOLUME_AMBIGUOUS),
        ({"directories": ()}, {}, Refusal.VOLUME_DATA_MISSING),
        ({"dead": frozenset({"w1"})}, {}, Refusal.HOST_UNREACHABLE),
        ({"placements": {"data": replace(SOURCE, hold="a move")}}, {}, Refusal.UNFINISHED_OPERATION),
        ({}, {keys.RELEASES.of("db"): ReleaseRecord(state=ReleaseState.RUNNING)}, Refusal.UNFINISHED_OPERATION),
        ({}, published(service("data", shared=True)), Refusal.VOLUME_SHARED),
        ({}, {keys.REPOSITORY_STATUS.of("data", "nearby"): SHRUNK}, Refusal.VOLUME_BACKUP_SUSPECT),
    ],
)
def test_unsafe_rename_is_refused(changes: dict[str, Any], records: dict[str, object], reason: Refusal) -> None:
    with refused(reason):
        plan_rename(
            replace(SURVEY, **changes),
            kv_view(encoded(deployed("data") | records)),
            old="data",
            new="notes",
            command=COMMAND,
        )


def test_volume_in_use_stays_in_its_application() -> None:
    survey = VolumeSurvey({"shop_data": Placement("shop_data", "w1")}, (VolumeDirectory("shop_data", "w1"),))
    spec = replace(service("shop_data").spec(), name="shop_db", app="shop")
    values = encoded({keys.DESIRED_SERVICES: DesiredServices(services={spec.name: spec})})
    for new in ("notes", "blog_data", "shop-staging_data"):
        with pytest.raises(InputError):
            plan_rename(survey, kv_view(values), old="shop_data", new=new, command=COMMAND)
        assert plan_rename(survey, kv_view({}), old="shop_data", new=new, command=COMMAND)
    assert plan_rename(survey, kv_view(values), old="shop_data", new="shop_notes", command=COMMAND)


@pytest.mark.parametrize(
    ("status", "inherited"),
    [
        pytest.param(RepositoryStatus(count=3, size_baseline=7), RepositoryStatus(size_baseline=7), id="closed shrink"),
        pytest.param(replace(SHRUNK, size_baseline=7), RepositoryStatus(), id="shrink during the rename"),
        pytest.param(LOST, LOST, id="loss during the rename"),
    ],
)
def test_rename_neither_reopens_nor_hides_findings(status: RepositoryStatus, inherited: RepositoryStatus) -> None:
    values = encoded(deployed("data") | {keys.REPOSITORY_STATUS.of("data", "nearby"): status})
    assert renamed_records(kv_view(values), "data", "notes")[keys.REPOSITORY_STATUS.of("notes", "nearby")] == inherited


def test_histories_of_two_volumes_are_never_mixed() -> None:
    def listing(*times: int) -> BackupListing:
        return BackupListing(backups=tuple(Backup("nearby", SnapshotInfo(id="", at=at)) for at in times))

    assert plan_backup_copies("notes", listing(2, 4), listing(1, 2)) == ("nearby",)
    with refused(Refusal.VOLUME_NAME_TAKEN):
        plan_backup_copies("notes", listing(2, 4), listing(2, 3))
    with refused(Refusal.VOLUME_TRANSFER_BLOCKED):
        plan_backup_copies("notes", BackupListing(unreadable=(Unreadable("nearby", "down"),)), listing())
