"""Tests of placement backoff: when a service avoids a worker, for how long, and where it runs instead."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nexus_agents.orchestrator.placement.backoff import (
    BACKOFF_DURATION,
    EARLY_RETRY,
    MAX_FAILURES,
    MAX_PER_SERVICE,
    MISSING_VERSION_TIMEOUT,
    START_TIMEOUT,
    BackoffTracker,
)
from nexus_agents.orchestrator.placement.model import Action, DesiredService, Instance, ObservedState, Worker
from nexus_agents.orchestrator.placement.model import desired_services as from_specs
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import CheckKind, HealthCheck
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.placements import action_texts, desired_services, observed

HOSTS = ("w1", "w2", "w3", "w4", "w5")
REASON = "crashed 5 times without passing: Address already in use"
LOOPING = Instance("r1", False, InstanceState.CRASH_LOOP, MAX_FAILURES, REASON)


def make_state(workers: str, assigned: str, **instances: Instance) -> ObservedState:
    """Return an observed state. Each keyword argument sets the instance of web on that host."""
    state = observed(workers, assigned)
    return replace(state, instances={**state.instances, **{("web", host): i for host, i in instances.items()}})


def plan_actions(
    tracker: BackoffTracker, cluster: ObservedState, services: str = "web=1", now: float = 0.0, wall: float = 1e9
) -> list[str]:
    """Update the tracker and plan once, like one cycle of the primary."""
    desired = desired_services(services)
    tracker.update(cluster, desired, now, wall)
    return action_texts(plan_placement(replace(cluster, backoffs=tracker.reasons()), desired).actions)


def test_max_failures_moves_the_instance_to_another_worker() -> None:
    """Both actions include the worker's reason."""
    tracker, cluster = BackoffTracker(), make_state("w1 w2", "web@w1", w1=LOOPING)
    assert plan_actions(tracker, cluster) == ["place web w2", "remove web w1"]
    plan = plan_placement(replace(cluster, backoffs=tracker.reasons()), desired_services("web=1"))
    assert [a.reason for a in plan.actions] == [f"w1 cannot run it ({REASON})", f"the worker cannot run it ({REASON})"]


def test_instance_soon_leaves_every_worker_that_lacks_its_version() -> None:
    tracker, lacking = BackoffTracker(), Instance("", False, InstanceState.WAITING, lacks_version=True)
    for step, (host, successor) in enumerate(pairwise(HOSTS)):
        cluster, now = make_state(" ".join(HOSTS), f"web@{host}?", **{host: lacking}), 10.0 * step
        assert plan_actions(tracker, cluster, now=now) == []
        assert plan_actions(tracker, cluster, now=now + MISSING_VERSION_TIMEOUT) == [
            f"place web {successor}",
            f"remove web {host}",
        ]
    cluster = make_state(" ".join(HOSTS), "web@w5?", w5=lacking)
    assert [plan_actions(tracker, cluster, now=now) for now in (50.0, 60.0, 70.0)] == [[]] * 3  # no worker has it


def test_instance_that_fails_only_its_route_stays() -> None:
    tracker, cluster = BackoffTracker(), make_state("w1 w2", "web@w1?", w1=Instance("r1", False, awaits_route=True))
    assert [plan_actions(tracker, cluster, now=now) for now in (0.0, 10 * START_TIMEOUT)] == [[], []]


def test_fewer_failures_do_not_move_the_instance() -> None:
    assert (
        plan_actions(BackoffTracker(), make_state("w1 w2", "web@w1", w1=replace(LOOPING, failures=MAX_FAILURES - 1))) == []
    )


@pytest.mark.parametrize(
    ("instance", "reason"),
    [
        (Instance("r1", False, InstanceState.RUNNING, 0, "its check: 503"), "not ready for 60 s: its check: 503"),
        (Instance("r1", False, InstanceState.STARTING), "not ready for 60 s: it is starting"),
        (Instance("r1", False), "not ready for 60 s: its check is failing"),
        (None, "not ready for 60 s: its worker does not report it"),
    ],
)
def test_start_timeout_moves_the_instance(instance: Instance | None, reason: str) -> None:
    """The timeout uses the primary's clock, so it also applies if the worker reports nothing."""
    tracker, cluster = BackoffTracker(), make_state("w1 w2", "web@w1?", **({"w1": instance} if instance else {}))
    assert plan_actions(tracker, cluster, now=100.0) == []
    assert plan_actions(tracker, cluster, now=100.0 + START_TIMEOUT - 1) == []
    assert plan_actions(tracker, cluster, now=100.0 + START_TIMEOUT) == ["place web w2", "remove web w1"]
    assert tracker.reasons() == {("web", "w1"): reason}


