"""Test start-first updates and restarts for each kind of service."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nexus_agents.orchestrator.placement.model import (
    DesiredService,
    Instance,
    MemoryClaim,
    ObservedState,
    VolumePlacement,
    desired_services,
)
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.orchestrator.stale_reports import avoid_stale_hosts
from nexus_agents.protocol.naming import instance_name
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import NetworkMode, PortMapping, Replicas, VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.placements import action_texts, observed

from .test_placement_stacking import converge, count_up

OVERLAPPING: dict[str, dict[str, Any]] = {
    "plain": {},
    "all": {"replicas": Replicas(all=True)},
    "volume": {"volumes": (VolumeMount(source="data", target="/d"),)},
    "path": {"volumes": (VolumeMount(source="/srv/data", target="/d"),)},
    "published": {"ports": (PortMapping(host=25, container=25, public=True),)},
}
KINDS: dict[str, dict[str, Any]] = {
    **OVERLAPPING,
    "stop-first": {"in_place": True},
    "host": {"network": NetworkMode.HOST, "in_place": True},
    "host start-first": {"network": NetworkMode.HOST},
}


def service(kind: str, revision: str = "r2", count: int = 1) -> DesiredService:
    spec = replace(make_spec("web", revision=revision, network=NetworkMode.CLUSTER), **KINDS[kind])
    return desired_services({"web": spec}, {"web": count})["web"]


def cluster(workers: str, assigned: str = "") -> ObservedState:
    """Extend the notation of `observed`: `!running` is busy, and `!stopping` is no longer assigned."""
    state = observed(workers, assigned)
    return replace(
        observed(workers, " ".join(text for text in assigned.split() if not text.endswith("!stopping"))),
        instances={
            k: replace(i, busy=i.state is InstanceState.RUNNING and not i.passing) for k, i in state.instances.items()
        },
        volume_placements={"data": VolumePlacement("w1")},
    )


def plan(state: ObservedState, desired: DesiredService) -> str:
    return ", ".join(action_texts(plan_placement(state, {"web": desired}).actions))


ONE_HOST = {
    "starts beside": ("web@w1", "place web.2 w1"),
    "waits": ("web@w1 web.2@w1:r2!starting", ""),
    "switches": ("web@w1 web.2@w1:r2", "remove web w1"),
    "alternates": ("web.2@w1", "place web w1"),
    "skips a draining slot": ("web@w1:r0!stopping web.2@w1", "place web.3 w1"),
    "busy is not replaced": ("web@w1!running", "place web.2 w1"),
    "a failing check is not replaced": ("web@w1!starting", "place web.2 w1"),
    "busy outlasts a crashing version": ("web@w1!running web.2@w1:r2!looping", ""),
    "a crash loop is replaced": ("web@w1!looping", "replace web w1"),
    "revert": ("web@w1:r2 web.2@w1:r3!looping", "remove web.2 w1"),
}


@pytest.mark.parametrize("kind", OVERLAPPING)
@pytest.mark.parametrize(("assigned", "actions"), ONE_HOST.values(), ids=ONE_HOST)
def test_one_host(kind: str, assigned: str, actions: str) -> None:
    state = cluster("w1", assigned)
    assert plan(state, service(kind)) == actions
    assert plan(replace(state, backoffs={("web", "w1"): "it crashed"}), service(kind)) == actions


@pytest.mark.parametrize("kind", OVERLAPPING)
def test_a_superseded_version_goes_before_a_busy_one(kind: str) -> None:
    actions = plan(cluster("w1", "web@w1:r2!starting web.2@w1!running"), service(kind, "r3"))
    assert set(actions.split(", ")) - {"place web.3 w1"} == {"remove web w1"}


@pytest.mark.parametrize(
    ("kind", "workers", "assigned", "actions"),
    [
        ("plain", "w1 w2", "web@w1", "place web w2"),
        ("plain", "w1 w2:unreachable", "web@w1", "place web.2 w1"),
        ("plain", "w1:flaps", "web@w1", "place web.2 w1"),
        ("plain", "w1:drained w2", "web@w1!running", "place web w2"),
        ("plain", "w1:dead", "web@w1 web.2@w1:r2?", ""),
        ("all", "w1 w2", "web@w1 web@w2 web.2@w2:r2?", ""),
        *((kind, "w1 w2", "web@w1", "place web.2 w1") for kind in ("volume", "path", "published")),
        ("volume", "w1:downtime", "web@w1 web.2@w1:r2?", "remove web.2 w1, remove web w1"),
        ("stop-first", "w1 w2", "web@w1", "replace web w1"),
        ("host", "w1 w2", "web@w1", "replace web w1"),
        ("host", "w1", "web.2@w1!stopping", "place web.2 w1"),
        ("host start-first", "w1 w2", "web@w1!running", "place web w2"),
        ("host start-first", "w1", "web@w1", "replace web w1"),
    ],
)
def test_choice_of_host(kind: str, workers: str, assigned: str, actions: str) -> None:
    assert plan(cluster(workers, assigned), service(kind)) == actions


def test_a_paused_surge_replica_does_not_displace_another() -> None:
    assert plan(cluster("w1:paused w2", "web@w1 web.2@w1:r2 web@w2:r2"), service("plain", count=2)) == ""


@pytest.mark.parametrize("state", ["", "!looping"])
@pytest.mark.parametrize("kind", OVERLAPPING)
def test_restart_stays_on_its_host(kind: str, state: str) -> None:
    restarting = replace(service(kind, "r1"), restarting=frozenset({("web", "w1")}))
    assert plan(cluster("w1" if kind == "all" else "w1 w2", f"web@w1{state}"), restarting) == "place web.2 w1"


@pytest.mark.parametrize("kind", OVERLAPPING)
def test_a_canceled_restart_loses_its_replacement(kind: str) -> None:
    assert plan(cluster("w1", "web@w1!starting web.2@w1!running"), service(kind, "r1")) == "remove web w1"


def test_services_that_leave_a_stale_host() -> None:
    state = avoid_stale_hosts(cluster("w1 w2"), {kind: service(kind) for kind in KINDS}, ["w1"])
    assert {kind for kind, _ in state.backoffs} == {"plain", "host", "host start-first"}


@settings(deadline=None)
@given(
    st.sampled_from(sorted(OVERLAPPING)),
    st.sampled_from(["w1", "w1 w2", "w1 w2 w3"]),
    st.integers(1, 5),
    st.lists(st.tuples(st.sampled_from(["r1", "r2", "r3", "broken"]), st.integers(1, 6)), max_size=5),
)
@example("all", "w1", 1, [("r2", 2), ("r3", 1)])  # r3 arrives when r2 is ready, before r1 is removed
@example("plain", "w1", 3, [("r2", 4)])  # a batch follows the first healthy instance
def test_interrupted_updates_keep_the_healthy_count(
    kind: str, workers: str, count: int, deploys: list[tuple[str, int]]
) -> None:
    """Each deploy gets only a few steps. The last one ends with an even spread, on the same hosts if it is bound to them."""
    count = {"volume": 1, "path": min(count, len(workers.split()))}.get(kind, count)
    state = before = converge(cluster(workers), service(kind, "r1", count))
    for revision, steps in deploys:
        for _ in range(steps):
            assigned = {host: dict(revisions) for host, revisions in state.assignments.items()}
            instances = {(n, h): Instance(r, r != "broken") for h in assigned for n, r in assigned[h].items()}
            for action in plan_placement(state, {"web": service(kind, revision, count)}).actions:
                assigned[action.host].pop(action.instance, None)
                instances.pop((action.instance, action.host), None)
                if action.kind != "remove":
                    assigned[action.host][action.instance] = action.revision
            state = replace(state, assignments=assigned, instances=instances)
            assert count_up(state) >= count_up(before)
            assert sum(map(len, assigned.values())) <= count_up(before) + 2  # the batch size for so few replicas
    final = service(kind, "r4", count)
    state = converge(state, final, min_up=count_up(before))
    assert {instance.revision for instance in state.instances.values()} == {"r4"}
    assert sorted(map(len, state.assignments.values())) == sorted(map(len, before.assignments.values()))
    assert not final.host_bound or {host for _, host in state.instances} == {host for _, host in before.instances}


def instances(host: str, count: int, suffix: str = "", first: int = 1) -> str:
    return " ".join(f"{instance_name('web', slot)}@{host}{suffix}" for slot in range(first, first + count))


def steps(state: ObservedState, desired: DesiredService) -> list[tuple[str, str]]:
    return sorted((action.kind, action.host) for action in plan_placement(state, {"web": desired}).actions)


def test_batch_follows_the_first_healthy_instance() -> None:
    twelve, others = service("plain", count=12), f"{instances('w2', 4)} {instances('w3', 4)}"

    def after(w1: str) -> list[tuple[str, str]]:
        return steps(cluster("w1 w2 w3", f"{w1} {others}"), twelve)

    assert [kind for kind, _ in after(instances("w1", 4))] == ["place"]
    assert after(f"{instances('w1', 4)} web.5@w1:r2!starting") == []
    assert after(f"{instances('w1', 3)} web.5@w1:r2") == [("place", "w1"), ("place", "w2"), ("place", "w3")]


def test_batch_removes_an_old_instance_only_for_each_healthy_one() -> None:
    running, four = f"{instances('w1', 3)} web.4@w1:r2", service("plain", count=4)
    assert steps(cluster("w1", f"{running} {instances('w1', 2, ':r2!starting', first=5)}"), four) == []
    assert steps(cluster("w1", f"{running} web.5@w1:r2 web.6@w1:r2!looping"), four) == [("remove", "w1")]


@pytest.mark.parametrize("kind", ["stop-first", "host start-first"])
def test_update_without_overlap_stays_serial(kind: str) -> None:
    assert len(steps(cluster("w1 w2 w3 w4 w5", "web@w1:r2 web@w2 web@w3"), service(kind, count=3))) == 1


def test_batch_is_smaller_if_memory_is_short() -> None:
    state, four = cluster("w1", f"{instances('w1', 3)} web.4@w1:r2"), service("plain", count=4)
    claims = dict.fromkeys(state.instances, MemoryClaim(four.request_mb, four.request_mb))
    for fitting, expected in ((5, 1), (6, 2), (9, 2)):
        workers = {"w1": replace(state.workers["w1"], allocatable_mb=fitting * four.request_mb)}
        plan = plan_placement(replace(state, workers=workers, claims=claims), {"web": four})
        assert (len(plan.actions), plan.shortages) == (expected, {})
