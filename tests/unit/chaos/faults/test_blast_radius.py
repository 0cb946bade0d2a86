"""Blast radius checks: the reasons for which a drill is refused."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from fabfile.chaos.faults.blast_radius import refusal_reasons
from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS
from fabfile.chaos.faults.targets import Target
from fabfile.config.model.cluster import Cluster
from fabfile.health.services import ServicesHealth
from tests.support.samples.cluster import make_cluster
from tests.support.samples.drill_cluster import ALIVE, CLUSTER, HEALTHY, service, services_health

SINGLE = make_cluster(m1="manager", w1="worker", lb1="loadbalancer")


def reasons_for(
    fault: str,
    *hosts: str,
    name: str | None = None,
    cluster: Cluster = CLUSTER,
    health: ServicesHealth = HEALTHY,
    alive: Mapping[str, bool] = ALIVE,
) -> tuple[str, ...]:
    return refusal_reasons(GAMEDAY_FAULTS[fault], Target(hosts, name, ""), cluster, health, alive)


def test_every_fault_is_allowed_on_redundant_host() -> None:
    health = services_health(service("web", 3, "m1", "w1", "w2"))
    for fault in GAMEDAY_FAULTS.values():
        assert reasons_for(fault.name, "w1", name="web", health=health) == ()
        assert reasons_for(fault.name, "m2", name="web", health=health) == ()


@pytest.mark.parametrize("fault", ["stop-host", "partition", "kill-consul", "fill-disk", "packet-loss", "latency"])
def test_fault_that_would_lose_quorum_is_refused(fault: str) -> None:
    reason = "The quorum would be lost: 1 of 3 managers would remain, and 2 are required."
    assert reason in reasons_for(fault, "m1", "m2")
    assert reason in reasons_for(fault, "m2", alive={**ALIVE, "m3": False})
    assert reason not in reasons_for(fault, "w1", "w2", alive={**ALIVE, "m3": False})


def test_only_manager_allows_kill_consul_but_not_stop_host() -> None:
    """Consul restarts within a second, which is what the drill measures. A stopped host takes the cluster down."""
    assert reasons_for("kill-consul", "m1", cluster=SINGLE, health=services_health(), alive={}) == ()
    assert reasons_for("stop-host", "m1", cluster=SINGLE, health=services_health(), alive={}) == (
        "The quorum would be lost: 0 of 1 managers would remain, and 1 are required.",
    )


@pytest.mark.parametrize("fault", ["freeze-primary", "stop-primary"])
def test_freezing_or_stopping_primary_requires_live_standby(fault: str) -> None:
    """Killing the primary needs no standby, because systemd restarts it."""
    reason = ("m1 is the only live manager: no standby could take over.",)
    assert reasons_for(fault, "m1", cluster=SINGLE, health=services_health(), alive={}) == reason
    assert reasons_for(fault, "m1", alive={**ALIVE, "m2": False, "m3": False}) == reason
    assert reasons_for(fault, "m1") == ()
    assert reasons_for("kill-primary", "m1", cluster=SINGLE, health=services_health(), alive={}) == ()


def test_fault_that_removes_last_passing_instance_is_refused() -> None:
    health = services_health(service("api", 1, "w2"), service("web", 3, "w1", "-w2"))
    assert reasons_for("stop-docker", "w2", name="api", health=health) == ()
    assert len(reasons_for("stop-docker", "w1", name="web", health=health)) == 1
    assert reasons_for("burn-cpu", "w2", health=health) == ()


def test_stateful_service_is_exempt_except_from_hang_service() -> None:
    """A stateful service cannot have a second instance, so losing its host must not require --force."""
    health = services_health(service("api", 1, "w2"), service("db", 1, "w2"))
    target = Target(("w2",), "db", "")
    assert refusal_reasons(GAMEDAY_FAULTS["stop-host"], target, CLUSTER, health, ALIVE, ("db",)) == ()
    assert refusal_reasons(GAMEDAY_FAULTS["hang-service"], target, CLUSTER, health, ALIVE, ("db",)) == (
        "No instance of db would remain: all passing instances are on w2.",
    )


def test_kill_service_is_refused_only_for_last_of_several_instances() -> None:
    """A killed instance restarts at once, so a service with a single replica may be killed."""
    assert reasons_for("kill-service", "w2", name="api") == ()
    degraded = services_health(service("web", 3, "w1", "-w2"))
    reason = "Of 3 instances of web, only the one on w1 is passing: fix the others first."
    assert reasons_for("kill-service", "w1", name="web", health=degraded) == (reason,)
    everywhere = services_health(service("web", None, "w1", "-w2"))
    assert reasons_for("kill-service", "w1", name="web", health=everywhere) == (reason,)
    one_worker = make_cluster(m1="manager", w1="worker")
    alone = services_health(service("web", None, "w1"))
    assert reasons_for("kill-service", "w1", name="web", cluster=one_worker, health=alone, alive={}) == ()


def test_hang_service_is_refused_for_only_instance() -> None:
    """A hung instance serves nothing until its failing check triggers a restart."""
    assert reasons_for("hang-service", "w2", name="api") == (
        "No instance of api would remain: all passing instances are on w2.",
    )
    assert reasons_for("hang-service", "w2", name="web") == ()


def test_fault_that_removes_last_load_balancer_is_refused() -> None:
    """A killed load balancer restarts at once, so that is refused only if it is the last of several."""
    reason = ("No load balancer would remain without lb1: requests would get no response.",)
    assert reasons_for("stop-host", "lb1") == reason
    assert reasons_for("kill-balancer", "lb1") == ()
    pair = make_cluster(m1="manager", lb1="loadbalancer", lb2="loadbalancer")
    both, one = {"m1": True, "lb1": True, "lb2": True}, {"m1": True, "lb1": True, "lb2": False}
    assert reasons_for("stop-host", "lb1", cluster=pair, health=services_health(), alive=both) == ()
    assert reasons_for("stop-host", "lb1", cluster=pair, health=services_health(), alive=one) == reason
    assert reasons_for("kill-balancer", "lb1", cluster=pair, health=services_health(), alive=one) == reason
