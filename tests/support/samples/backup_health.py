"""The KV values of a cluster with backups."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from nexus_agents.common.consul import encode_value
from nexus_agents.protocol import keys
from nexus_agents.protocol.backup_health import BackupHealth, evaluate_backups
from nexus_agents.protocol.backups import (
    CONSUL,
    BackupPolicies,
    BackupPolicy,
    BackupReport,
    BackupResult,
    DrillRecord,
    DrillResult,
    Failure,
    FailureReason,
    Finding,
    FindingKind,
    RepositoryStatus,
    SnapshotInfo,
    SnapshotKind,
    archive_name,
)
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.volumes import VolumePlacement
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view

DAY = 86_400.0
DESTINATIONS = ("nearby", "offsite")
FULL = Failure(reason=FailureReason.FULL, detail="507 Insufficient Storage")
LOAD_FAILED = Failure(reason=FailureReason.LOAD_FAILED, detail="psql exited with code 3")


def policies(since: float, drill_every: float | None = DAY) -> BackupPolicies:
    policy = BackupPolicy(service="db", every=600, keep=DAY, destinations=DESTINATIONS, drill_every=drill_every, since=since)
    return BackupPolicies(destinations=DESTINATIONS, volumes={"data": policy}, since=since)


def repository_status(at: float, failure: Failure | None = None) -> RepositoryStatus:
    newest = SnapshotInfo(id="ab" * 32, at=at, kind=SnapshotKind.DUMP, size=1000)
    return RepositoryStatus(checked_at=at, newest=newest, failure=failure)


def failed_report(at: float, failure: Failure = FULL) -> BackupReport:
    return BackupReport(results={"nearby": BackupResult(at=at, failure=failure)})


def backup_values(now: float) -> dict[str, Any]:
    """The volume `data` on w1 was backed up 4 minutes ago, and drilled 5 hours ago."""
    return {
        keys.BACKUP_POLICIES: policies(now - 9 * DAY),
        keys.VOLUMES.of("data"): VolumePlacement(host="w1"),
        keys.DRILL_RECORDS.of("data"): DrillRecord().with_result(DrillResult(host="w2", at=now - 5 * 3600, duration=41)),
        **{keys.REPOSITORY_STATUS.of(v, d): repository_status(now - 240) for v in ("data", CONSUL) for d in DESTINATIONS},
    }


def failing_values(now: float) -> dict[str, Any]:
    """Like `backup_values`, but `nearby` is now full and the last drill has failed."""
    values, record = backup_values(now), keys.DRILL_RECORDS.of("data")
    return values | {
        keys.BACKUP_REPORTS.of("w1", "data"): failed_report(now),
        keys.REPOSITORY_STATUS.of(CONSUL, "nearby"): repository_status(now - 240, FULL),
        record: values[record].with_result(DrillResult(host="w2", at=now, destination="nearby", failure=LOAD_FAILED)),
    }


def damaged_values(now: float) -> dict[str, Any]:
    """Like `backup_values`, but a check has found damage in `nearby`."""
    status = replace(repository_status(now - 240), findings=(Finding(kind=FindingKind.DAMAGED, at=now),))
    return backup_values(now) | {keys.REPOSITORY_STATUS.of("data", "nearby"): status}


def unloadable_dump_values(now: float) -> dict[str, Any]:
    """Like `backup_values`, but only the continuous backup of `data` has passed its drill."""
    before, result = policies(now), DrillResult(host="w2", at=now, destination="nearby")
    return backup_values(now) | {
        keys.BACKUP_POLICIES: replace(before, volumes={"data": replace(before.volumes["data"], continuous=DAY)}),
        keys.DRILL_RECORDS.of("data"): DrillRecord().with_result(replace(result, failure=LOAD_FAILED)),
        keys.DRILL_RECORDS.of(archive_name("data")): DrillRecord().with_result(result),
    }


def kv_entries(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [{"Key": key, "Value": encode_value(to_data(value))} for key, value in values.items()]


def backup_health(values: Mapping[str, Any], now: float) -> BackupHealth:
    health = evaluate_backups(kv_view(from_api(kv_entries(values))), now)
    assert health is not None
    return health
