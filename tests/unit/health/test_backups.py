"""The health of backups, and its use by `status`, `doctor` and the alert rules."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.model.application import desired_application
from fabfile.config.model.cluster import BackupDestination
from fabfile.config.model.postgres import Layout
from fabfile.config.model.service import desired_services
from fabfile.config.services.parser import parse_services
from fabfile.config.yaml.file_reader import null_reader
from fabfile.health.backups import backup_rows
from fabfile.health.model import ClusterHealth, ConsulStatus
from fabfile.health.services_parser import parse_services_health
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.observe.doctor.model import Diagnostics
from fabfile.storage.postgres.expand import with_layouts
from nexus_agents.alerts.backup_rules import backup_conditions
from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.common.consul import parse_view
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import Condition
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.backups import (
    CONSUL,
    BackupReport,
    BackupResult,
    DrillResult,
    Failure,
    FailureReason,
    Finding,
    FindingKind,
    RepositoryStatus,
)
from nexus_agents.protocol.ownership import Ownership, OwnershipState
from nexus_agents.protocol.spec import VolumeMount
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.backup_health import (
    DAY,
    FULL,
    backup_health,
    backup_values,
    failed_report,
    failing_values,
    kv_entries,
    policies,
    repository_status,
)
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.diagnostics import NOW, make_diagnostics, status

NEARBY, REPORT = keys.REPOSITORY_STATUS.of("data", "nearby"), keys.BACKUP_REPORTS.of("w1", "data")
UNCONFIRMED = BackupReport(results={"nearby": BackupResult(at=NOW, snapshot=repository_status(NOW).newest)})
CASES: dict[str, tuple[dict[str, Any], str]] = {
    "healthy": ({}, "ok"),
    "at the deadline": ({NEARBY: repository_status(NOW - 900)}, "ok"),
    "after the deadline": ({NEARBY: repository_status(NOW - 901)}, "overdue"),
    "just enabled": ({NEARBY: None, keys.BACKUP_POLICIES: policies(NOW - 60)}, "pending"),
    "never ran": ({NEARBY: None}, "overdue"),
    "a changed policy": ({NEARBY: repository_status(NOW - DAY), keys.BACKUP_POLICIES: policies(NOW)}, "overdue"),
    "no data yet": ({NEARBY: None, keys.VOLUMES.of("data"): None}, "pending"),
    "an unconfirmed success": ({NEARBY: None, REPORT: UNCONFIRMED}, "overdue"),
    "a run that hangs": ({NEARBY: None, REPORT: BackupReport(running_since=NOW)}, "overdue"),
    "a failure on its host": ({REPORT: failed_report(NOW)}, "failed"),
    "a failure on another host": ({keys.BACKUP_REPORTS.of("w2", "data"): failed_report(NOW)}, "ok"),
    "a failure before the last backup": ({REPORT: failed_report(NOW - DAY)}, "ok"),
    "a failing repository": ({NEARBY: repository_status(NOW, FULL), REPORT: UNCONFIRMED}, "failed"),
    "a corrupt report": ({REPORT: {"results": {"nearby": {"at": "x"}}}}, "ok"),
    "a corrupt policy": ({keys.BACKUP_POLICIES: {"destinations": ["nearby"], "volumes": {"data": 1}}}, "failed"),
}


def diagnostics(values: dict[str, Any]) -> Diagnostics:
    return make_diagnostics(consul=status(backups=backup_health(values, NOW)))


def alerts(values: dict[str, Any], now: float = NOW) -> dict[str, Condition]:
    cluster = AlertInputs(values=parse_view(kv_entries(values)))
    return {c.id: c for c in backup_conditions(cluster, {"backup": 10, "restore_drill": 0}, now)}


@pytest.mark.parametrize("case", CASES)
def test_status_doctor_and_alerts_agree(case: str) -> None:
    changes, state = CASES[case]
    values, is_problem = backup_values(NOW) | changes, state in ("failed", "overdue")
    report: Any = diagnostics(values).health.json()
    assert (report["backups"]["volumes"]["data"]["state"], report["healthy"]) == (state, not is_problem)
    assert [finding.check for finding in diagnose(diagnostics(values)).problems] == (
        ["scheduled backup"] if is_problem else []
    )
    assert list(alerts(values)) == (["backup:data:nearby"] if is_problem else [])


@pytest.mark.parametrize("state", [OwnershipState.RECOVERED, OwnershipState.SUPERSEDED])
def test_a_cluster_that_is_not_the_owner_reports_one_problem(state: OwnershipState) -> None:
    ownership = Ownership(state=state)
    values = backup_values(NOW) | {keys.OWNERSHIP: ownership}
    found = diagnostics(values)
    consul = replace(found.health.consul, services_health=replace(found.health.consul.services_health, ownership=ownership))
    cluster = replace(found.health.cluster, backups={"nearby": BackupDestination(host="m1")})
    found = replace(found, health=replace(found.health, cluster=cluster, consul=consul))
    assert [finding.check for finding in diagnose(found).problems] == ["takeover"]
    assert {row[2] for row in backup_rows(backup_health(values, NOW))} == {"read-only"}
    (alert,) = alerts(values, NOW + 2 * DAY).values()
    assert (alert.urgent, alert.min_duration) == ((False, 3600) if state is OwnershipState.RECOVERED else (True, 10))


@pytest.mark.parametrize("failure", [FULL, Failure(reason=FailureReason.DENIED)])
def test_full_repository_names_the_remedy(failure: Failure) -> None:
    values = backup_values(NOW) | {REPORT: BackupReport(results={"nearby": BackupResult(at=NOW, failure=failure)})}
    [problem], [alert] = diagnostics(values).health.typed_problems, alerts(values).values()
    assert ["max_size" in text for text in (problem.first_step, alert.next_command)] == [failure is FULL] * 2


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize(("setting", "is_scheduled"), [("", False), ("", True), ("backup: false", False)])
def test_database_without_a_backup_is_a_note(members: int, setting: str, is_scheduled: bool) -> None:
    volume = f"{{source: data, target: /var/lib/postgresql/data, {setting}}}"
    text = f"services: {{db: {{postgres: 17, replicas: {members}, volumes: [{volume}]}}}}"
    layouts = {"db": Layout(1, ("w1", "w2", "w3"))} if members == 3 else {}
    services = with_layouts(parse_services(text, Path("services.yml"), null_reader, {}), layouts)
    record = desired_application(CLUSTER, services, ApplicationRecord()).record
    values = {keys.DESIRED_SERVICES: desired_services(services), f"{keys.APPLICATIONS}default": record}
    consul = ConsulStatus(
        services_health=parse_services_health(kv_view(from_api(kv_entries(values))), []),
        backups=backup_health(backup_values(NOW), NOW) if is_scheduled else None,
    )
    notes = ClusterHealth(CLUSTER, consul, ()).notes
    assert sum("db has no scheduled backup" in note for note in notes) == (not (setting or is_scheduled))


def test_the_outage_of_a_scheduled_backup_is_reported() -> None:
    result = BackupResult(at=NOW - 250, stopped_for=6.5)  # a run starts before its snapshot
    values = backup_values(NOW) | {REPORT: BackupReport(results={"nearby": result, "offsite": result})}
    report: Any = diagnostics(values).health.json()
    assert report["backups"]["volumes"]["data"]["downtime"] == 6.5


def test_everything_becomes_overdue_when_no_agent_writes() -> None:
    repositories = {f"backup:{volume}:{to}" for volume in ("data", CONSUL) for to in ("nearby", "offsite")}
    assert alerts(backup_values(NOW), NOW + 2 * DAY).keys() == {*repositories, "restore_drill:data"}


@pytest.mark.parametrize("reporter", ["worker", "primary"])
@pytest.mark.parametrize(("reason", "text"), [("unreachable", "is unreachable"), ("no-bucket", "bucket does not exist")])
def test_unusable_repository_raises_an_alert_until_the_next_backup(reporter: str, reason: str, text: str) -> None:
    failure = Failure(reason=FailureReason(reason))
    reports: dict[str, dict[str, Any]] = {
        "worker": {REPORT: failed_report(NOW, failure)},
        "primary": {NEARBY: repository_status(NOW - 60, failure)},
    }
    values = backup_values(NOW) | reports[reporter]
    (alert,) = alerts(values).values()
    assert (alert.id, text in alert.text) == ("backup:data:nearby", True)
    assert not alerts(values | {NEARBY: repository_status(NOW + 60)}, NOW + 60)


def test_lasting_failure_is_sent_again_as_urgent() -> None:
    first, later = (alerts(failing_values(NOW), at)["backup:data:nearby"] for at in (NOW, NOW + 3600))
    assert (first.urgent, later.urgent, later.level > first.level) == (False, True, True)


@pytest.mark.parametrize("kind", FindingKind)
def test_a_finding_is_unhealthy_and_hides_no_failure(kind: FindingKind) -> None:
    values = backup_values(NOW) | {NEARBY: replace(repository_status(NOW - 60), findings=(Finding(kind=kind, at=0),))}
    report: Any = diagnostics(values).health.json()
    has_good = report["backups"]["volumes"]["data"]["destinations"]["nearby"]["last_backup"] is not None
    assert (report["healthy"], has_good) == (False, kind in (FindingKind.LOST, FindingKind.PRUNE_HELD))
    assert [finding.check for finding in diagnose(diagnostics(values)).problems] == ["stored backups"]
    assert list(alerts(values)) == [f"backup:data:nearby:{kind}"]
    assert list(alerts(values | {REPORT: failed_report(NOW)})) == [f"backup:data:nearby:{kind}", "backup:data:nearby"]


def test_failures_do_not_hide_the_last_successes() -> None:
    record = diagnose(diagnostics(failing_values(NOW))).json()["backups"]["volumes"]["data"]
    assert (record["last_backup"], record["last_proven_restore"]) == (NOW - 240, NOW - 5 * 3600)
    assert {name: d["reason"] for name, d in record["destinations"].items()} == {"nearby": "full", "offsite": None}


def test_failed_manual_drill_is_a_problem_until_one_passes_in_the_same_destination() -> None:
    record = keys.DRILL_RECORDS.of("data")
    values = backup_values(NOW) | {keys.BACKUP_POLICIES: policies(NOW, None), record: failing_values(NOW)[record]}
    for destination in ("offsite", "nearby"):
        assert (len(diagnostics(values).health.problems), list(alerts(values))) == (1, ["restore_drill:data"])
        values[record] = values[record].with_result(DrillResult(host="w2", at=NOW, destination=destination))
    assert not alerts(values)


def test_cluster_without_services_needs_no_snapshot() -> None:
    assert not alerts(backup_values(NOW) | {keys.REPOSITORY_STATUS.of(CONSUL, "nearby"): RepositoryStatus(checked_at=NOW)})


def test_leftover_reports_are_ignored_once_backups_are_disabled() -> None:
    assert not alerts(failing_values(NOW) | {keys.BACKUP_POLICIES: None})
    assert "backups" not in make_diagnostics().health.json()


def test_text_from_a_worker_is_sanitized() -> None:
    values = backup_values(NOW) | {REPORT: failed_report(NOW, Failure(detail="\x1b[2J\n{name}"))}
    assert [problem.isprintable() for problem in diagnostics(values).health.problems] == [True]


def test_only_volumes_without_a_schedule_are_a_risk() -> None:
    mounts = tuple(VolumeMount(source=name, target=f"/{name}") for name in ("data", "cache", "uploads"))
    found = replace(diagnostics(backup_values(NOW)), specs={"db": make_spec(volumes=mounts)}, disposable_volumes={"cache"})
    assert [f.text.partition(": ")[2] for f in diagnose(found).findings if f.check == "backup"] == ["uploads"]
    rows = backup_rows(backup_health(backup_values(NOW), NOW), ["data", "uploads"])
    assert [row[0] for row in rows if "unscheduled" in row] == ["uploads"]
