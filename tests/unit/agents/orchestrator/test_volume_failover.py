"""What the primary records about a standby, and how `status` reads it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.alerts.standby_rule import standby_conditions
from nexus_agents.common.consul import encode_value, parse_view
from nexus_agents.orchestrator.placement.model import VolumePlacement, Worker
from nexus_agents.orchestrator.volume_failover import FailoverInputs, list_barriers, plan_failovers, reserving_standbys
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.failover import STILL_HEARD, FailoverState, LeaseReport
from nexus_agents.protocol.network import Barrier, ClusterHost
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord, evaluate_standbys
from nexus_agents.protocol.takeover import Obstacle
from nexus_agents.protocol.view import KvView
from tests.support.kv_views import kv_view
from tests.support.samples.workloads import sized

RECORD = StandbyRecord(
    generation=1, active="w1", standby="w2", addresses={"w1": "10.9.1.1", "w2": "10.9.2.1"}, volumes=("data",)
)


def snapshot(values: dict[str, str]) -> KvView:
    return parse_view({"Key": key, "Value": value, "ModifyIndex": 1} for key, value in values.items())


HOSTS = {name: ClusterHost(address="10.9.0.1", roles=("manager", "worker")) for name in ("w1", "w2", "w3")}
APP = sized("app", 100, volumes=(VolumeMount(source="data", target="/data"),))
UP = {"w1": Worker("w1", alive=True), "w2": Worker("w2", alive=True)}


def health_after_decision(**changes) -> StandbyHealth:
    """Return what `status` reads once the primary has decided about a pair that was in sync."""
    state = FailoverState(generation=1, round=1, in_sync=True)
    messages = {keys.STANDBY_RECORDS.of("shop"): RECORD, keys.FAILOVERS.of("shop"): state}
    values = {key: encode_value(to_data(message)) for key, message in messages.items()}
    placements = {"data": VolumePlacement("w1")}
    inputs = FailoverInputs(
        values=snapshot(values), workers=UP, placements=placements, hosts=HOSTS, specs=[APP], is_paused=False, now=0
    )
    for step in plan_failovers(replace(inputs, **changes)):
        values |= {operation["Key"]: operation["Value"] for operation in step.operations if "Value" in operation}
    [health] = evaluate_standbys(kv_view(snapshot(values)), 0)
    return health


OBSTACLES = {
    Obstacle.PAUSED: {"is_paused": True},
    Obstacle.HELD: {"placements": {}},
    Obstacle.DOWN: {"workers": UP | {"w2": Worker("w2", alive=False)}},
    Obstacle.DRAINED: {"workers": UP | {"w2": Worker("w2", alive=True, drained=True)}},
    Obstacle.FLAPPING: {"workers": UP | {"w2": Worker("w2", alive=True, flapping=True)}},
    Obstacle.UNSUITABLE: {"specs": [replace(APP, labels={"disk": "ssd"})]},
    Obstacle.MEMORY: {"unreserved_apps": frozenset({"shop"})},
    Obstacle.VERSION: {"lacking": {("app", "w2"): False}},
    Obstacle.QUORUM: {"down_managers": frozenset({"w3"})},
}


@pytest.mark.parametrize("changes", [{}, {"lacking": {("app", "w2"): True}}, {"unreserved_apps": frozenset({"blog"})}])
def test_standby_without_an_obstacle_can_take_over(changes) -> None:
    assert health_after_decision(**changes).can_take_over


@pytest.mark.parametrize("obstacle", Obstacle)
def test_obstacle_is_reported_before_the_active_host_fails(obstacle: Obstacle) -> None:
    health = health_after_decision(**OBSTACLES[obstacle])
    assert (health.blocker, health.can_take_over) == (obstacle, False)
    assert (obstacle.reason in health.problem) == obstacle.is_fault


@pytest.mark.parametrize("obstacle", [o for o in Obstacle if o is not Obstacle.QUORUM])
def test_obstacle_prevents_the_takeover(obstacle: Obstacle) -> None:
    changes = OBSTACLES[obstacle]
    workers = changes.get("workers", UP) | {"w1": Worker("w1", alive=False)}
    assert health_after_decision(**changes | {"workers": workers}).obstacle == obstacle.reason


def test_single_manager_on_the_active_host_cannot_arrange_a_takeover() -> None:
    hosts = {name: host if name == "w1" else replace(host, roles=("worker",)) for name, host in HOSTS.items()}
    assert health_after_decision(hosts=hosts).blocker is Obstacle.QUORUM


@pytest.mark.parametrize(("in_sync", "obstacle", "reserves"), [(True, "x", True), (False, "", True), (False, "x", False)])
def test_no_memory_is_reserved_for_a_copy_that_will_not_take_over(in_sync: bool, obstacle: str, reserves: bool) -> None:
    state = FailoverState(generation=1, in_sync=in_sync, obstacle=obstacle)
    values = snapshot({keys.FAILOVERS.of("shop"): encode_value(to_data(state))})
    assert bool(reserving_standbys({"shop": RECORD}, values)) == reserves


@pytest.mark.parametrize(
    ("is_async", "answering", "was_protected"), [(False, {"w1"}, True), (True, {"w1"}, False), (False, {"w2"}, False)]
)
def test_takeover_keeps_the_mode_and_reports_what_it_can_lose(is_async: bool, answering, was_protected: bool) -> None:
    messages = {
        keys.STANDBY_RECORDS.of("shop"): replace(RECORD, is_async=is_async),
        keys.FAILOVERS.of("shop"): FailoverState(generation=1, round=1, in_sync=True, promoting=True),
        keys.LEASE_REPORTS.of("w2", "shop"): LeaseReport(generation=1, round=1, is_ready=True, sequence=3, equal_at=5),
    }
    values = snapshot({key: encode_value(to_data(message)) for key, message in messages.items()})
    workers, placements = UP | {"w1": Worker("w1", alive=False)}, {"data": VolumePlacement("w1")}
    inputs = FailoverInputs(values=values, workers=workers, placements=placements, hosts=HOSTS, is_paused=False, now=40)
    [step] = plan_failovers(replace(inputs, barriers=list_barriers(values, answering, ())))
    written = snapshot({operation["Key"]: operation["Value"] for operation in step.operations if "Value" in operation})
    [record] = written.all(keys.STANDBY_RECORDS).values()
    assert (record.is_async, record.takeover.was_protected) == (is_async, was_protected)
    [alert, *_] = standby_conditions(AlertInputs(written), {"standby": 300}, 41)
    assert ["except" in text for text in (step.events[0].text, alert.text)] == [was_protected] * 2


PROMOTING = FailoverState(generation=1, round=2, in_sync=True, promoting=True)


def barriers(record=RECORD, state=PROMOTING, answer=None, answering=("w1",), offline=()) -> dict[str, Barrier]:
    messages = {
        keys.STANDBY_RECORDS.of("shop"): record,
        keys.FAILOVERS.of("shop"): state,
        keys.LEASE_REPORTS.of("w2", "shop"): answer,
    }
    values = snapshot({key: encode_value(to_data(message)) for key, message in messages.items() if message})
    return list_barriers(values, answering, offline)


def test_barrier_is_on_an_active_host_that_has_volumes_and_can_answer() -> None:
    assert barriers() == barriers(replace(RECORD, standby="")) == {"shop": Barrier(host="w1")}
    assert barriers(replace(RECORD, is_async=True)) == {"shop": Barrier(host="w1", holds_responses=False)}
    assert barriers(answering=["w2"]) == barriers(replace(RECORD, volumes=())) == {}


@pytest.mark.parametrize(
    ("changes", "is_suspended"),
    [
        ({}, False),
        ({"answer": LeaseReport(generation=1, round=2)}, False),
        ({"answer": LeaseReport(generation=1, round=1, obstacle="in an earlier round")}, False),
        ({"answer": LeaseReport(generation=1, round=2, obstacle="its copy is damaged")}, True),
        ({"answer": LeaseReport(generation=1, round=2, obstacle=STILL_HEARD)}, False),
        ({"state": replace(PROMOTING, promoting=False)}, False),
        ({"state": replace(PROMOTING, promoting=False, in_sync=False)}, True),
        ({"state": replace(PROMOTING, promoting=False, blocker=Obstacle.PAUSED)}, True),
        ({"record": replace(RECORD, generation=2)}, True),
        ({"record": replace(RECORD, standby="")}, True),
    ],
)
def test_barrier_of_an_offline_host_is_suspended_unless_a_takeover_is_expected(changes, is_suspended: bool) -> None:
    assert barriers(**changes, offline=["w1"])["shop"].is_suspended == is_suspended
    assert not barriers(**changes, offline=["w2"])["shop"].is_suspended