def test_start_period_extends_the_start_timeout() -> None:
    specs = {"web": make_spec(check=HealthCheck(kind=CheckKind.TTL, start_period=300.0))}
    desired, tracker = from_specs(specs, {}), BackoffTracker()
    cluster = make_state("w1 w2", "web@w1", w1=Instance("r1", False, InstanceState.STARTING))
    for now, backoff_count in ((0.0, 0), (300.0 + START_TIMEOUT - 1, 0), (300.0 + START_TIMEOUT, 1)):
        tracker.update(cluster, desired, now, 1e9)
        assert len(tracker.reasons()) == backoff_count


@pytest.mark.parametrize(("state", "timeout"), [(InstanceState.STARTING, 300.0), (InstanceState.WAITING, START_TIMEOUT)])
def test_busy_instance_is_not_moved_before_restart_after(state: InstanceState, timeout: float) -> None:
    desired, tracker = from_specs({"web": make_spec(restart_after=300.0)}, {}), BackoffTracker()
    cluster = make_state("w1 w2", "web@w1", w1=Instance("r1", False, state))
    for now, backoff_count in ((0.0, 0), (timeout - 1, 0), (timeout, 1)):
        tracker.update(cluster, desired, now, 1e9)
        assert len(tracker.reasons()) == backoff_count


def test_timeout_on_most_workers_at_once_moves_nothing() -> None:
    """A cluster-wide cause, such as lost tokens, is not specific to a worker. Reported failures still count."""
    failing = Instance("r1", False)
    cluster = make_state("w1 w2 w3", "web@w1 web@w2", w1=failing, w2=failing)
    tracker = BackoffTracker()
    assert [plan_actions(tracker, cluster, "web=2", now=now) for now in (0.0, START_TIMEOUT, 10 * START_TIMEOUT)] == [
        [],
        [],
        [],
    ]
    assert plan_actions(
        tracker, make_state("w1 w2 w3", "web@w1 web@w2", w1=LOOPING, w2=failing), "web=2", now=10 * START_TIMEOUT
    ) == [
        "place web w3",
        "remove web w1",
    ]
    assert plan_actions(BackoffTracker(), make_state("w1 w2 w3", "web@w1", w1=failing)) == []


def test_passing_check_resets_the_start_timeout() -> None:
    tracker, down = BackoffTracker(), make_state("w1 w2", "web@w1", w1=Instance("r1", False, InstanceState.STARTING))
    assert plan_actions(tracker, down, now=0.0) == []
    assert plan_actions(tracker, make_state("w1 w2", "web@w1"), now=START_TIMEOUT - 1) == []
    assert plan_actions(tracker, down, now=START_TIMEOUT + 1) == []


def test_image_pull_has_no_start_timeout() -> None:
    tracker, cluster = BackoffTracker(), make_state("w1 w2", "web@w1", w1=Instance("r1", False, InstanceState.PULLING))
    assert [plan_actions(tracker, cluster, now=now) for now in (0.0, 10 * START_TIMEOUT)] == [[], []]


@pytest.mark.parametrize(
    ("final_state", "reasons"), [("pull-failed", ["not ready for 60 s: no such image"]), ("starting", [])]
)
def test_pull_retries_do_not_reset_the_start_timeout(final_state: str, reasons: list[str]) -> None:
    """Otherwise the instance would never move. After a successful pull, the start has its own timeout."""
    tracker = BackoffTracker()
    for cycle, state in enumerate(("pull-failed", "pulling", "pull-failed", "pulling", final_state)):
        plan_actions(
            tracker,
            make_state("w1 w2", "web@w1", w1=Instance("", False, InstanceState(state), 0, "no such image")),
            now=15.0 * cycle,
        )
    assert list(tracker.reasons().values()) == reasons


def test_failing_instance_stays_until_another_worker_is_available() -> None:
    tracker, cluster = BackoffTracker(), make_state("w1 w2:dead", "web@w1", w1=LOOPING)
    assert plan_actions(tracker, cluster) == []
    [note] = plan_placement(replace(cluster, backoffs=tracker.reasons()), desired_services("web=1")).notes
    assert note == f"web stays on w1, which cannot run it ({REASON}), until it is ready on another worker"
    assert plan_actions(tracker, make_state("w1 w2", "web@w1", w1=LOOPING)) == ["place web w2", "remove web w1"]


