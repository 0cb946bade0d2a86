"""Placement by memory and architecture: the planner's decisions, and their safety while workers lag behind."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from nexus_agents.orchestrator.assignments import Assignments, apply_actions
from nexus_agents.orchestrator.placement.claims import ClaimTracker
from nexus_agents.orchestrator.placement.forecast import Forecast, forecast
from nexus_agents.orchestrator.placement.model import Instance, ObservedState, PlacementPlan, Worker, desired_services
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.protocol.capacity import Shortage, ShortageReason, allocatable_mb, request_mb
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import NetworkMode, Replicas, Schedule, ServiceSpec, VolumeMount
from tests.support.messages import make_spec

DATA = (VolumeMount(source="data", target="/data"),)


def hosts(**sizes: int | None) -> dict[str, ClusterHost]:
    """Return workers with this allocatable memory. Only the one named `arm` is arm64."""
    return {
        name: ClusterHost(
            address="", roles=("worker",), allocatable_mb=size, architecture="arm64" if name == "arm" else "amd64"
        )
        for name, size in sizes.items()
    }


def service(name: str, memory: int | None, count: int = 1, **fields: Any) -> dict[str, ServiceSpec]:
    defaults = {"replicas": Replicas(min=count, max=count), "network": NetworkMode.CLUSTER}
    return {name: make_spec(name, memory_mb=memory, **defaults | fields)}


def shares(result: Forecast) -> dict[str, int]:
    return {host: len(specs) for host, specs in result.assignments.items() if specs}


CLOUDS = hosts(arm=23000, a=460, b=460)


@pytest.mark.parametrize(
    ("workers", "count", "expected"),
    [
        (CLOUDS, 1, {"arm": 1}),
        (CLOUDS, 3, {"arm": 1, "a": 1, "b": 1}),
        (CLOUDS, 12, {"arm": 10, "a": 1, "b": 1}),
        (hosts(a=2000, b=4000), 9, {"a": 3, "b": 6}),
        (hosts(a=3300, b=3500), 8, {"a": 4, "b": 4}),
        (hosts(a=None, b=100), 4, {"a": 3, "b": 1}),
    ],
)
def test_shares_follow_size_and_survive_an_update(workers: dict[str, ClusterHost], count: int, expected: object) -> None:
    first = forecast(workers, service("web", 100, count))
    second = forecast(workers, service("web", 100, count, revision="r2"), first.assignments)
    assert (shares(first), shares(second), second.stop_first) == (expected, expected, set())


def test_six_default_services_and_a_rollout_fit_on_1_gb() -> None:
    workers = hosts(a=allocatable_mb(960, ("manager", "worker", "loadbalancer")))
    old, new = ({n: service(n, None, revision=r)[n] for n in "abcdef"} for r in ("r1", "r2"))
    result = forecast(workers, new, forecast(workers, old).assignments)
    assert (result.shortages, result.stop_first) == ({}, set())
    assert [spec.revision for spec in result.assignments["a"].values()] == ["r2"] * 6


@pytest.mark.parametrize("replicas", [1, 2])
def test_production_is_placed_before_environments_and_evicts_none(replicas: int) -> None:
    previews = ["shop-pr-1", "shop-pr-2", "shop-pr-3"][: 4 - replicas]
    specs = service("shop_web", 500, replicas, app="shop")
    for app in previews:
        specs |= service(f"{app}_web", 500, app=app)
    workers = hosts(a=1600, b=1600)
    before = forecast(workers, specs).assignments
    for failed, survivor in ("ab", "ba"):
        after = forecast(workers, specs, before, dead=[failed], environments=frozenset(previews))
        assert [specs[name].app in previews for name in after.shortages] == [True]
        assert before[survivor].items() <= after.assignments[survivor].items()


@pytest.mark.parametrize("fields", [{}, {"volumes": DATA}, {"replicas": Replicas(min=2, max=2), "memory_mb": 300}])
def test_environment_leaves_memory_for_production_that_waits_for_a_dependency(fields: dict[str, Any]) -> None:
    production = replace(service("shop_web", 500, app="shop")["shop_web"], **fields)
    desired = desired_services({"shop_web": production} | service("shop-pr_web", 600, app="shop-pr"), {})
    desired["shop_web"] = replace(desired["shop_web"], held=True)
    observed = ObservedState({"a": Worker("a", True, allocatable_mb=1000)}, {}, {}, environments=frozenset({"shop-pr"}))
    plan = plan_placement(observed, desired)
    assert (plan.actions, list(plan.shortages)) == ((), ["shop-pr_web"])


def test_publishing_sizes_moves_and_evicts_nothing() -> None:
    specs = service("web", 400, 9)
    before = forecast(hosts(arm=None, a=None, b=None), specs)
    after = forecast(CLOUDS, specs, before.assignments)
    assert (after.assignments, after.shortages, after.free_mb["a"]) == (before.assignments, {}, -740)


def test_failover_places_the_largest_first_and_the_rest_waits() -> None:
    specs = service("a", 200) | service("b", 200) | service("c", 400) | service("d", 100)
    result = forecast(CLOUDS, specs, forecast(CLOUDS, specs).assignments, dead=["arm"])
    assert result.shortages == {
        "d": Shortage(reason=ShortageReason.MEMORY, request_mb=100, host="a", free_mb=60, allocatable_mb=460)
    }
    assert list(result.assignments["arm"]) == ["d"]


def test_failover_prefers_a_service_that_is_down_to_one_that_is_degraded() -> None:
    workers, specs = hosts(arm=9000, a=460), service("web", 200, 2) | service("api", 100)
    assert list(forecast(workers, specs, forecast(workers, specs).assignments, dead=["arm"]).shortages) == ["web"]


def test_a_smaller_version_ends_a_shortage_during_an_outage() -> None:
    before = forecast(CLOUDS, service("web", 400, 3))
    result = forecast(CLOUDS, service("web", 200, 3, revision="r2"), before.assignments, dead=["arm"])
    assert (result.shortages, result.assignments["arm"]) == ({}, {})


@pytest.mark.parametrize("fields", [{}, {"volumes": DATA}, {"replicas": Replicas(all=True)}])
@pytest.mark.parametrize(
    ("size", "new", "stops_first", "fits"),
    [(600, 300, False, True), (460, 460, True, True), (200, 300, True, True), (460, 461, False, False)],
)
def test_update_on_one_host(fields: dict[str, Any], size: int, new: int, stops_first: bool, fits: bool) -> None:
    result = forecast(hosts(a=size), service("web", new, revision="r2", **fields), {"a": service("web", 300, **fields)})
    assert [spec.revision for spec in result.assignments["a"].values()] == ["r2" if fits else "r1"]
    assert (bool(result.stop_first), [s.free_mb for s in result.shortages.values()]) == (stops_first, [] if fits else [460])


@pytest.mark.parametrize("fields", [{}, {"in_place": True}, {"in_place": True, "exclusive": True}])
def test_a_service_that_outgrows_its_hosts_moves(fields: dict[str, Any]) -> None:
    before = forecast(CLOUDS, service("web", 300, 3, **fields))
    result = forecast(CLOUDS, service("web", 900, 3, revision="r2", **fields), before.assignments)
    assert (shares(result), result.shortages) == ({"arm": 3}, {})


@pytest.mark.parametrize("fields", [{}, {"volumes": DATA}, {"schedule": Schedule(text="* * * * *")}])
def test_architecture_restricts_placement(fields: dict[str, Any]) -> None:
    specs = service("web", 100, architectures=("amd64",), **fields)
    placed, waiting = forecast(CLOUDS, specs), forecast(CLOUDS, specs, dead=["a", "b"])
    assert (placed.assignments["arm"], placed.shortages, shares(waiting)) == ({}, {}, {})
    assert waiting.shortages == {"web": Shortage(reason=ShortageReason.ARCHITECTURE, architectures=("amd64",))}


def test_a_shortage_is_temporary_while_the_service_shrinks() -> None:
    specs = service("web", 100, 2, revision="r2", architectures=("amd64",))
    workers = {name: Worker.from_host(name, host) for name, host in hosts(a=460, arm=9000).items()}
    observed = ObservedState(workers, {"a": {"web": "r1"}}, {("web", "a"): Instance("r1", passing=True)})
    claims = ClaimTracker().update(observed, {"a": service("web", 400)}, specs, {})
    plan = plan_placement(replace(observed, claims=claims), desired_services(specs, {}))
    assert (plan.shortages["web"].reason, plan.waiting) == (ShortageReason.MEMORY, {})


class LaggingCluster:
    """Workers that apply each change to their assignments after a random delay."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.claims = rng, ClaimTracker()
        self.sizes = {name: rng.choice((300, 460, 1000, 4000)) for name in ("a", "arm", "b")[: rng.randint(1, 3)]}
        self.workers = {name: Worker.from_host(name, host) for name, host in hosts(**self.sizes).items()}
        self.assigned: Assignments = {}
        self.running: dict[tuple[str, str], ServiceSpec] = {}

    def settle(self, specs: dict[str, ServiceSpec]) -> PlacementPlan:
        """Plan until nothing changes, and check after each step that no worker is overloaded."""
        for _ in range(400):
            observed = ObservedState(
                self.workers,
                {host: {name: spec.revision for name, spec in on_host.items()} for host, on_host in self.assigned.items()},
                {key: Instance(spec.revision, self.workers[key[1]].alive) for key, spec in self.running.items()},
            )
            observed = replace(observed, claims=self.claims.update(observed, self.assigned, specs, {}))
            plan = plan_placement(observed, desired_services(specs, {}))
            self.assigned = apply_actions(self.assigned, plan.actions, specs)
            target = {(name, host): spec for host, on_host in self.assigned.items() for name, spec in on_host.items()}
            if not plan.actions and target == self.running:
                return plan
            used = Counter[str]()
            for key in sorted(target.keys() | self.running.keys()):
                if self.rng.random() < 0.5:
                    self.running.pop(key, None)
                    self.running |= {key: target[key]} if key in target else {}
                if spec := self.running.get(key):
                    used[key[1]] += request_mb(spec)
                    assert not (spec.architectures and key[1] == "arm")
            assert all(used[host] <= size for host, size in self.sizes.items())
        raise AssertionError(f"placement does not settle: {plan.actions}")


