"""Tests of placement for services with volumes, which may run only on the host that has their data."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nexus_agents.common.consul import parse_view
from nexus_agents.orchestrator.placement.backoff import START_TIMEOUT, BackoffTracker
from nexus_agents.orchestrator.placement.model import Action, DesiredService, Instance, ObservedState, VolumePlacement
from nexus_agents.orchestrator.placement.model import desired_services as from_specs
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.orchestrator.volume_store import (
    backfill_operations,
    find_volume_copies,
    limit_actions,
    placement_operations,
    read_volume_placements,
)
from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import Replicas, VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.placements import action_texts, desired_services, observed


def with_volumes(text: str) -> dict[str, DesiredService]:
    """Parse `db=1/zone=a+data+logs`: the notation of `desired_services`, with `+volume` suffixes."""
    services = {}
    for word in text.split():
        service, *volumes = word.split("+")
        services |= {
            n: replace(s, volumes=tuple(volumes), in_place=bool(volumes)) for n, s in desired_services(service).items()
        }
    return services


def make_state(workers: str, assigned: str, placements: str) -> ObservedState:
    """Return an observed state. `placements` is written as `data@w1`, or as `data@w1!moving` for a held volume."""
    parsed = {}
    for word in placements.split():
        volume, _, location = word.partition("@")
        host, _, hold = location.partition("!")
        parsed[volume] = VolumePlacement(host, hold or None, 7)
    return replace(observed(workers, assigned), volume_placements=parsed)


# description: (workers, assignments, volume placements, desired services, expected actions, expected notes)
CASES: dict[str, tuple[str, str, str, str, list[str], list[str]]] = {
    # first placement
    "a new volume follows normal placement": ("w1 w2", "a@w1", "", "a=1 db=1+data", ["place db w2"], []),
    "services that share a volume are placed together in one plan": (
        "w1 w2 w3",
        "",
        "",
        "app=1+up a=1 db=1+data+up job=1+data",
        ["place a w1", "place app w2", "place db w2", "place job w2"],
        [],
    ),
    "the host must have the labels of all sharing services": (
        "w1:disk=ssd w2:zone=a:disk=ssd w3:zone=a",
        "",
        "",
        "app=1/disk=ssd+up db=1/zone=a+up",
        ["place app w2", "place db w2"],
        [],
    ),
    "no host has the labels of all sharing services": (
        "w1:disk=ssd w2:zone=a",
        "",
        "",
        "app=1/disk=ssd+up db=1/zone=a+up",
        [],
        [
            f"{name}: 1 of 1 waiting for a worker: none has the labels of all services that share its volumes"
            for name in ("app", "db")
        ],
    ),
    "a new user of a volume goes to its host": (
        "w1 w2",
        "db@w2",
        "data@w2",
        "db=1+data job=1+data+new",
        ["place job w2"],
        [],
    ),
    "a service that gains a volume stays on its host": ("w1 w2 w3", "db@w3", "", "db:r2=1+data", ["replace db w3"], []),
    # existing volumes
    "updated in place although other workers are free": (
        "w1 w2 w3",
        "db@w1",
        "data@w1",
        "db:r2=1+data",
        ["replace db w1"],
        [],
    ),
    "neither load nor labels move the service": (
        "w1 w2:disk=ssd",
        "db@w1 a@w1 b@w1",
        "data@w1",
        "a=1 b=1 db=1/disk=ssd+data",
        [],
        ["db stays on w1, which has its data and lacks disk=ssd: inv volume.move"],
    ),
    "a flapping volume host is still used": (
        "w1:flaps w2",
        "",
        "data@w1",
        "db=1+data",
        ["place db w1"],
        ["w1 is flapping: other workers are preferred"],
    ),
    "scaled to zero: the instance is removed": ("w1 w2", "db@w1", "data@w1", "db=0+data", ["remove db w1"], []),
    "scaled up from zero: returns to the volume host": ("w1 w2", "", "data@w2", "db=1+data", ["place db w2"], []),
    # drained
    "a drained volume host keeps its instance but starts no new one": (
        "w1:drained w2",
        "db@w1",
        "data@w1",
        "db:r2=1+data job=1+data",
        ["replace db w1"],
        ["job is waiting for w1, which has its data and is drained"],
    ),
    "no new volume on a drained host": ("w1:drained w2", "a@w2", "", "a=1 db=1+data", ["place db w2"], []),
    "drained with downtime: the service stops and waits": (
        "w1:downtime w2",
        "db@w1",
        "data@w1",
        "db=1+data",
        ["remove db w1"],
        ["db is waiting for w1, which has its data and is drained"],
    ),
    "paused volume host: no update": ("w1:paused w2", "db@w1", "data@w1", "db:r2=1+data", [], []),
    "paused volume host: no new instance": (
        "w1:paused w2",
        "",
        "data@w1",
        "db=1+data",
        [],
        ["db is waiting for w1, which has its data and is paused"],
    ),
    # unavailable volume host
    "dead volume host: the service waits and stays assigned": (
        "w1:dead w2",
        "db@w1",
        "data@w1",
        "db=1+data",
        [],
        ["db is waiting for w1, which has its data"],
    ),
    "dead volume host: a new revision is not placed elsewhere": (
        "w1:dead w2",
        "db@w1",
        "data@w1",
        "db:r2=1+data",
        [],
        ["db is waiting for w1, which has its data"],
    ),
    "removed volume host: the service is unassigned and waits": (
        "w2",
        "db@w1",
        "data@w1",
        "db=1+data",
        ["remove db w1"],
        ["db is waiting for w1, which has its data and is not in the cluster"],
    ),
    "dead host without a stored placement: the service waits": (
        "w1:dead w2",
        "db@w1",
        "",
        "db=1+data",
        [],
        ["db is waiting for w1, which has its data"],
    ),
    # operator actions
    "held volume: all its services are unassigned": (
        "w1 w2",
        "db@w1 job@w1 web@w1",
        "data@w1!moving",
        "db=1+data job=1+data web=1",
        ["remove db w1", "remove job w1"],
        ["db is waiting: its volume data is held: moving", "job is waiting: its volume data is held: moving"],
    ),
    "moved volume: the service follows": ("w1 w2", "", "data@w2", "db=1+data", ["place db w2"], []),
    "moved volume: the old instance is removed first": ("w1 w2", "db@w1", "data@w2", "db=1+data", ["remove db w1"], []),
    "volumes on two hosts: nothing changes": (
        "w1 w2",
        "db@w1",
        "data@w1 logs@w2",
        "db:r2=1+data+logs",
        [],
        ["db is waiting: its volumes are on different hosts (data on w1, logs on w2): inv volume.move"],
    ),
    "corrupt placement: nothing changes": (
        "w1 w2",
        "db@w1",
        "data@",
        "db:r2=1+data",
        [],
        ["db is waiting: its volume's placement in Consul (nexus/volumes/) is invalid"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_plan_has_the_expected_actions_and_notes(name: str) -> None:
    workers, assigned, placements, desired, actions, notes = CASES[name]
    plan = plan_placement(make_state(workers, assigned, placements), with_volumes(desired))
    assert action_texts(plan.actions) == actions
    assert list(plan.notes) == notes


def test_service_starts_only_after_it_stopped_on_the_old_host() -> None:
    """It also waits for services that share its volume. This short wait is not listed in `waiting`."""
    before = make_state("w1 w2 w3:dead", "", "data@w2")
    for name in ("db", "job"):
        lingering = replace(before, instances={(name, "w1"): Instance("r1", True)})
        plan = plan_placement(lingering, with_volumes("db=1+data job=0+data"))
        assert (plan.actions, plan.waiting) == ((), {})
        assert plan.notes == (f"db is waiting for {name} on w1 to stop, because its data is on w2",)
    dead = replace(before, instances={("db", "w3"): Instance("r1", True)})  # a dead worker's report is never updated
    assert action_texts(plan_placement(dead, with_volumes("db=1+data")).actions) == ["place db w2"]


def test_blocked_service_is_listed_as_waiting_with_a_reason() -> None:
    """Status and events use the reason. The summary counts the replica as missing."""
    plan = plan_placement(make_state("w1:dead w2", "db@w1 web@w2", "data@w1"), with_volumes("db=1+data web=1"))
    assert plan.waiting == {"db": "is waiting for w1, which has its data"}
    assert plan.summary == "db 0/1 (1 waiting for a worker), web 1/1"


def test_in_place_service_gets_no_extra_instance() -> None:
    """Without a volume, it can still move away from a dead worker."""
    services = {n: replace(s, in_place=True) for n, s in desired_services("web:r2=1").items()}
    assert action_texts(plan_placement(observed("w1 w2", "web@w1"), services).actions) == ["replace web w1"]
    assert action_texts(plan_placement(observed("w1:dead w2", "web@w1"), services).actions) == [
        "place web w2",
        "remove web w1",
    ]


def test_service_with_a_volume_gets_no_backoff() -> None:
    tracker, state = BackoffTracker(), make_state("w1 w2", "db@w1!looping", "data@w1")
    for at in (0.0, START_TIMEOUT + 1):
        assert not tracker.update(state, with_volumes("db=1+data"), at, at)
    assert tracker.reasons() == {}


def test_only_named_unshared_volumes_pin_a_service() -> None:
    """A service with `replicas: all` is never pinned."""
    volumes = tuple(VolumeMount(source=s, target="/x", shared=s == "nfs") for s in ("logs", "data", "nfs", "/srv"))
    one = make_spec(volumes=volumes, in_place=True)
    every = replace(one, replicas=Replicas(all=True, min=0))
    desired = from_specs({"one": one, "every": every}, {})
    assert (desired["one"].volumes, desired["one"].in_place) == (("data", "logs"), True)
    assert (desired["every"].volumes, desired["every"].in_place) == ((), True)


# Writes to Consul


def value(operation: Mapping[str, Any]) -> Any:
    return json.loads(base64.b64decode(operation["Value"]))


def test_placement_creates_new_volume_keys_and_checks_existing_ones() -> None:
    """A volume shared by two services is created once. A removal needs no operation."""
    services = with_volumes("app=1+up db=1+data+up job=1+data web=1")
    placed = [Action("place", name, "w2", "r1", "") for name in ("db", "job", "web")]
    actions = [*placed, Action("remove", "app", "w1", "r1", "")]
    operations = placement_operations(actions, services, {"data": VolumePlacement("w2", None, 41)})
    assert operations[0] == {"Verb": "check-index", "Key": keys.VOLUMES.of("data"), "Index": 41}
    assert [(o["Verb"], o["Key"], o["Index"], value(o)) for o in operations[1:]] == [
        ("cas", keys.VOLUMES.of("up"), 0, {"host": "w2", "hold": None})
    ]


def test_missing_volume_placement_is_backfilled() -> None:
    """Only if the desired revision of the service runs on exactly one host."""
    services = with_volumes("db=1+data job:r2=1+logs")
    assert [value(o)["host"] for o in backfill_operations(make_state("w1 w2", "db@w2 job@w1", ""), services)] == ["w2"]
    assert backfill_operations(make_state("w1 w2", "db@w1 db@w2", ""), services) == []
    assert backfill_operations(make_state("w1 w2", "db@w2", "data@w2"), services) == []


def test_limit_actions_fits_the_transaction_size() -> None:
    """Each action needs operations for its assignment, event and volumes. At least one action is always returned."""
    services = with_volumes(" ".join(f"s{n}=1" + "".join(f"+v{n}-{v}" for v in range(16)) for n in range(5)))
    actions = [Action("place", name, "w1", "r1", "") for name in services]
    assert [len(limit_actions(actions, services, {}, limit)) for limit in (18, 57, 200)] == [1, 3, 5]


@pytest.mark.parametrize("stored", [[1], "x", None, {}, {"host": 7}])
def test_corrupt_volume_placement_has_an_unknown_host(stored: Any) -> None:
    """It must not be treated as a new volume."""
    entry = {
        "Key": keys.VOLUMES.of("data"),
        "Value": base64.b64encode(json.dumps(stored).encode()).decode(),
        "ModifyIndex": 9,
    }
    assert read_volume_placements(parse_view([entry])) == {"data": VolumePlacement("", None, 9)}


def test_hold_is_read_with_its_reason() -> None:
    """A malformed hold still counts as a hold."""
    holds = []
    for hold in (None, {"reason": "moving to w2", "since": 1}, {"since": 1}, "x"):
        text = base64.b64encode(json.dumps({"host": "w1", "hold": hold}).encode()).decode()
        holds.append(
            read_volume_placements(parse_view([{"Key": keys.VOLUMES.of("a.b"), "Value": text, "ModifyIndex": 1}]))[
                "a.b"
            ].hold
        )
    assert holds == [None, "moving to w2", "", '"x"']


HOSTS = ("w1", "w2", "w3", "w4")


@settings(deadline=None)
@given(st.data())
def test_service_never_runs_away_from_its_volume(data: st.DataObject) -> None:
    """Covers failures, updates, holds and moves. Once all workers are alive, each service runs on its volume's host."""
    texts = [
        "db=1+data",
        "db:r2=1+data",
        "db=1+data job=1+data+logs",
        "job=1+logs",
        "db=0+data job=1+data",
        "db=1/zone=a+data",
    ]
    assigned: dict[str, dict[str, str]] = {}
    placements: dict[str, VolumePlacement] = {}

    def step(alive: set[str], services: dict[str, DesiredService]) -> bool:
        workers = " ".join(f"{h}:zone=a" if h in alive else f"{h}:dead" for h in HOSTS)
        running = {(s, h): Instance(r, True) for h, revisions in assigned.items() for s, r in revisions.items()}
        state = ObservedState(
            observed(workers).workers, {h: dict(o) for h, o in assigned.items()}, running, {}, dict(placements)
        )
        plan = plan_placement(state, services)
        for action in plan.actions:
            if action.kind == "remove":
                del assigned[action.host][action.service]
                continue
            assert action.host in alive
            for volume in services[action.service].volumes:
                placement = placements.setdefault(volume, VolumePlacement(action.host))
                assert (placement.host, placement.hold) == (action.host, None)
            assigned.setdefault(action.host, {})[action.service] = action.revision
        return bool(plan.actions)

    services = with_volumes(data.draw(st.sampled_from(texts)))
    for _ in range(data.draw(st.integers(1, 12))):
        services = with_volumes(data.draw(st.sampled_from(texts)))
        if placements and data.draw(st.booleans()):  # the operator moves only held volumes, all related ones together
            hold, host = data.draw(st.sampled_from([None, "moving"])), data.draw(st.sampled_from(HOSTS))
            idle = not any(assigned.values())
            placements |= {v: VolumePlacement(host if h.hold and idle else h.host, hold) for v, h in placements.items()}
        step(data.draw(st.sets(st.sampled_from(HOSTS))), services)
    placements |= {v: VolumePlacement(h.host) for v, h in placements.items()}
    for _ in range(9):
        if not step(set(HOSTS), services):
            break
    for name, service in services.items():
        hosts = {h for h, revisions in assigned.items() if name in revisions}
        assert len(hosts) == service.count or len({placements[v].host for v in service.volumes}) > 1


