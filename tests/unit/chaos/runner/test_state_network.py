"""Drills with several instances on a host, and the drills of the mesh and DNS."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.chaos.faults.bad_version import replaced_instances
from fabfile.config.placement.outages import Effect
from fabfile.config.services.parser import parse_services
from fabfile.health.services import ServicesHealth
from tests.support.samples.drill_cluster import SNAPSHOT, plan, service, services_health
from tests.unit.chaos.runner.test_state import RESTARTED, UP, injected_run, observation


def web_on(*hosts: str, desired: int = 3) -> ServicesHealth:
    return services_health(service("web", desired, *hosts))


def test_target_is_a_passing_instance_of_the_host() -> None:
    drill = plan("kill-service", "service:web@w1", replace(SNAPSHOT, services_health=web_on("-w1", "w1", "w2")))
    assert (drill.target.instance, drill.watch_command[-1]) == ("web.2", "nexus-svc-web.2.service")


def test_replica_on_the_same_host_covers_for_an_instance_but_not_for_the_host() -> None:
    snapshot = replace(SNAPSHOT, services_health=web_on("w1", "w1", "w1"))
    run = injected_run(plan("hang-service", "w1", snapshot), observation(3, web_on("w1", "-w1", "w1")))
    assert run.detected_s is None
    run.observe(observation(4, web_on("-w1", "w1", "w1")))
    assert run.detected_s == 2
    assert plan("stop-host", "w1", snapshot).outage.effect_on("web") is Effect.FAILOVER


@pytest.mark.parametrize(("setting", "recovered_s"), [("", 7), (", network: host", 3)])
def test_replicas_must_share_the_survivors_unless_they_use_the_host_network(setting: str, recovered_s: float) -> None:
    services = parse_services(f"services:\n  web: {{command: [web], port: 8080, replicas: 3{setting}}}\n", Path("s.yml"))
    drill = plan("stop-host", "w1", replace(SNAPSHOT, services=services))
    doubled = observation(9, web_on("m1", "w2", "w2"), w1=False)
    run = injected_run(drill, observation(5, web_on("m1", "w2"), w1=False), doubled)
    assert run.recovered_s == recovered_s
    assert (run.unspread_services(doubled), run.unspread_services(observation(20))) == (["web"], [])


def test_bad_version_must_not_displace_a_second_replica() -> None:
    assert replaced_instances(service("web", 2, "w1"), service("web", 2, "w1", "w1")) == ("w1/2",)


def test_kill_mesh_fails_on_a_move_but_not_on_autoscaling() -> None:
    run = injected_run(plan("kill-mesh", "w2"), observation(3), observation(4, web_on("m1", "w1", desired=2)))
    assert run.problems == []
    run.observe(observation(5, web_on("m1", "w1", "w1")))
    assert run.problems == ["an instance of web was moved off w2"]


def test_kill_dns_recovers_only_when_a_lookup_succeeds() -> None:
    run = injected_run(
        plan("kill-dns", "w2"),
        observation(3, watch_output={"w2": RESTARTED["w2"] + "\nLookup=failed"}),
        observation(4, watch_output={"w2": RESTARTED["w2"] + "\nLookup=ok"}),
        baseline=observation(1, watch_output={"w2": UP["w2"] + "\nLookup=ok"}),
    )
    assert (run.detected_s, run.recovered_s) == (1, 2)
