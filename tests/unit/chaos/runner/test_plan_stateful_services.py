"""Drills that affect stateful services: planning, guarantees and verdicts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.faults.blast_radius import is_stateful
from fabfile.chaos.runner.execute import _final_verdict
from fabfile.chaos.verdict.record import RequestStats
from fabfile.common.refusals import Refusal
from fabfile.config.services.parser import parse_services
from fabfile.health.services import ServicesHealth
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import HEALTHY, SNAPSHOT, WITH_VOLUMES, plan, service, services_health

from .test_state import injected_run, observation

ALL_PASSING = WITH_VOLUMES.services_health


def with_db(*hosts: str, waiting_reason: str = "") -> ServicesHealth:
    return services_health(*HEALTHY.services, replace(service("db", 1, *hosts), waiting_reason=waiting_reason))


@pytest.mark.parametrize(
    ("drill", "target", "stopped"),
    [
        ("stop-host", "w1", ("db",)),
        ("partition", "w1", ("db",)),
        ("stop-host", "m2", ()),
        ("kill-service", "service:db", ("db",)),
        ("kill-service", "service:web@w1", ()),
        ("stop-docker", "service:db", ("db",)),
        ("burn-cpu", "w1", ()),
    ],
)
def test_plan_lists_stopped_services_without_requiring_force(drill: str, target: str, stopped: tuple[str, ...]) -> None:
    drill_plan = plan(drill, target, WITH_VOLUMES)
    assert drill_plan.stopped_services == stopped
    assert drill_plan.refusal_reasons == ()


def test_load_avoids_stopped_service() -> None:
    """If no other service has a domain, the guarantee does not cover requests."""
    drill_plan = plan("stop-host", "w1", WITH_VOLUMES)
    assert drill_plan.load_target is not None
    assert drill_plan.load_target.domain == "web.test"
    only_db = replace(WITH_VOLUMES, services_health=services_health(service("db", 1, "w1")))
    assert plan("stop-host", "w1", only_db).expectation.guarantee.failed_requests is None


def test_recovery_from_lost_host_ignores_stateful_service() -> None:
    degraded = services_health(service("api", 1, "w2"), service("web", 3, "m1", "m1", "w2"), service("db", 1, "-w1"))
    run = injected_run(
        plan("stop-host", "w1", WITH_VOLUMES), observation(8, degraded, w1=False), baseline=observation(1, ALL_PASSING)
    )
    assert run.recovered_s == 6.0


def test_lose_volume_host_requires_stateful_service() -> None:
    drill_plan = plan("lose-volume-host", snapshot=WITH_VOLUMES)
    assert (drill_plan.target.service, drill_plan.target.hosts, drill_plan.hold) == ("db", ("w1",), 28)
    with refused(Refusal.STATEFUL_SERVICE_REQUIRED, naming="web"):
        plan("lose-volume-host", "service:web", WITH_VOLUMES)
    with refused(Refusal.STATEFUL_SERVICE_REQUIRED):
        plan("lose-volume-host", snapshot=SNAPSHOT)


def test_lose_volume_host_detects_waiting_and_recovers_after_undo() -> None:
    """Detection is when the service is reported as waiting, not when its host fails."""
    waiting = with_db("-w1", waiting_reason="is waiting for w1, which has its data")
    run = injected_run(
        plan("lose-volume-host", snapshot=WITH_VOLUMES, load=False),
        observation(9, with_db("-w1"), w1=False),
        *(observation(n, waiting, w1=False) for n in (11, 20, 28)),
        baseline=observation(1, ALL_PASSING),
    )
    assert (run.detected_s, run.recovered_s) == (9.0, None)
    run.mark_healed(33.0)
    run.observe(observation(35, waiting))
    assert run.recovered_s is None
    run.observe(observation(40, ALL_PASSING))
    assert run.recovered_s == 7.0
    assert _final_verdict(run, RequestStats(), (), None, ())[0] == "PASS"


def test_placement_away_from_data_fails_drill() -> None:
    """The drill fails however quickly the cluster recovers, and the problem is reported once."""
    misplaced = with_db("w2")
    for drill, target in (("lose-volume-host", "service:db"), ("stop-host", "w1")):
        run = injected_run(
            plan(drill, target, WITH_VOLUMES),
            observation(9, misplaced),
            observation(10, misplaced),
            baseline=observation(1, ALL_PASSING),
        )
        run.mark_healed(33.0)
        run.observe(observation(40, ALL_PASSING))
        assert run.problems == ["db was placed on w2, but its data is on w1"]
        assert _final_verdict(run, RequestStats(), (), None, ()) == ("FAIL", "Db was placed on w2, but its data is on w1.")


def test_global_service_shared_volume_and_bind_mount_are_not_stateful() -> None:
    """With `replicas: all` each worker has its own data, and a shared volume is available on every host."""
    text = (
        "services:\n"
        "  every: {command: [a], replicas: all, volumes: ['every:/srv/a']}\n"
        "  shared: {command: [a], replicas: 2, volumes: [{source: media, target: /media, shared: true}]}\n"
        "  bind: {command: [a], volumes: ['/srv/media:/media']}\n"
        "  db: {command: [a], volumes: ['db:/srv/a']}\n"
    )
    assert {s.name for s in parse_services(text, WITH_VOLUMES.cluster.source) if is_stateful(s)} == {"db"}
