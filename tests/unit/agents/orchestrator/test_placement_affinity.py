"""An application's new volumes prefer one host."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from nexus_agents.orchestrator.placement.claims import RELEASE_PREFIX
from nexus_agents.orchestrator.placement.forecast import forecast
from nexus_agents.orchestrator.placement.model import DesiredService, MemoryClaim, VolumePlacement
from nexus_agents.orchestrator.placement.planner import plan_one_off, plan_placement
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.placements import action_texts, observed

WORKERS = "w1:host=w1 w2:host=w2 w3:host=w3"


def stateful(name: str, memory: int = 100, **fields: Any) -> DesiredService:
    return DesiredService(name, "r1", 1, volumes=(name,), request_mb=memory, **fields)


def place(*services: DesiredService, workers: str = WORKERS, sizes: tuple[int, ...] = (1000,) * 3, **data: str) -> set[str]:
    """Return the first step's placements, such as `db@w1`. `data` has the host of each existing volume."""
    state = observed(workers)
    sized = {w.name: replace(w, allocatable_mb=size) for w, size in zip(state.workers.values(), sizes, strict=True)}
    state = replace(state, workers=sized, volume_placements={name: VolumePlacement(host) for name, host in data.items()})
    return {f"{a.service}@{a.host}" for a in plan_placement(state, {s.name: s for s in services}).actions}


def test_each_application_gets_its_own_host() -> None:
    services = stateful("a"), stateful("b", app="shop"), stateful("c"), stateful("d", app="shop")
    assert place(*services) == {"a@w1", "c@w1", "b@w2", "d@w2"}


def test_new_volume_joins_most_of_the_others_and_moves_none() -> None:
    assert place(*map(stateful, "abcd"), b="w2", c="w3", d="w3") == {"a@w3", "b@w2", "c@w3", "d@w3"}


def test_volume_of_a_stopped_service_attracts() -> None:
    assert place(stateful("a"), replace(stateful("b"), count=0), b="w3") == {"a@w3"}


@pytest.mark.parametrize("mark", ["dead", "drained", "paused", "flaps"])
def test_unavailable_host_does_not_attract(mark: str) -> None:
    assert "a@w1" in place(stateful("a"), stateful("b"), workers=f"w1 w2 w3:{mark}", b="w3")


@pytest.mark.parametrize("order", list(permutations("abc")))
def test_dependencies_start_in_any_order_on_the_host_that_fits_all(order: tuple[str, ...]) -> None:
    data: dict[str, str] = {}
    for started in range(1, 4):
        services = (stateful(name, 400, held=name in order[started:]) for name in order)
        data = dict(text.split("@") for text in place(*services, workers=WORKERS, sizes=(1000, 1200, 1000), **data))
    assert data == dict.fromkeys("abc", "w2")


def test_volume_that_does_not_fit_goes_elsewhere() -> None:
    assert place(stateful("a", 600), stateful("b", 600), stateful("c")) == {"a@w1", "b@w2", "c@w1"}


def test_release_command_anticipates_the_labels_of_another_service() -> None:
    desired = {"a": stateful("a"), "b": stateful("b", labels={"host": "w3"})}
    step = plan_one_off(desired["a"], observed(WORKERS), desired).step
    assert step is not None
    assert step.host == "w3"


@pytest.mark.parametrize(("memory", "host"), [(100, "w1"), (200, "w2")])
def test_replicas_still_spread(memory: int, host: str) -> None:
    web = DesiredService("web", "r1", 3, stackable=True, request_mb=memory)
    assert place(stateful("a", 500), stateful("b", 400), web) == {"a@w1", f"b@{host}", "web@w1", "web@w2", "web@w3"}


@pytest.mark.parametrize("name", ["a", "c"])
def test_volume_follows_a_release_command_of_the_same_cycle(name: str) -> None:
    state = replace(observed(WORKERS), claims={(f"{RELEASE_PREFIX}b", "w3"): MemoryClaim(100, 0)})
    plan = plan_placement(state, {name: stateful(name), "b": stateful("b", held=True)})
    assert action_texts(plan.actions) == [f"place {name} w3"]


def test_members_neither_attract_nor_follow() -> None:
    members = [
        DesiredService(f"db{n}", "r1", None, {"host": f"w{n}"}, group="db", replicated_volumes=("db",)) for n in "123"
    ]
    assert place(*members, stateful("a"), stateful("b"), db="w3") == {"db1@w1", "db2@w2", "db3@w3", "a@w1", "b@w1"}


def test_claim_of_a_worker_attracts_nothing() -> None:
    state = replace(observed(WORKERS), volume_copies={"a": {"w3"}})
    assert action_texts(plan_placement(state, {name: stateful(name) for name in "ab"}).actions) == ["place b w1"]


def test_forecast_follows_a_volume_that_has_only_an_assignment() -> None:
    hosts = dict.fromkeys(("w1", "w2"), ClusterHost(address="", roles=("worker",)))
    specs = {name: make_spec(name, volumes=(VolumeMount(source=name, target="/data"),)) for name in "ab"}
    assert forecast(hosts, specs, {"w2": {"b": specs["b"]}}).assignments["w2"].keys() == {"a", "b"}
