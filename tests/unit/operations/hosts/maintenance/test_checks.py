"""Tests for the conditions that block host maintenance, and for the order of hosts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.health.maintenance import DrainedHost
from fabfile.health.model import ClusterHealth, ConsulStatus, evaluate_health
from fabfile.health.services import InstanceHealth
from fabfile.operations.hosts.maintenance.checks import (
    broken_elsewhere,
    healthy_revisions,
    maintenance_blockers,
    maintenance_order,
)
from fabfile.session.consul_client.quorum import Quorum
from fabfile.session.facts.model import Facts
from nexus_agents.protocol.reports import InstanceState
from tests.support.samples.cluster import bare_facts, make_cluster
from tests.support.samples.diagnostics import CLUSTER, FACTS, WEB, status

QUORUM = Quorum(frozenset({"m1", "m2", "m3"}), {})
AWAITED = {WEB.name: WEB.revision}


def health(consul: ConsulStatus | None = None, **facts: Facts | None) -> ClusterHealth:
    all_facts = dict.fromkeys((host.name for host in CLUSTER.hosts), FACTS) | facts
    return evaluate_health(CLUSTER, {name: fact for name, fact in all_facts.items() if fact}, {}, consul or status())


def serving(**passing: bool) -> ConsulStatus:
    instances = tuple(InstanceHealth(host, InstanceState.RUNNING, is_passing, True) for host, is_passing in passing.items())
    return status(services_health=replace(status().services_health, services=(replace(WEB, instances=instances),)))


def services(**changes: object) -> ConsulStatus:
    return status(services_health=replace(status().services_health, **changes))


def test_healthy_cluster_has_no_blockers() -> None:
    for name in ("", *(host.name for host in CLUSTER.hosts)):
        assert maintenance_blockers(health(), QUORUM, name, AWAITED) == ()


def test_problems_of_target_host_are_not_blockers() -> None:
    """They may be the reason for the reboot. They do block maintenance of any other host."""
    unhealthy = health(serving(w1=False, w2=True), w1=None)
    assert maintenance_blockers(unhealthy, QUORUM, "w1", AWAITED) == ()
    assert maintenance_blockers(unhealthy, QUORUM, "w2", AWAITED) == ("w1 is unreachable", "service web is unhealthy on w1")
    degraded = Quorum(frozenset({"m1", "m2"}), {"m3": "is not a voter yet"})
    assert maintenance_blockers(health(), degraded, "m3", AWAITED) == ()
    assert maintenance_blockers(health(), degraded, "m1", AWAITED) == ("m3 is not a voter yet",)


@pytest.mark.parametrize("passing", [{"w1": True, "w2": False}, {"w1": False, "w2": False}, {}])
def test_service_that_was_already_broken_is_not_a_blocker(passing: dict[str, bool]) -> None:
    broken = serving(**passing)
    before = healthy_revisions(broken.services_health.services)
    assert maintenance_blockers(health(broken), QUORUM, "w1", before) == ()
    assert maintenance_blockers(health(broken), QUORUM, "w1", healthy_revisions([WEB]))
    assert maintenance_blockers(health(broken), QUORUM, "w1", {WEB.name: "an earlier revision"}) == ()
    assert broken_elsewhere(broken.services_health.services, "w1") == ("web",)


def test_replacement_waits_for_a_service_that_only_lost_the_host() -> None:
    for consul in (serving(w1=False, w2=True), serving(w2=True)):
        assert broken_elsewhere(consul.services_health.services, "w1") == ()


def test_service_stopped_by_own_drain_is_not_a_blocker() -> None:
    """A database with its data on the host can run again only after the reboot."""
    drained = (DrainedHost("w1", "reboot", allow_downtime=True, acknowledged=True),)
    web = serving(w2=True).services_health
    assert maintenance_blockers(health(status(services_health=replace(web, drained=drained))), QUORUM, "w1", AWAITED) == ()
    no_instances = replace(web, services=(replace(WEB, instances=()),), drained=drained)
    assert maintenance_blockers(health(status(services_health=no_instances)), QUORUM, "w1", AWAITED) == (
        "service web has 0 of 2 instances",
    )


@pytest.mark.parametrize(
    ("consul", "expected"),
    [
        (status(leader=None), "the cluster has no Raft leader"),
        (status(members={**status().members, "w2": False}), "w2: Consul is failed"),
        (services(primary=None), "no orchestrator is primary"),
        (services(drained=(DrainedHost("w2", "a disk"),)), "w2 is drained since"),
        (services(paused={"all": "placement is paused until 14:30"}), "placement is paused until 14:30"),
        (services(paused={"w2": "placement is paused"}), "w2: placement is paused"),
        (serving(w2=True), "service web has 1 of 2 instances"),
    ],
)
def test_problem_elsewhere_is_reported_as_blocker(consul: ConsulStatus, expected: str) -> None:
    [line] = maintenance_blockers(health(consul), QUORUM, "w1", AWAITED)
    assert line.startswith(expected)


def test_absent_unit_blocks_unless_host_was_never_deployed() -> None:
    members = {name: alive for name, alive in status().members.items() if name != "w2"}
    assert maintenance_blockers(health(status(members=members), w2=bare_facts()), QUORUM, "w1", AWAITED) == ()
    assert "w2: Consul is absent" in maintenance_blockers(health(status(members=members)), QUORUM, "w1", AWAITED)
    without = replace(FACTS, units={u: fact for u, fact in FACTS.units.items() if u != "caddy.service"})
    assert maintenance_blockers(health(lb2=without), QUORUM, "lb1", AWAITED) == ("lb2: caddy.service is absent",)


def test_order_puts_interrupted_host_first_and_leaders_last() -> None:
    cluster = make_cluster(m1="manager", m2="manager worker", m3="manager", lb1="loadbalancer", w1="worker")

    def order(leader: str, primary: str, *started: str) -> list[str]:
        return [host.name for host in maintenance_order(cluster.hosts, leader, primary, started)]

    assert order("m1", "m2") == ["w1", "lb1", "m3", "m1", "m2"]
    assert order("m1", "m1") == ["w1", "lb1", "m2", "m3", "m1"]
    assert order("m1", "m2", "m3") == ["m3", "w1", "lb1", "m1", "m2"]
