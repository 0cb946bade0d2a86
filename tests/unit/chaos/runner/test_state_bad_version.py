"""The bad-release drill: eligible services, detection and verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.runner.execute import _final_verdict
from fabfile.chaos.runner.plan import ClusterState
from fabfile.chaos.runner.state import DrillRun
from fabfile.chaos.verdict.record import RequestStats
from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.services.parser import parse_services
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth
from nexus_agents.protocol.reports import InstanceState
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import SNAPSHOT, WITH_VOLUMES, plan, service, services_health

from .test_state import injected_run, observation

CONVERGED = services_health(service("web", 2, "m1", "w1"))
REASON = "this version cannot start (exited, 1/FAILURE)"


def cluster_with(entry: str, *hosts: str) -> ClusterState:
    services = parse_services(f"services:\n  web: {entry}\n", SNAPSHOT.cluster.source)
    return replace(SNAPSHOT, services=services, services_health=services_health(service("web", len(hosts), *hosts)))


def during_rollout(
    *old: str, new: InstanceHealth | None = None, backoff_hosts: tuple[tuple[str, str], ...] = ()
) -> ServicesHealth:
    """Return the health while the bad version is desired: the `old` instances pass but are outdated."""
    instances = (*(InstanceHealth(host, InstanceState.RUNNING, True, False) for host in old), *([new] if new else []))
    return services_health(ServiceHealth("web", 2, instances, backoff_hosts))


FAILING = InstanceHealth("w2", InstanceState.CRASH_LOOP, False, True, REASON)


def make_run(*after: ServicesHealth) -> DrillRun:
    drill_plan = plan(
        "bad-release", snapshot=cluster_with("{command: [a], port: 8080, replicas: 2}", "m1", "w1"), load=False
    )
    return injected_run(
        drill_plan, *(observation(3 + n, health) for n, health in enumerate(after)), baseline=observation(1, CONVERGED)
    )


def test_bad_release_targets_routed_service_and_standby_manager() -> None:
    web = cluster_with("{command: [a], port: 8080, domain: web.test, replicas: 2}", "m1", "w1")
    drill_plan = plan("bad-release", snapshot=web)
    assert (drill_plan.target.service, drill_plan.target.hosts, drill_plan.hold) == ("web", ("m3",), 40)
    assert drill_plan.expectation.guarantee.failed_requests == 0
    drill_plan = plan("bad-release", snapshot=WITH_VOLUMES)
    assert drill_plan.target.service == "api"
    assert sorted(drill_plan.ineligible_services) == [
        "db has a volume, so a new version replaces the old one in place",
        "web has an instance on every worker, so a new version replaces an old one in place",
    ]


@pytest.mark.parametrize(
    ("entry", "hosts", "cause"),
    [
        ("{command: [a], volumes: ['web:/srv/a']}", ["w1"], "volume"),
        ("{image: a, publish: [53]}", ["w1"], "ports"),
        ("{command: [a]}", ["w1"], "ttl check"),
        ("{command: [a], port: 8080, replicas: all}", ["m1", "w1", "w2"], "every worker"),
        ("{command: [a], port: 8080}", ["-w1"], "no passing instance"),
        ("{command: [a], schedule: '@daily'}", ["w1"], "scheduled job"),
    ],
)
def test_bad_release_refuses_ineligible_service(entry: str, hosts: list[str], cause: str) -> None:
    for target in ("service:web", ""):
        with refused(Refusal.SERVICE_INELIGIBLE, naming=cause):
            plan("bad-release", target, cluster_with(entry, *hosts))


def test_bad_release_rejects_target_with_host() -> None:
    with pytest.raises(InputError, match="omit the host"):
        plan("bad-release", "service:api@w2")


def test_bad_release_is_detected_by_failure_and_recovers_after_rollback() -> None:
    """A starting instance is not a detection. A failed one may already have been removed from its worker."""
    run = make_run(
        CONVERGED,
        during_rollout("m1", "w1", new=replace(FAILING, state="starting", note="")),
        during_rollout("m1", "w1", new=FAILING),
    )
    assert run.detected_s == 3.0
    assert f"the new version failed on w2: {REASON}" in [m.text for m in run.events]
    for at in (20, 35):
        run.observe(observation(at, during_rollout("m1", "w1")))
    run.mark_healed(42.0, "rolled back")
    run.observe(observation(43, during_rollout("m1", "w1")))
    assert run.recovered_s is None
    run.observe(observation(44, CONVERGED))
    assert run.recovered_s == 2.0
    assert _final_verdict(run, RequestStats(), (), None, ())[0] == "PASS"
    assert make_run(during_rollout("m1", "w1", backoff_hosts=(("w2", REASON),))).detected_s == 1.0


@pytest.mark.parametrize("new", [FAILING, replace(FAILING, host="w1", state="starting")])
def test_losing_old_instance_fails_drill(new: InstanceHealth) -> None:
    """It fails whether the instance was removed or updated in place, even if no request failed."""
    run = make_run(during_rollout("m1", new=new), during_rollout("m1", new=new))
    run.mark_healed(42.0)
    run.observe(observation(44, CONVERGED))
    assert run.problems == ["the old instance of web on w1 stopped serving"]
    assert _final_verdict(run, RequestStats(), (), None, ())[0] == "FAIL"
