"""Host drills against the prediction: what they request, how long they last, and their verdicts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.chaos.runner.execute import _final_verdict
from fabfile.chaos.runner.load import RequestSample
from fabfile.chaos.runner.outages import outage_seconds
from fabfile.chaos.runner.prober import Observation
from fabfile.chaos.runner.state import DrillRun
from fabfile.chaos.verdict.evaluate import outage_hint
from fabfile.chaos.verdict.record import RequestStats, RowStats, Sample, total_rows
from fabfile.chaos.views import plan_lines
from fabfile.common.refusals import Refusal
from fabfile.config.services.parser import parse_services
from tests.support.refusals import refused
from tests.support.samples.cluster import make_cluster
from tests.support.samples.drill_cluster import SNAPSHOT, plan, service, services_health

from .test_state import injected_run, observation

SERVICES = """services:
  redis: {image: redis:7, port: 6379, volumes: ['redis:/data']}
  shop: {image: shop:1, port: 80, replicas: 2, domain: shop.test, depends_on: [redis]}
  single: {image: single:1, port: 80, domain: shop.test, path: /admin}
  web: {image: web:1, port: 80, replicas: 2, domain: web.test, check: {http: /health}}
"""
STATE = replace(
    SNAPSHOT,
    services=parse_services(SERVICES, Path("services.yml")),
    services_health=services_health(
        service("redis", 1, "w1"), service("shop", 2, "m1", "w2"), service("single", 1, "w1"), service("web", 2, "w1", "w2")
    ),
)


def requests(pattern: str) -> list[RequestSample]:
    """Return one request per second. `x` is a failure."""
    return [RequestSample(second, 0, mark != "x") for second, mark in enumerate(pattern)]


def recovered_run(drill: str, name: str, pattern: str) -> DrillRun:
    """Return a run whose cluster recovered in time, and whose requests to one service follow `pattern` from the fault on."""
    run = injected_run(plan(drill, "service:redis", STATE), observation(3))
    run.route_samples = {route: requests(f"..{pattern}") for route in run.plan.routes if route.service == name}
    run.detected_s, run.recovered_s = 5, 10
    return run


def test_plan_shows_the_prediction_and_requests_every_route() -> None:
    drill = plan("stop-host", "w1", STATE)
    warnings = [(label, text.split()[0]) for label, text in plan_lines(drill) if label.isupper()]
    assert warnings == [("DOWNTIME", "redis"), ("DOWNTIME", "shop"), ("FAILOVER", "single")]
    assert [target.route for target in drill.routes] == ["shop.test/", "shop.test/admin", "web.test/"]
    assert drill.load_target is not None
    assert (drill.load_target.route, drill.expectation.guarantee.failed_requests) == ("web.test/health", 0)
    assert plan("stop-host", "w1", STATE, load=False).routes == plan("kill-service", "", STATE).routes == ()


def test_dropped_gossip_excuses_no_outage() -> None:
    drill = plan("partition", "w1", STATE, values={"mode": "udp"})
    assert (drill.outage.impacts, drill.down_services) == ((), ())


@pytest.mark.parametrize("host", ["m1", "w1", "w2"])
def test_any_of_three_equal_hosts_can_be_lost(host: str) -> None:
    cluster = make_cluster(**dict.fromkeys(("m1", "w1", "w2"), "manager worker loadbalancer"))
    [address] = {route.address for route in plan("stop-host", host, replace(STATE, cluster=cluster)).routes}
    assert address != cluster.host(host).ssh


def test_instance_that_cannot_move_requires_force() -> None:
    cluster = make_cluster(m1="manager", w1="worker", lb1="loadbalancer")
    with refused(Refusal.OUTAGE_RISK, naming="single"):
        plan("stop-host", "w1", replace(STATE, cluster=cluster, services_health=services_health(service("single", 1, "w1"))))


@pytest.mark.parametrize(("pattern", "seconds"), [("...", 0), (".xxx.", 3), ("x.x.x.", 5), ("xx........x.", 3), (".xxx", 2)])
def test_outage_includes_flapping_but_not_stable_periods(pattern: str, seconds: int) -> None:
    assert outage_seconds(requests(pattern)[::-1]) == seconds


def test_outage_lasts_until_a_held_request_is_answered() -> None:
    assert outage_seconds([*requests("xx"), RequestSample(2, 9000, True)]) == 11


@pytest.mark.parametrize(
    ("drill", "name", "seconds", "verdict"),
    [
        ("stop-host", "shop", 90, "PASS"),
        ("stop-host", "single", 30, "PASS"),
        ("stop-host", "single", 35, "FAIL"),
        ("stop-host", "web", 1, "FAIL"),
        ("partition", "web", 5, "PASS"),
        ("partition", "web", 35, "FAIL"),
    ],
)
def test_outage_is_reported_and_fails_only_beyond_the_prediction(drill: str, name: str, seconds: int, verdict: str) -> None:
    run = recovered_run(drill, name, "x" * seconds + ".")
    result, message = _final_verdict(run, RequestStats(), [Sample(2, 1, True)], None, ())
    [outage] = run.outages
    assert (result, outage.seconds, outage.route in message) == (verdict, seconds, True)
    assert ("depends_on" in outage_hint(run.outages)) == (verdict == "FAIL")


def test_unpredicted_outage_fails_the_drill_that_it_aborted() -> None:
    run = replace(recovered_run("stop-host", "web", "xxxxx."), abort_reason="requests failed")
    assert _final_verdict(run, RequestStats(), [Sample(2, 1, True)], None, ())[0] == "FAIL"


@pytest.mark.parametrize("drill", ["stop-host", "partition", "lose-volume-host"])
def test_fault_outlasts_the_target_only_while_an_outage_is_undecided(drill: str) -> None:
    assert not recovered_run(drill, "web", "x" * 35).is_undo_due(37)
    assert not recovered_run(drill, "single", "").is_undo_due(37)  # its requests hang
    assert recovered_run(drill, "web", "x" * 45).is_undo_due(47)
    assert recovered_run(drill, "single", "x" * 20 + "." * 15).is_undo_due(37)
    assert recovered_run(drill, "shop", "x" * 35).is_undo_due(37)


def test_responses_from_before_the_fault_do_not_end_it() -> None:
    assert not recovered_run("partition", "web", "").is_undo_due(4)


@pytest.mark.parametrize(("now_s", "limit"), [(30, 30), (47, 60)])
def test_host_that_was_kept_away_gets_time_to_rejoin(now_s: int, limit: int) -> None:
    run = recovered_run("lose-volume-host", "web", "")
    run.allow_for_reconnect(now_s)
    assert run.plan.expectation.guarantee.recover_s == limit


@pytest.mark.parametrize(("missing", "total"), [((0, 0), 0), ((0, None), None), ((2, None), 2), ((1, 2), 3)])
def test_rows_of_all_databases_count(missing: tuple[int | None, ...], total: int | None) -> None:
    assert total_rows([RowStats(50, count) for count in missing]) == RowStats(100, total)


def test_route_without_a_domain_is_requested_over_http() -> None:
    entries = tuple(replace(s, route=replace(s.route, domain="*")) if s.name == "web" else s for s in STATE.services)
    drill = plan("stop-host", "w1", replace(STATE, services=replace(STATE.services, entries=entries)))
    [route] = (route for route in drill.routes if route.service == "web")
    assert (route.domain, route.port, route.tls) == (route.address, 80, False)


def test_report_from_before_the_fault_does_not_prove_a_recovery() -> None:
    def observed(reported_at: float, *, is_alive: bool) -> Observation:
        steady = observation(3)
        health = replace(steady.services_health, reported_at={"w1": reported_at})
        return replace(steady, members={**steady.members, "w1": is_alive}, services_health=health)

    run = injected_run(plan("stop-host", "w1", STATE), observed(100, is_alive=False))
    run.healed_at_s = 20
    assert run.recovery_blockers(observed(100, is_alive=True))
    assert not run.recovery_blockers(observed(130, is_alive=True))
