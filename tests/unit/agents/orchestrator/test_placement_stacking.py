"""Test the placement of several replicas of a service on one worker."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nexus_agents.orchestrator.autoscaler import measured_cpus
from nexus_agents.orchestrator.placement.backoff import START_TIMEOUT, BackoffTracker
from nexus_agents.orchestrator.placement.model import DesiredService, Instance, ObservedState
from nexus_agents.orchestrator.placement.model import desired_services as from_specs
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.orchestrator.release_commands import next_release_step
from nexus_agents.protocol.spec import NetworkMode, Replicas, VolumeMount
from tests.support.messages import make_instance_report, make_spec
from tests.support.samples.placements import action_texts, desired_services, observed


def stackable(notation: str) -> dict[str, DesiredService]:
    return {name: replace(service, stackable=True, can_overlap=True) for name, service in desired_services(notation).items()}


CASES = {
    "hosts first": ("w1 w2", "", "web=3", "place web w1, place web w2, place web.2 w1"),
    "lowest free slot": ("w1", "web@w1 web.3@w1", "web=4", "place web.2 w1, place web.4 w1"),
    "highest slot goes first": ("w1", "web@w1 web.2@w1 web.10@w1", "web=2", "remove web.10 w1"),
    "a failing one goes before it": ("w1", "web@w1!looping web.2@w1", "web=1", "remove web w1"),
    "scaling down stays even": ("w1 w2", "web@w1 web.2@w1 web@w2 web.2@w2", "web=2", "remove web.2 w2, remove web.2 w1"),
    "dead host": ("w1 w2:dead", "web@w1 web@w2", "web=2", "place web.2 w1, remove web w2"),
    "drain starts first": ("w1 w2:drained", "web@w1 web@w2", "web=2", "place web.2 w1"),
    "drain waits": ("w1 w2:drained", "web@w1 web.2@w1? web@w2", "web=2", ""),
    "spreading starts first": ("w1 w2", "web@w1 web.2@w1", "web=2", "place web w2"),
    "spreading waits": ("w1 w2", "web@w1 web.2@w1 web@w2?", "web=2", ""),
    "spreading ends": ("w1 w2", "web@w1 web.2@w1 web@w2", "web=2", "remove web.2 w1"),
    "a difference of one stays": ("w1 w2", "web@w1 web.2@w1 web@w2", "web=3", ""),
    "no move to a flapping host": ("w1 w2 w3:flaps", "web@w1 web.2@w1 web@w2", "web=3", ""),
    "unless all replicas share one host": ("w1 w2:flaps", "web@w1 web.2@w1", "web=2", "place web w2"),
    "no move to an unreachable host": ("w1 w2:unreachable", "web@w1 web.2@w1", "web=2", ""),
    "no move while one is down": ("w1 w2", "web@w1 web.2@w1?", "web=2", ""),
    "update": ("w1", "web@w1:r2 web.2@w1", "web:r2=2", "place web.3 w1"),
    "removed service": ("w1", "web@w1 web.2@w1 web2@w1", "web2=1", "remove web w1, remove web.2 w1"),
}


@pytest.mark.parametrize(("workers", "assigned", "desired", "actions"), CASES.values(), ids=CASES)
def test_plan(workers: str, assigned: str, desired: str, actions: str) -> None:
    assert ", ".join(action_texts(plan_placement(observed(workers, assigned), stackable(desired)).actions)) == actions


def test_host_ports_volumes_and_replicas_all_allow_one_per_host() -> None:
    own = make_spec(network=NetworkMode.CLUSTER)
    specs = {
        "own": own,
        "none": make_spec(network=NetworkMode.NONE),
        "host": make_spec(network=NetworkMode.HOST),
        "legacy": make_spec(),
        "volume": replace(own, volumes=(VolumeMount(source="data", target="/d"),)),
        "all": replace(own, replicas=Replicas(all=True)),
    }
    assert {name for name, service in from_specs(specs, {}).items() if service.stackable} == {"own", "none"}


@pytest.mark.parametrize(("read_only", "shared", "placed"), [(False, False, 1), (True, False, 2), (False, True, 2)])
def test_host_path_gets_no_second_writer(read_only: bool, shared: bool, placed: int) -> None:
    volume = VolumeMount(source="/srv/data", target="/d", read_only=read_only, shared=shared)
    desired = from_specs({"web": make_spec(network=NetworkMode.CLUSTER, volumes=(volume,))}, {"web": 2})
    assert len(plan_placement(observed("w1 w2:dead"), desired).actions) == placed


def test_a_service_that_gets_a_volume_keeps_one_instance() -> None:
    plan = plan_placement(observed("w1", "db.2@w1 db.3@w1"), {"db": DesiredService("db", "r2", 1, volumes=("data",))})
    assert action_texts(plan.actions) == ["remove db.3 w1", "replace db.2 w1"]


def test_autoscaler_measures_every_replica() -> None:
    reports = {name: make_instance_report(cpu=cpu) for name, cpu in {"web": 1.0, "web.2": 2.0, "web2": 3.0}.items()}
    assert measured_cpus("web", {"w1": reports}) == [1.0, 2.0]


def test_an_unfinished_move_does_not_delay_a_release_command() -> None:
    specs, state = {"web": make_spec(revision="r2", release=("migrate",))}, observed("w1 w2", "web@w1 web.2@w1 web@w2?")
    assert next_release_step(specs, stackable("web:r2=2"), {}, {}, state, 1, 0.0).operations


def count_up(state: ObservedState) -> int:
    return sum(i.passing for (_, host), i in state.instances.items() if state.workers[host].alive)


def converge(state: ObservedState, service: DesiredService, min_up: int = 0, failing_on: str = "") -> ObservedState:
    """Plan until nothing changes. Instances start only after an empty plan, and never pass on the hosts `failing_on`."""
    backoffs, idle = BackoffTracker(), 0
    for step in range(300):
        if failing_on:
            backoffs.update(state, {"web": service}, step * START_TIMEOUT / 3, 0.0)
        actions = plan_placement(replace(state, backoffs=backoffs.reasons()), {"web": service}).actions
        assigned, instances = {h: dict(state.assignments.get(h, {})) for h in state.workers}, dict(state.instances)
        for action in actions:
            assert (assigned[action.host].pop(action.instance, None) is None) == (action.kind == "place")
            instances.pop((action.instance, action.host), None)
            if action.kind != "remove":
                assigned[action.host][action.instance] = action.revision
        if not actions:
            started = {(n, h): Instance(r, h not in failing_on) for h in assigned for n, r in assigned[h].items()}
            instances = started | instances
        state, idle = replace(state, assignments=assigned, instances=instances), 0 if actions else idle + 1
        assert count_up(state) >= min_up
        if idle > 5:
            return state
    raise AssertionError("the plans do not converge")


def test_a_failed_move_is_undone_and_not_repeated() -> None:
    state = converge(observed("w1 w2", "web@w1 web.2@w1"), stackable("web=2")["web"], min_up=2, failing_on="w2")
    assert state.assignments == {"w1": {"web": "r1", "web.2": "r1"}, "w2": {}}


@pytest.mark.parametrize("workers", ["w1", "w1 w2", "w1 w2 w3"])
def test_a_broken_version_gets_one_replica(workers: str) -> None:
    state = converge(observed(workers), stackable("web=9")["web"])
    state = converge(state, stackable("web:r2=9")["web"], min_up=9, failing_on=workers)
    assert Counter(i.revision for i in state.instances.values()) == {"r1": 9, "r2": 1}


MARKS = st.sampled_from(["", "", ":dead", ":drained"])


@settings(deadline=None)
@given(st.lists(st.tuples(MARKS, MARKS, st.integers(0, 7), st.sampled_from(["r1", "r2", "host"])), max_size=4))
def test_replicas_stay_available_and_end_evenly_spread(changes: list[tuple[str, str, int, str]]) -> None:
    """The revision `host` allows only one replica per worker."""
    state = observed("w1 w2 w3")
    for second, third, count, revision in changes:
        state = replace(state, workers=observed(f"w1 w2{second} w3{third}").workers)
        usable = [name for name, worker in state.workers.items() if worker.alive and not worker.drained]
        expected = min(count, len(usable)) if revision == "host" else count
        in_place = revision == "host" and any(i.revision != revision for i in state.instances.values())
        service = DesiredService("web", revision, expected, stackable=revision != "host", can_overlap=revision != "host")
        state = converge(state, service, min_up=min(count_up(state), expected) - in_place)
        counts = [len(state.assignments[host]) for host in usable]
        assert sum(counts) == count_up(state) == expected
        assert max(counts) - min(counts) <= 1
        assert all(r == revision for host in usable for r in state.assignments[host].values())