def test_backed_off_worker_is_used_as_a_last_resort() -> None:
    """A replica never moves from one backed-off worker to another."""
    tracker = BackoffTracker()
    plan_actions(tracker, make_state("w1 w2", "web@w1", w1=LOOPING))
    assert plan_actions(tracker, make_state("w1 w2:dead", "web@w2")) == ["place web w1", "remove web w2"]
    tracker = BackoffTracker()
    tracker.load(
        kv_view(
            {keys.PLACEMENT_FAILURES: {"web": {h: {"revision": "r1", "until": 2e9, "reason": "x"} for h in ("w1", "w2")}}}
        ).mapping(keys.PLACEMENT_FAILURES)
    )
    assert plan_actions(tracker, make_state("w1 w2", "web@w1", w1=LOOPING)) == []


def test_replicas_all_service_is_not_moved() -> None:
    assert plan_actions(BackoffTracker(), make_state("w1 w2", "web@w1 web@w2", w1=LOOPING), "web=all") == []


def test_service_that_fails_everywhere_stops_moving() -> None:
    """After MAX_PER_SERVICE workers, the service itself is taken to be the cause."""
    tracker, cluster = BackoffTracker(), make_state("w1 w2 w3 w4", "web@w1", w1=LOOPING)
    for host in HOSTS[1 : MAX_PER_SERVICE + 1]:
        assert plan_actions(tracker, cluster)[0] == f"place web {host}"
        cluster = make_state("w1 w2 w3 w4", f"web@{host}", **{host: LOOPING})
    assert plan_actions(tracker, cluster) == []
    assert len(tracker.reasons()) == MAX_PER_SERVICE


@pytest.mark.parametrize(("workers", "old"), [(2, 1), (3, 1), (3, 2), (4, 2), (5, 1)])
def test_revision_that_always_fails_never_replaces_an_old_instance(workers: int, old: int) -> None:
    """This also holds after its backoffs expire, and the notes give the reason."""
    hosts, tracker = HOSTS[:workers], BackoffTracker()
    desired = {"web": DesiredService("web", "r1", old)}
    assigned: dict[str, dict[str, str]] = {h: {"web": "r0"} for h in hosts[:old]}
    notes = set[str]()
    for cycle in range(100):
        instances = {("web", h): LOOPING if o["web"] == "r1" else Instance("r0", True) for h, o in assigned.items() if o}
        state = ObservedState({h: Worker(h, True) for h in hosts}, {h: dict(o) for h, o in assigned.items()}, instances)
        tracker.update(state, desired, cycle * 10.0, 1e9 + cycle * 10)
        plan = plan_placement(replace(state, backoffs=tracker.reasons()), desired)
        notes.update(plan.notes)
        _apply(assigned, plan.actions)
        assert [assigned[h] for h in hosts[:old]] == [{"web": "r0"}] * old
    assert any(REASON in note or "is waiting for" in note for note in notes)


def test_revision_that_is_ready_somewhere_is_updated_in_place() -> None:
    """A ready instance shows that the worker was the cause of the failure."""
    tracker = BackoffTracker()
    tracker.load(
        kv_view({keys.PLACEMENT_FAILURES: {"web": {"w3": {"revision": "r1", "until": 2e9, "reason": "x"}}}}).mapping(
            keys.PLACEMENT_FAILURES
        )
    )
    assert plan_actions(tracker, make_state("w1 w2 w3", "web@w1 web@w2:r0"), "web=2") == ["replace web w2"]
    assert plan_actions(tracker, make_state("w1 w2 w3", "web@w1:r0 web@w2:r0"), "web=2") == []


def test_backoff_ends_after_its_duration_or_with_a_new_revision() -> None:
    """It also survives a failover."""
    tracker, moved = BackoffTracker(), make_state("w1 w2 w3", "web@w2")
    plan_actions(tracker, make_state("w1 w2 w3", "web@w1", w1=LOOPING), wall=1e9)
    successor = BackoffTracker()
    successor.load(kv_view({keys.PLACEMENT_FAILURES: tracker.dump()}).mapping(keys.PLACEMENT_FAILURES))
    assert successor.reasons() == {("web", "w1"): REASON}
    assert plan_actions(successor, moved, "web=2", wall=1e9 + BACKOFF_DURATION - 1) == ["place web w3"]
    assert successor.update(moved, desired_services("web=2"), 0.0, 1e9 + BACKOFF_DURATION)
    assert successor.dump() == {}
    assert tracker.update(moved, desired_services("web:r2=1"), 0.0, 1e9)
    assert tracker.dump() == {}