@pytest.mark.parametrize(
    ("workers", "assigned", "copies", "desired", "actions"),
    [
        ("w2 w3:zone=a", "db@w2", "w2", "db:r2=1/zone=a+data", ["replace db w2"]),
        ("w2 w3:zone=a", "", "w2", "db=1/zone=a+data", ["place db w3"]),  # the worker's own marker is not sufficient
        ("w1 w2:dead", "", "w2", "db:r2=1+data", []),
        ("w1 w2:host=w2", "", "w2", "db=1/host=w2+data", ["place db w2"]),
        ("w1 w2 w3:zone=a", "db@w1 db@w2 db@w3", "", "db=1/zone=a+data", ["remove db w1", "remove db w2"]),
        ("w1 w2", "db@w2", "w1 w2", "db=1+data", []),
        ("w1:dead w2", "", "w1 w2", "db=1+data", ["place db w2"]),
    ],
)
def test_change_from_replicas_all_to_one_prefers_a_host_with_data(
    workers: str, assigned: str, copies: str, desired: str, actions: list[str]
) -> None:
    state = replace(make_state(workers, assigned, ""), volume_copies={"data": copies.split()})
    assert action_texts(plan_placement(state, with_volumes(desired)).actions) == actions


@pytest.mark.parametrize(("everywhere", "hosts"), [(True, {"w1", "w2"}), (False, {"w2"})])
def test_volume_copies_come_from_markers_and_assignments(everywhere: bool, hosts: set[str]) -> None:
    """With `replicas: all`, an assignment counts as a copy even if the worker has written no marker."""
    spec = make_spec("db", replicas=Replicas(all=everywhere), volumes=(VolumeMount(source="data", target="/x"),))
    assert find_volume_copies(
        keys.VOLUME_MARKERS.names_in([keys.VOLUME_MARKERS.of("w1", "data"), keys.REPORTS.prefix("w3") + "other"]),
        {"w2": {"db": spec}},
    ) == {"data": hosts}


def test_a_marker_alone_neither_attracts_a_service_nor_is_ignored() -> None:
    """It may be forged to obtain the service's secrets, or it may mark the only copy of the data."""
    state = replace(make_state("w1 w2", "", ""), volume_copies={"data": ["w2"]})
    plan = plan_placement(state, with_volumes("db=1+data"))
    assert plan.actions == ()
    assert "w2" in plan.waiting["db"]
