"""Tests of the alert rules, which derive conditions from one snapshot of the cluster."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.alerts.certificates import Certificate
from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.alerts.incidents import DueIncidents, due_notification, mark_notified, update_incidents
from nexus_agents.alerts.messages import format_message
from nexus_agents.alerts.response_rule import response_conditions
from nexus_agents.alerts.rules import dns_conditions, host_conditions, service_conditions
from nexus_agents.alerts.silences import mute_filter
from nexus_agents.alerts.standby_rule import standby_conditions
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import Incident
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.dns import DnsStatus, DomainStatus, RecordState
from nexus_agents.protocol.failover import FailoverState
from nexus_agents.protocol.hosts import Drain
from nexus_agents.protocol.jobs import JobResult, JobState, PastRun
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WaitReason, WorkerReport
from nexus_agents.protocol.responses import RecentResponses, ResponseCount
from nexus_agents.protocol.spec import DesiredServices, Replicas
from nexus_agents.protocol.standby import StandbyRecord
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.database_health import HOSTS, database_cluster_state

DAY = 86400
ASSIGNED = {keys.ASSIGNMENTS.of(host): Assignment(epoch=1, services={"web": make_spec()}) for host in ("w1", "w2")}


@pytest.mark.parametrize(
    ("values", "passing", "expected"),
    [
        (ASSIGNED, 1, []),
        (ASSIGNED, 0, ["service web is down: 0 of 2 instances are healthy"]),
        ({}, 0, ["service web is down: 0 of 1 instances are healthy"]),
        ({keys.DRAINS.of("w1"): Drain()}, 0, []),
    ],
)
def test_replicas_all_service_is_down_without_live_workers(
    values: dict[str, Any], passing: int, expected: list[str]
) -> None:
    desired = DesiredServices(services={"web": make_spec(replicas=Replicas(all=True))})
    report = WorkerReport(services={"web": InstanceReport(state=InstanceState.RUNNING, passing=True)})
    cluster = AlertInputs(
        kv_view({keys.DESIRED_SERVICES: desired, keys.REPORTS.of("w1"): report, **values}),
        alive={"w1": bool(passing), "w2": False},
    )
    assert [condition.text for condition in service_conditions(cluster, {"service_short": 60}, ["web"])] == expected


@pytest.mark.parametrize(
    ("served", "expected"),
    [
        (None, []),
        (Certificate(0, 60 * DAY), []),  # Caddy still has time to renew it
        (Certificate(0, 50 * DAY), ["Caddy has failed to renew it and is retrying"]),
        (Certificate(0, 60 * DAY, custom=True), ["custom certificates are not renewed automatically"]),
        (Certificate(0, 70 * DAY, custom=True), []),
        (Certificate(0, 0), ["HTTPS requests for that domain fail on this load balancer"]),
    ],
)
def test_expiring_or_missing_certificate_raises_a_condition(served: Certificate | None, expected: list[str]) -> None:
    conditions = host_conditions(AlertInputs(certificates={"lb1 a.org": served}), {"certificate": 14 * DAY}, {}, 48 * DAY)
    assert [condition.action for condition in conditions] == expected


@pytest.mark.parametrize(
    ("public", "epoch", "state", "expected"),
    [
        (("192.0.2.1",), 3, RecordState.SYNCED, []),
        (("192.0.2.1",), 3, RecordState.FAILED, ["dns"]),
        (("192.0.2.1",), 2, RecordState.SYNCED, ["dns"]),  # the new primary's agent does not run
        ((), 2, RecordState.FAILED, []),  # `dns` was removed from hosts.yml
    ],
)
def test_unmaintained_dns_records_raise_one_condition(
    public: tuple[str, ...], epoch: int, state: RecordState, expected: list[str]
) -> None:
    balancer = ClusterHost(address="10.77.1.1", roles=("loadbalancer",), public_addresses=public)
    domains = dict.fromkeys(("a.org", "b.org"), DomainStatus(state=state))
    values = {
        keys.DESIRED_SERVICES: DesiredServices(services={"web": make_spec()}),
        keys.DESIRED_HOSTS: DesiredHosts(range="10.77.0.0/16", hosts={"lb1": balancer}),
        keys.DNS_STATUS: DnsStatus(host="m1", epoch=epoch, at=1, domains=domains),
    }
    cluster = AlertInputs(kv_view(values), primary=PrimaryLock(host="m1", epoch=3))
    assert [condition.id for condition in dns_conditions(cluster, {"dns": 60})] == expected


@pytest.mark.parametrize(
    ("newest", "text"),
    [(JobResult.UNKNOWN, "job report ended with an unknown result"), (JobResult.STOPPED, "job report was lost")],
)
def test_job_alert_names_the_last_conclusive_run(newest: JobResult, text: str) -> None:
    state = JobState(history=(PastRun(due=2, result=newest), PastRun(due=1, result=JobResult.LOST)))
    cluster = AlertInputs(kv_view({keys.JOBS.of("report"): state}))
    assert [condition.text for condition in service_conditions(cluster, {"job": 0}, [])] == [text]


@pytest.mark.parametrize(("host", "failures", "is_down"), [("w1", 0, False), ("w1", 3, True), ("unassigned", 0, True)])
def test_stop_for_a_backup_is_not_an_outage(host: str, failures: int, is_down: bool) -> None:
    report = WorkerReport(services={"web": InstanceReport(revision="r1", wait_reason=WaitReason.BACKUP, failures=failures)})
    values = {keys.DESIRED_SERVICES: DesiredServices(services={"web": make_spec()}), keys.REPORTS.of(host): report}
    cluster = AlertInputs(kv_view({**ASSIGNED, **values}), alive={"w1": True, host: True})
    assert any(service_conditions(cluster, {"service_short": 60}, ["web"])) == is_down


@pytest.mark.parametrize("app", ["default", "shop"])
def test_notification_names_the_application_of_a_service(app: str) -> None:
    desired = DesiredServices(services={"shop_web": make_spec("shop_web", app=app)})
    cluster = AlertInputs(kv_view({keys.DESIRED_SERVICES: desired}))
    [condition] = service_conditions(cluster, {"service_short": 60}, [])
    message = format_message("prod", DueIncidents([Incident(condition=condition, since=0)], [], []), "m1", 0)
    assert (message.apps, "Application: " in message.text) == ((app,), app == "shop")


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["ready ready dead"] * 3, [("db-3", True)]),
        (["ready ready vacant"] * 3, [("db-3", True)]),
        (["waiting dead dead"] * 3, [("db", True)]),
        (["ready ready dead"] * 3 + ["waiting dead dead"] * 9, [("db-3", True), ("db", True)]),
        (["waiting old old"] * 2 + ["ready waiting old"] * 2 + ["ready ready waiting"] * 2, []),
        (["ready ready drained"] * 3, []),
        (["stopped stopped vacant"] * 3, []),
    ],
)
def test_database_raises_one_alert_at_a_time(steps: list[str], expected: list[tuple[str, bool]]) -> None:
    """The steps are 40 seconds apart."""
    incidents, sent = dict[str, Incident](), []
    for step, states in enumerate(steps):
        cluster, now = database_cluster_state(states), 40.0 * step
        conditions = service_conditions(cluster, {"service_short": 60}, cluster.desired.services)
        incidents = update_incidents(incidents, conditions, lambda _: False, now)
        if due := due_notification(incidents, mute_filter(cluster, frozenset(), now), [], DAY, now):
            assert not due.resolved
            sent += [(i.condition.id.removeprefix("service_short:"), i.condition.urgent) for i in due.new]
            incidents = mark_notified(incidents, due, now)
    assert sent == expected


def test_database_outage_ends_with_its_writes_even_if_one_proxy_returns_last() -> None:
    cluster = database_cluster_state("ready ready ready", failing_proxy=HOSTS[0])
    [condition] = service_conditions(cluster, {"service_short": 60}, cluster.desired.services)
    assert condition.resolved_text.startswith("database db takes writes again")


@pytest.mark.parametrize(("is_alive", "expected"), [(True, ["server_errors:web"]), (False, [])])
def test_server_errors_count_only_at_live_load_balancers(is_alive: bool, expected: list[str]) -> None:
    hosts = {"lb1": ClusterHost(address="10.77.1.1", roles=("loadbalancer",))}
    values = {
        keys.DESIRED_SERVICES: DesiredServices(services={"web": make_spec()}),
        keys.DESIRED_HOSTS: DesiredHosts(range="10.77.0.0/16", hosts=hosts),
        keys.RESPONSES + "lb1": RecentResponses(services={"web": ResponseCount(30, 20)}),
    }
    cluster = AlertInputs(kv_view(values), alive={"lb1": is_alive})
    assert [condition.id for condition in response_conditions(cluster, {"server_errors": 0})] == expected


def test_ready_database_that_fails_new_clients_raises_an_alert() -> None:
    cluster = database_cluster_state("ready-unusable ready-unsafe ready")
    [condition] = service_conditions(cluster, {"service_short": 60}, cluster.desired.services)
    assert (condition.id, condition.urgent) == ("service_short:db-1:clients", True)


@pytest.mark.parametrize(("obstacle", "action"), [("", "keep running"), ("it is drained", "stay down until w1 returns")])
def test_standby_alert_says_whether_the_services_run(obstacle: str, action: str) -> None:
    values = {
        keys.STANDBY_RECORDS.of("shop"): StandbyRecord(generation=1, active="w1", standby="w2", volumes=("shop_media",)),
        keys.FAILOVERS.of("shop"): FailoverState(generation=1, obstacle=obstacle),
    }
    [condition] = standby_conditions(AlertInputs(kv_view(values)), {"standby": 300}, 0)
    assert action in condition.action
