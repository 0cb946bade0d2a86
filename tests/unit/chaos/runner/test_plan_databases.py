"""Drills beside a replicated database: targets, refusals and verdicts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.faults.catalog import ALL_FAULTS
from fabfile.chaos.operations import cluster_guarantees
from fabfile.chaos.runner.execute import _final_verdict
from fabfile.chaos.runner.plan import DrillInputs, DrillRequest, plan_drill
from fabfile.chaos.runner.state import DrillRun
from fabfile.chaos.verdict.measures import build_measures
from fabfile.chaos.verdict.record import DrillRecord, RequestStats, RowStats
from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import Services
from fabfile.health.postgres.model import Member, MemberStatus, Role
from nexus_agents.protocol.spec import Group, Replicas
from nexus_agents.protocol.timing import LAN, WAN
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import CLUSTER, SERVICES, SNAPSHOT, plan, service, services_health, with_workload

from .test_state import injected_run, observation

HOSTS = ("m1", "w1", "w2")
LEADER = MemberStatus(role=Role.LEADER, is_ready=True, is_writable=True)
STANDBY = MemberStatus(role=Role.STANDBY, is_ready=True)


def with_database(*statuses: MemberStatus | None) -> DrillInputs:
    """Return a cluster with one member on each of HOSTS, and a service that uses the database."""
    container, web = SERVICES
    proxy = replace(container, name="db", group=Group(name="db"), replicas=Replicas(all=True))
    specs = [
        replace(proxy, name=f"db-{n}", group=Group(name="db", member=n), labels={"host": host})
        for n, host in enumerate(HOSTS, 1)
    ]
    members = tuple(map(Member, specs, statuses, strict=False))
    health = [service(m.name, None, m.host if m.is_ready else f"-{m.host}") for m in members]
    return replace(
        SNAPSHOT,
        services=Services((proxy, *specs, replace(web, depends_on=("db",)))),
        services_health=services_health(service("db", None, *HOSTS), *health, service("web", 3, *HOSTS)),
        databases={"cache": (), "db": members},
    )


READY = with_database(STANDBY, LEADER, STANDBY)


@pytest.mark.parametrize("target", ["", "service:db"])
def test_kill_database_targets_the_leader(target: str) -> None:
    drill = plan("kill-database", target, READY)
    assert (drill.target.instance, drill.target.hosts, drill.failovers) == ("db-2", ("w1",), ("db",))


@pytest.mark.parametrize("target", ["service:web", "service:db-1", "service:db@w1", "w1"])
def test_kill_database_accepts_only_a_database(target: str) -> None:
    with pytest.raises(InputError):
        plan("kill-database", target, READY)


def test_kill_database_needs_a_replicated_database() -> None:
    with refused(Refusal.SERVICE_INELIGIBLE, naming="cache"):
        plan("kill-database", "service:cache", READY)
    with refused(Refusal.SERVICE_INELIGIBLE):
        plan("kill-database")


@pytest.mark.parametrize(
    "statuses",
    [(None, LEADER), (MemberStatus(), LEADER), (STANDBY, STANDBY), (STANDBY, replace(LEADER, is_paused=True))],
)
def test_degraded_database_is_refused_even_with_force(statuses: tuple[MemberStatus | None, ...]) -> None:
    with refused(Refusal.CLUSTER_UNHEALTHY):
        plan("kill-database", "", with_database(*statuses, STANDBY), force="a reason")


@pytest.mark.parametrize("drill", ["kill-service", "hang-service", "bad-release", "lose-volume-host"])
@pytest.mark.parametrize("name", ["db", "db-1"])
def test_service_drills_refuse_members_and_proxies(drill: str, name: str) -> None:
    with refused(Refusal.SERVICE_INELIGIBLE, naming="kill-database"):
        plan(drill, f"service:{name}", READY)


def test_default_targets_spare_the_database() -> None:
    assert {plan(name, "", READY).target.service for name in ("kill-service", "hang-service", "bad-release")} == {"web"}
    assert {plan(name, "", READY).target.hosts for name in ("stop-host", "stop-docker")} == {("w2",)}


def test_host_drill_must_leave_two_ready_members() -> None:
    with refused(Refusal.OUTAGE_RISK, naming="db"):
        plan("stop-host", "two:worker", READY)
    with refused(Refusal.OUTAGE_RISK, naming="db"):
        plan("partition", "w2", with_database(None, LEADER, STANDBY))


@pytest.mark.parametrize("host", HOSTS)
def test_host_drill_counts_rows_and_allows_errors_during_the_failover(host: str) -> None:
    drill = plan("stop-host", host, READY)
    assert (list(drill.databases), len(drill.routes), drill.expectation.guarantee.failed_requests) == (["db"], 1, None)


def test_kill_database_predicts_nothing_for_other_services_on_the_host() -> None:
    health = services_health(*READY.services_health.services, service("api", 1, "w1"))
    state = replace(READY, services=Services((*READY.services, next(iter(SERVICES)))), services_health=health)
    assert {impact.service for impact in plan("kill-database", "", state).outage.impacts} == {"db", "web"}


def test_pause_of_writes_is_held_to_the_target_of_the_timing_profile() -> None:
    for timing, limit, is_violation in ((LAN, 45, True), (WAN, 60, False)):
        table = cluster_guarantees(CLUSTER, timing)
        run = injected_run(plan_drill(ALL_FAULTS["stop-host"], DrillRequest("w1"), with_workload(READY), table))
        run.observe_rows("db", RowStats(50, 0, 1, pause_s=40))
        assert (run.plan.expectation.guarantee.recover_s, run.outages[0].is_violation) == (limit, is_violation)


def test_lost_member_is_not_expected_elsewhere() -> None:
    health = services_health(service("db", None, "m1", "w1", "-w2"), service("db-3", None, "-w2"))
    assert injected_run(plan("stop-host", "w2", READY), observation(8, health, w2=False)).recovered_s == 6


def failed_over(seconds: int, missing: int | None) -> DrillRun:
    """Return a run in which the cluster looks healthy throughout, and a new leader commits after `seconds`."""
    run = injected_run(plan("kill-database", "", READY, load=False))
    for second in range(1, seconds + 1):
        run.observe_rows("db", RowStats(50, missing, failovers=int(second == seconds)))
        run.observe(observation(2 + second))
    return run


@pytest.mark.parametrize(
    ("seconds", "missing", "verdict"), [(22, 0, "PASS"), (22, 1, "FAIL"), (40, 0, "FAIL"), (22, None, "UNKNOWN")]
)
def test_verdict_needs_every_row_and_a_timely_commit(seconds: int, missing: int | None, verdict: str) -> None:
    run = failed_over(seconds, missing)
    assert (run.recovered_s, _final_verdict(run, RequestStats(), (), None, ())[0]) == (seconds, verdict)


def test_lost_row_fails_even_an_aborted_drill() -> None:
    run = replace(failed_over(22, missing=1), abort_reason="interrupted")
    assert _final_verdict(run, RequestStats(), (), None, ["probing failed"])[0] == "FAIL"
    assert build_measures(DrillRecord("kill-database", "FAIL", 0, rows=run.rows))[-1].outcome == "violated"


def test_distant_hosts_get_more_time() -> None:
    assert [cluster_guarantees(CLUSTER, timing)["kill-database"].recover_s for timing in (LAN, WAN)] == [30, 45]