def check_random_changes(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311  a reproducible test case
    cluster, specs = LaggingCluster(rng), dict[str, ServiceSpec]()
    kinds: list[dict[str, Any]] = [
        {},
        {},
        {"in_place": True},
        {"in_place": True, "exclusive": True},
        {"network": NetworkMode.HOST, "replicas": Replicas()},
        {"replicas": Replicas(all=True)},
        {"volumes": DATA, "replicas": Replicas()},
        {"volumes": (VolumeMount(source="/srv", target="/srv"),), "replicas": Replicas()},
        {"architectures": ("amd64",)},
    ]
    fields = {name: rng.choice(kinds) for name in "pqrs"}
    for number in range(6):
        for name in rng.sample(sorted(fields), rng.randint(0, 4)):
            memory = rng.choice((None, 100, 200, 400))
            specs |= service(name, memory, rng.randint(1, 4), revision=f"r{number}", **fields[name])
        dead = rng.choice(("", "", "arm", "b"))
        cluster.workers = {name: replace(worker, alive=name != dead) for name, worker in cluster.workers.items()}
        plan = cluster.settle(specs)
        for name, spec in specs.items():
            count = len(cluster.workers.keys() - {dead}) if spec.replicas.all else spec.replicas.min
            revisions = [s.revision for (_, host), s in cluster.running.items() if s.name == name and host != dead]
            assert (revisions == [spec.revision] * count) != (name in plan.waiting), (name, revisions, plan)


@pytest.mark.parametrize("seed", range(40))
def test_no_worker_is_overloaded_and_each_service_is_complete_or_has_a_reason(seed: int) -> None:
    check_random_changes(seed)


@pytest.mark.parametrize(("db", "web", "waiting"), [(300, 100, ["db"]), (100, 300, []), (300, 900, ["db", "web"])])
def test_forecast_updates_a_dependency_first(db: int, web: int, waiting: list[str]) -> None:
    old = service("db", 200) | service("web", 200)
    new = service("db", db, revision="r2") | service("web", web, revision="r2", depends_on=("db",))
    assert sorted(forecast(hosts(a=460), new, {"a": old}).shortages) == waiting