@pytest.mark.parametrize("until", [1e9 + 1e7, float("inf"), 10**400])
def test_backoff_from_a_clock_that_was_ahead_is_capped(until: Any) -> None:
    """It lasts at most BACKOFF_DURATION on the new primary's clock."""
    tracker, moved = BackoffTracker(), make_state("w1 w2", "web@w2")
    tracker.load(
        kv_view({keys.PLACEMENT_FAILURES: {"web": {"w1": {"revision": "r1", "until": until, "reason": "x"}}}}).mapping(
            keys.PLACEMENT_FAILURES
        )
    )
    tracker.update(moved, desired_services("web=1"), 0.0, 1e9)
    assert to_data(tracker.dump()) in (
        {},
        {"web": {"w1": {"revision": "r1", "until": 1e9 + BACKOFF_DURATION, "reason": "x"}}},
    )
    tracker.update(moved, desired_services("web=1"), 0.0, 1e9 + BACKOFF_DURATION)
    assert tracker.dump() == {}


def test_backoff_is_cleared_when_the_instance_becomes_ready() -> None:
    tracker = BackoffTracker()
    plan_actions(tracker, make_state("w1 w2:dead", "web@w1", w1=LOOPING))
    assert tracker.reasons()
    assert plan_actions(tracker, make_state("w1 w2", "web@w1")) == []
    assert tracker.reasons() == {}


@pytest.mark.parametrize(
    "stored",
    [None, [], "x", {"web": 1}, {"web": {"w1": None}}, {"web": {"w1": {"revision": "r1", "until": "soon", "reason": ""}}}],
)
def test_corrupt_stored_backoffs_are_read_as_empty(stored: Any) -> None:
    tracker = BackoffTracker()
    tracker.load(kv_view({keys.PLACEMENT_FAILURES: stored}).mapping(keys.PLACEMENT_FAILURES))
    assert tracker.dump() == {}


@settings(deadline=None)
@given(st.data())
def test_all_replicas_converge_on_working_workers(data: st.DataObject) -> None:
    """Requires at most MAX_PER_SERVICE broken workers and enough others. No serving instance is ever removed."""
    hosts = HOSTS[: data.draw(st.integers(3, 5))]
    broken = data.draw(st.sets(st.sampled_from(hosts), max_size=MAX_PER_SERVICE))
    count = data.draw(st.integers(1, len(hosts) - len(broken)))
    desired = {"web": DesiredService("web", "r1", count)}
    workers = {h: Worker(h, True) for h in hosts}
    assigned: dict[str, dict[str, str]] = {}
    tracker, steps = BackoffTracker(), 0
    for cycle in range(20):
        instances = {("web", h): LOOPING if h in broken else Instance("r1", True) for h, o in assigned.items() if "web" in o}
        state = ObservedState(workers, {h: dict(o) for h, o in assigned.items()}, instances)
        tracker.update(state, desired, float(cycle), 1e9)
        actions = plan_placement(replace(state, backoffs=tracker.reasons()), desired).actions
        assert not [a for a in actions if a.kind == "remove" and a.host not in broken]
        _apply(assigned, actions)
        steps += len(actions)
        if not actions:
            break
    serving = [h for h, o in assigned.items() if "web" in o and h not in broken]
    assert len(serving) == count
    assert steps <= count + 3 * len(broken)


def _apply(assigned: dict[str, dict[str, str]], actions: tuple[Action, ...]) -> None:
    for action in actions:
        if action.kind == "remove":
            del assigned[action.host][action.service]
        else:
            assigned.setdefault(action.host, {})[action.service] = action.revision


def test_slow_stop_of_the_previous_process_does_not_move_the_instance() -> None:
    tracker = BackoffTracker()
    for now, state in ((0, InstanceState.STOPPING), (100, InstanceState.STOPPING), (101, InstanceState.STARTING)):
        assert plan_actions(tracker, make_state("w1 w2", "web@w1", w1=Instance("r1", False, state)), now=now) == []


@pytest.mark.parametrize(
    ("assigned", "is_retried"), [("web@w1 web.2@w1", True), ("web@w1 web@w3", False), ("web@w1", False)]
)
def test_host_is_retried_early_once_if_all_replicas_share_another(assigned: str, is_retried: bool) -> None:
    tracker, cluster = BackoffTracker(), make_state("w1 w2 w3", assigned)

    def is_avoided(wall: float) -> bool:
        tracker.update(cluster, desired_services("web=2"), 0.0, wall)
        return bool(tracker.reasons())

    tracker.add("web", "r1", "w2", REASON, 0.0)
    assert (is_avoided(EARLY_RETRY - 1), is_avoided(EARLY_RETRY)) == (True, not is_retried)
    tracker.add("web", "r1", "w2", REASON, EARLY_RETRY)
    assert is_avoided(3 * EARLY_RETRY)
