"""Drill plans, observations, stop conditions, verdicts and the gameday schedule, without hosts or a clock."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS
from fabfile.chaos.faults.schedule import DEFAULT_SCHEDULE, repeat_per_host, select_drills
from fabfile.chaos.runner.execute import _final_verdict
from fabfile.chaos.runner.load import RequestSample
from fabfile.chaos.runner.plan import UNDO_MARGIN, DrillPlan
from fabfile.chaos.runner.prober import Observation, steady_state_problems
from fabfile.chaos.runner.state import DrillRun
from fabfile.chaos.runner.waits import require_not_held
from fabfile.chaos.verdict.record import RequestStats, Sample
from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.services.parser import parse_services
from fabfile.health.network import parse_network_health
from fabfile.health.services import ServicesHealth
from nexus_agents.orchestrator.cluster_view import DEAD_AFTER
from nexus_agents.protocol.codec import to_data
from tests.support.kv_views import kv_view
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import (
    ALIVE,
    CLUSTER,
    HEALTHY,
    SNAPSHOT,
    WITH_VOLUMES,
    plan,
    service,
    services_health,
)
from tests.support.samples.network import SERVICE_ADDRESS, cluster_values


def make_run(plan: DrillPlan) -> DrillRun:
    return DrillRun(CLUSTER, plan, lambda *_: None, started_at=100.0)


def observation(
    at: float, health: ServicesHealth = HEALTHY, watch_output: Mapping[str, str] | None = None, **alive: bool
) -> Observation:
    """Return an observation requested 0.1 s before `at`, in seconds since the start. `w1=False` marks w1 as down."""
    return Observation(100 + at - 0.1, 100 + at, True, {**ALIVE, **alive}, health, watch_output or {})


def injected_run(plan: DrillPlan, *after: Observation, baseline: Observation | None = None, at: float = 2.0) -> DrillRun:
    """Return a run whose fault was injected at `at`, followed by the observations in `after`."""
    run = make_run(plan)
    run.observe(baseline or observation(1))
    run.mark_injected(at)
    for later in after:
        run.observe(later)
    return run


UP = {"w2": "ActiveState=active\nMainPID=7\nNRestarts=0"}
DOWN = {"w2": "ActiveState=activating\nMainPID=0\nNRestarts=1"}
RESTARTED = {"w2": "ActiveState=active\nMainPID=9\nNRestarts=1"}


def test_plan_has_target_load_target_and_watch_command() -> None:
    """Load goes to the target service if it has a domain, otherwise to the service with the most instances."""
    drill_plan = plan("kill-service", "service:web@w1")
    assert (drill_plan.target.hosts, drill_plan.target.service, drill_plan.consul_version) == (("w1",), "web", "1.22")
    assert drill_plan.load_target is not None
    assert (drill_plan.load_target.address, drill_plan.load_target.domain) == (CLUSTER.host("lb1").ssh, "web.test")
    assert drill_plan.watch_command[-1] == "nexus-svc-web.service"
    assert drill_plan.capacity_elsewhere == {"api": 2 * 229, "web": 2 * 229}
    other = plan("kill-service", "service:api")
    assert other.load_target is not None
    assert other.load_target.domain == "web.test"


@pytest.mark.parametrize(
    ("before", "during", "problems"), [('[""]', '[""]', 0), ('[""]', '["refused"]', 1), ('["refused"]', '["refused"]', 0)]
)
def test_kill_consul_fails_if_a_service_stops_accepting_connections(before: str, during: str, problems: int) -> None:
    network = parse_network_health(kv_view(to_data(cluster_values())), ALIVE)
    drill_plan = plan("kill-consul", "w1", replace(SNAPSHOT, services_health=replace(HEALTHY, network=network)))
    [client] = drill_plan.watched_hosts
    assert client != "w1"
    assert drill_plan.connections == {"web": (SERVICE_ADDRESS, 80)}
    assert drill_plan.hold > 2 * DEAD_AFTER
    run = injected_run(
        drill_plan, observation(9, watch_output={client: during}), baseline=observation(1, watch_output={client: before})
    )
    assert len(run.problems) == problems


def test_load_goes_to_the_public_address() -> None:
    hosts = tuple(replace(host, public=("2001:db8::1", "198.18.9.9")) for host in CLUSTER.hosts)
    target = plan("kill-service", "service:web", replace(SNAPSHOT, cluster=replace(CLUSTER, hosts=hosts))).load_target
    assert target is not None
    assert target.address == "198.18.9.9"


def test_plan_without_load_has_no_request_guarantee() -> None:
    drill_plan = plan("kill-consul", "w1", load=False)
    assert drill_plan.load_target is None
    assert drill_plan.expectation.guarantee.failed_requests is None
    assert "requests are not measured: --no-load" in drill_plan.expectation.guarantee.text
    no_domain = replace(
        SNAPSHOT, services=parse_services("services:\n  web: {command: [web], port: 8080}\n", Path("services.yml"))
    )
    assert "no passing service has a domain" in plan("kill-consul", "w1", no_domain).expectation.guarantee.text


@pytest.mark.parametrize(("name", "minimum"), [("kill-service", 10 + UNDO_MARGIN), ("burn-cpu", 30 + UNDO_MARGIN)])
def test_ttl_must_exceed_recovery_limit_or_hold(name: str, minimum: int) -> None:
    assert plan(name, ttl=minimum).ttl == minimum
    for invalid in (0, minimum - 1, 3601):
        with pytest.raises(InputError, match=f"{minimum}-3600 seconds"):
            plan(name, ttl=invalid)


def test_quorum_loss_requires_force_and_records_reason() -> None:
    with refused(Refusal.OUTAGE_RISK, naming="quorum"):
        plan("partition", "majority")
    drill_plan = plan("partition", "majority", force="quorum test")
    assert drill_plan.refusal_reasons
    assert drill_plan.force_reason == "quorum test"
    assert drill_plan.hold == 20


def test_stop_docker_targets_containerized_service() -> None:
    assert plan("stop-docker").target.service == "api"
    no_image = replace(
        SNAPSHOT, services=parse_services("services:\n  web: {command: [web], port: 8080}\n", Path("services.yml"))
    )
    with refused(Refusal.CONTAINER_REQUIRED):
        plan("stop-docker", snapshot=no_image)


def test_killed_process_recovers_when_unit_is_active_again() -> None:
    """The error bar is the time since the previous probe was requested."""
    run = injected_run(
        plan("kill-service", "service:api"),
        observation(2.5, watch_output=DOWN),
        observation(3.0, watch_output=RESTARTED),
        baseline=observation(1, watch_output=UP),
    )
    assert (run.detected_s, run.recovered_s) == (0.5, 1.0)
    assert run.error_s == 1.6
    assert [m.kind for m in run.events] == ["fault", "detected", "recovered"]


def test_observation_requested_before_fault_is_ignored() -> None:
    """It may describe the earlier state even if the response arrived after the fault."""
    late = Observation(101.95, 102.3, True, ALIVE, HEALTHY, RESTARTED)
    run = injected_run(plan("kill-service", "service:api"), late, baseline=observation(1, watch_output=UP))
    assert run.detected_s is None


def test_healthy_state_before_detection_is_not_a_recovery() -> None:
    """A hung instance counts as passing until its check fails."""
    run = injected_run(plan("hang-service", "service:web@w1"), observation(2.5), observation(3))
    assert (run.detected_s, run.recovered_s) == (None, None)
    run.observe(observation(5, services_health(service("api", 1, "w2"), service("web", 3, "m1", "-w1", "w2"))))
    assert (run.detected_s, run.recovered_s) == (3.0, None)
    run.observe(observation(69))
    assert (run.recovered_s, run.problems) == (67.0, [])


@pytest.mark.parametrize(
    ("failing_at", "passing_at", "verdict"), [(5, 69, "PASS"), (5, 9, "FAIL"), (9, 69, "FAIL"), (5, 95, "FAIL")]
)
def test_hung_instance_is_withdrawn_quickly_and_restarted_late(failing_at: int, passing_at: int, verdict: str) -> None:
    hung = services_health(service("api", 1, "w2"), service("web", 3, "m1", "-w1", "w2"))
    observations = (observation(at, hung if failing_at <= at < passing_at else HEALTHY) for at in range(3, 97))
    run = injected_run(plan("hang-service", "service:web@w1", load=False), *observations)
    assert _final_verdict(run, RequestStats(), (), None, ())[0] == verdict


def test_only_requests_that_are_stuck_in_the_hung_instance_may_fail() -> None:
    run = injected_run(plan("hang-service", "service:web@w1"), at=2)
    assert not run.late_request_problems([Sample(6, 15_000, False), Sample(9, 1, True)])
    assert run.late_request_problems([Sample(9, 15_000, False)])


def test_hang_outlasts_the_services_restart_after() -> None:
    def plan_with(restart_after: int) -> DrillPlan:
        text = f"services: {{web: {{command: [a], port: 80, check: {{tcp: true, restart_after: {restart_after}s}}}}}}"
        return plan("hang-service", "service:web", replace(SNAPSHOT, services=parse_services(text, Path("services.yml"))))

    slow = plan_with(300)
    assert slow.expectation.guarantee.recover_s == 330 < make_run(slow).max_fault_s < slow.ttl
    with refused(Refusal.SERVICE_INELIGIBLE, naming="restart_after"):
        plan_with(3600)


def test_lost_host_recovery_requires_all_replicas_elsewhere() -> None:
    degraded = services_health(service("api", 1), service("web", 3, "m1", "-w2", "w1"))
    rescheduled = services_health(service("api", 1, "w1"), service("web", 3, "m1", "m1", "w1"))
    run = injected_run(
        plan("stop-host", "w2", force="x"), observation(4, degraded, w2=False), observation(6, rescheduled, w2=False)
    )
    assert (run.detected_s, run.recovered_s) == (2.0, 4.0)


def test_new_primary_is_detected_by_higher_epoch() -> None:
    run = injected_run(plan("freeze-primary"), observation(3), observation(4, replace(HEALTHY, primary=None)))
    assert run.detected_s is None
    run.observe(observation(9, replace(HEALTHY, primary="m2", epoch=4)))
    assert (run.detected_s, run.recovered_s) == (7.0, 7.0)
    assert [(p.host, p.epoch) for p in run.primaries] == [("m1", 3), ("m2", 4)]
    assert run.primaries[0].at_s <= 0


def test_held_fault_recovers_only_after_undo() -> None:
    """Only an observation requested after the undo counts."""
    run = injected_run(plan("burn-cpu", "w1"), observation(3), observation(30))
    assert run.recovered_s is None
    run.mark_healed(32.0)
    run.observe(observation(32.05))
    assert run.recovered_s is None
    run.observe(observation(33))
    assert run.recovered_s == 1.0
    assert run.max_fault_s == 30


def test_drill_stops_on_failing_requests_or_loss_of_other_host() -> None:
    """Thresholds: over half of at least 20 requests in 10 s, or a non-target host down in three observations."""
    failing = [RequestSample(5 + n / 20, 1.0, n % 4 == 0) for n in range(60)]
    run = injected_run(plan("kill-consul", "w1"), observation(3))
    assert "45 of the last 60 requests failed" in run.stop_reason(8.0, failing)
    assert run.stop_reason(30.0, failing) == ""
    held = [replace(sample, ms=15_000) for sample in failing]
    assert "45 of the last 60 requests failed" in run.stop_reason(23.0, held)
    assert injected_run(plan("kill-balancer"), observation(3)).stop_reason(8.0, failing) == ""
    run = injected_run(plan("kill-consul", "w1"), *(observation(n, w2=False) for n in (3, 4)))
    assert run.stop_reason(5.0, []) == ""
    run.observe(observation(5, w2=False))
    assert run.stop_reason(5.0, []) == "w2 went down but is not a target"
    assert injected_run(plan("kill-consul", "w1"), *(observation(n, w1=False) for n in (3, 4, 5))).stop_reason(6.0, []) == ""


def test_hold_blocks_already_planned_drill() -> None:
    """The last complete observation decides. An incomplete one does not clear the hold."""
    run = injected_run(plan("kill-consul", "w1"), observation(3))
    require_not_held(run)
    run.observe(observation(4, replace(HEALTHY, drill_hold="drills are held: a launch")))
    run.observe(Observation(104.2, 104.3))
    with refused(Refusal.DRILLS_ON_HOLD, naming="a launch"):
        require_not_held(run)
    run.observe(observation(5))
    require_not_held(run)


def test_steady_state_problems_list_hosts_primary_and_services() -> None:
    degraded = services_health(service("web", 3, "m1", "-w1"), primary=None)
    assert steady_state_problems(observation(1, degraded, w1=False), CLUSTER) == (
        "w1 is not alive",
        "there is no primary",
        "web has 1 of 3 passing",
    )
    assert steady_state_problems(Observation(0, 1, incomplete_reason="gone"), CLUSTER) == ("no manager is reachable (gone)",)
    assert steady_state_problems(observation(1, w1=False), CLUSTER, ("w1",)) == ()


def verdict_of(
    run: DrillRun, findings: tuple[str, ...] | None = None, known_errors: tuple[str, ...] = ()
) -> tuple[str, str]:
    return _final_verdict(run, RequestStats(), (), findings, known_errors)


def test_final_verdict_follows_order_of_precedence() -> None:
    """From highest to lowest: two primaries, a failed undo, an abort, then the measurements."""
    run = injected_run(
        plan("kill-service", "service:api", load=False),
        observation(2.5, watch_output=DOWN),
        observation(3.0, watch_output=RESTARTED),
        baseline=observation(1, watch_output=UP),
    )
    run.mark_healed(3.2)
    assert verdict_of(run)[0] == "PASS"
    assert verdict_of(run, known_errors=("probing failed",))[0] == "UNKNOWN"
    run.abort_reason = "interrupted by the operator"
    assert verdict_of(run) == ("ABORTED", "Interrupted by the operator.")
    run.problems.append("the undo failed on w2")
    assert verdict_of(run) == ("FAIL", "The undo failed on w2.")
    verdict, reason = verdict_of(run, ("m1 and m2 at once",))
    assert verdict == "FAIL"
    assert "m1 and m2 at once" in reason
    assert "the undo failed" in reason


def test_undetected_fault_fails_drill() -> None:
    """The verdict is not UNKNOWN, because the probes worked."""
    run = injected_run(
        plan("kill-service", "service:api", load=False),
        *(observation(n, watch_output=UP) for n in range(3, 33)),
        baseline=observation(1, watch_output=UP),
    )
    run.mark_healed(32.5)
    assert verdict_of(run)[0] == "FAIL"
    assert "never recovered" in verdict_of(run)[1].lower()


def test_plan_cuts_power_only_for_power_off_faults() -> None:
    """A host that reboots automatically needs no power switch."""
    assert plan("stop-host", "w1").cuts_power
    assert not plan("stop-host", "w1", values={"mode": "reboot"}).cuts_power
    assert plan("lose-volume-host", snapshot=WITH_VOLUMES, values={"mode": "power-off"}).cuts_power
    others = GAMEDAY_FAULTS.keys() - {"stop-host", "kill-database"}
    assert not [name for name in others if plan(name, snapshot=WITH_VOLUMES).cuts_power]
    assert all(fault.no_power_switch_hint for fault in GAMEDAY_FAULTS.values() if fault.power_off_when)


def test_gameday_order_goes_from_process_to_host_faults() -> None:
    """Small faults come first because their failures explain later ones."""
    assert [drill.title for drill in DEFAULT_SCHEDULE] == [
        "kill-service",
        "hang-service",
        "bad-release",
        "kill-agent",
        "kill-balancer",
        "kill-consul",
        "kill-consul on raft-leader",
        "kill-mesh",
        "kill-dns",
        "burn-cpu",
        "eat-memory",
        "fill-disk",
        "skew-clock",
        "packet-loss",
        "latency",
        "lose-dependency",
        "break-dns",
        "break-dns mode nxdomain",
        "stop-docker",
        "stop-primary",
        "kill-primary",
        "freeze-primary",
        "kill-database",
        "partition on one",
        "partition on one mode udp",
        "partition on minority",
        "lose-volume-host",
        "stop-host",
        "stop-host on primary",
    ]
    assert len({fault.gameday_position for fault in GAMEDAY_FAULTS.values()}) == len(GAMEDAY_FAULTS)


def test_repeat_per_host_runs_each_host_fault_once_per_host() -> None:
    drills = repeat_per_host(select_drills(["kill-consul", "kill-primary"], [], 2), ["w1", "w2"])
    assert [drill.title for drill in drills] == ["kill-consul on w1", "kill-consul on w2"]
    with pytest.raises(InputError, match="none of these drills"):
        repeat_per_host(select_drills(["kill-primary"], [], 1), ["w1"])


def test_select_drills_filters_repeats_and_validates() -> None:
    assert [e.fault for e in select_drills(["stop-host", "kill-service"], [], 1)] == [
        "kill-service",
        "stop-host",
        "stop-host",
    ]
    assert len(select_drills([], ["stop-host"], 2)) == 2 * (len(DEFAULT_SCHEDULE) - 2)
    assert {e.fault for e in DEFAULT_SCHEDULE} == set(GAMEDAY_FAULTS)
    for only, skip, repeat, message in (
        (["kill-servise"], [], 1, "nearest|kill-service"),
        (["kill-service"], ["kill-service"], 1, "exclude every drill"),
        ([], [], 0, "--repeat: 0 "),
    ):
        with pytest.raises(InputError, match=message):
            select_drills(only, skip, repeat)
