"""Test that a service with `update: stop-first` stops before it starts on another host."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from nexus_agents.orchestrator.admission import plan_within_limits
from nexus_agents.orchestrator.placement.model import Action, DesiredService, desired_services
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.orchestrator.stale_reports import avoid_stale_hosts
from tests.unit.config.services.keys.test_rollout import parse

from .test_placement_start_first import cluster, plan


def service(count: int = 1, settings: str = "update: stop-first") -> DesiredService:
    spec = replace(parse(web=f"image: app, {settings}").service("web").spec(), revision="r1")
    return desired_services({"web": spec}, {"web": count})["web"]


@pytest.mark.parametrize(
    ("count", "workers", "assigned", "actions"),
    [
        (1, "w1:drained w2", "web@w1", "remove web w1"),
        (1, "w1:drained w2", "web@w1!stopping", ""),
        (1, "w1:drained w2", "", "place web w2"),
        (1, "w1:drained w2", "web@w1!starting", "remove web w1"),
        (1, "w1:drained w2", "web@w1!running", "remove web w1"),
        (1, "w1:drained", "web@w1", ""),
        (1, "w1:downtime", "web@w1", "remove web w1"),
        (1, "w1:drained w2:unreachable", "web@w1", ""),
        (1, "w1:dead w2", "web@w1", "place web w2, remove web w1"),
        (1, "w1:dead w2", "web@w1!stopping", "place web w2"),
        (2, "w1:drained w2", "web@w1 web.2@w1", "remove web.2 w1"),
        (2, "w1:drained w2", "web@w1 web.2@w1!stopping", ""),
        (2, "w1:drained w2", "web@w1", "place web w2"),
        (2, "w1:drained w2", "web@w1 web@w2!starting", ""),
        (2, "w1:drained w2", "web@w1 web@w2!looping", ""),
        (2, "w1:downtime w2", "web@w1 web@w2!looping", "remove web w1"),
        (2, "w1:drained w2", "web@w1 web@w2", "remove web w1"),
        (2, "w1 w2", "web@w1 web.2@w1", "remove web.2 w1"),
        (2, "w1 w2", "web@w1 web.2@w1!stopping", ""),
        (2, "w1 w2", "web@w1", "place web w2"),
    ],
)
def test_steps_of_a_move(count: int, workers: str, assigned: str, actions: str) -> None:
    assert plan(cluster(workers, assigned), service(count)) == actions


@pytest.mark.parametrize(("update", "actions"), [("", "place web w2"), (", update: stop-first", "remove web w1")])
def test_host_network_moves_without_a_gap_by_default(update: str, actions: str) -> None:
    assert plan(cluster("w1:drained w2", "web@w1"), service(settings=f"network: host{update}")) == actions


def test_replica_that_awaits_its_turn_is_not_stuck() -> None:
    result = plan_placement(cluster("w1:drained w2", "web@w1 web.2@w1!stopping"), {"web": service(2)})
    assert not result.drain_blockers["w1"]["web"].stuck


@pytest.mark.parametrize("workers", ["w1 w2", "w1:drained w2"])
def test_replica_stays_on_a_worker_that_cannot_stop_it(workers: str) -> None:
    web = service(settings="network: host, update: stop-first")
    assert plan(avoid_stale_hosts(cluster(workers, "web@w1"), {"web": web}, ["w1"]), web) == ""


@pytest.mark.parametrize(("full", "kinds"), [("w2", []), ("", ["remove"])])
def test_replica_stops_only_if_its_replacement_fits(full: str, kinds: list[str]) -> None:
    def admit(actions: list[Action]) -> object:
        return [a for a in actions if a.host != full], {(a.service, a.host): "full" for a in actions if a.host == full}

    result = plan_within_limits(cluster("w1:drained w2", "web@w1"), {"web": service()}, Mock(admit=admit))
    assert [action.kind for action in result.actions] == kinds
