"""Table-driven tests of the placement planner."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.orchestrator.placement.model import Action, Instance
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.protocol.hosts import RemainingReason, RemainingService
from nexus_agents.protocol.reports import InstanceState
from tests.support.samples.placements import action_texts, desired_services, observed

# description: (workers, assignments, desired services, expected actions, expected notes)
CASES: dict[str, tuple[str, str, str, list[str], list[str]]] = {
    # first placement, spread
    "all replicas are placed at once, by name": ("w3 w2 w1", "", "web=2", ["place web w1", "place web w2"], []),
    "the least loaded workers are preferred": (
        "w1 w2 w3",
        "a@w1 b@w1 a@w2",
        "a=2 b=1 web=2",
        ["place web w3", "place web w2"],
        [],
    ),
    "placements in the same plan count as load": (
        "w1 w2",
        "",
        "a=1 b=1 c=1",
        ["place a w1", "place b w2", "place c w1"],
        [],
    ),
    "services being removed do not count as load": ("w1 w2", "old@w1", "web=1", ["remove old w1", "place web w1"], []),
    "replicas all: one instance per worker": ("w1 w2 w3", "web@w2", "web=all", ["place web w1", "place web w3"], []),
    # fewest moves
    "healthy instances are not rebalanced": ("w1 w2 w3", "a@w1 b@w1 c@w1", "a=1 b=1 c=1", [], []),
    "a returning worker gets no existing replica": ("w1 w2 w3", "a@w1 b@w1 a@w2 b@w2", "a=2 b=2", [], []),
    "a returning worker gets a missing replica": ("w1 w2 w3", "a@w1 b@w1 a@w2 b@w2", "a=3 b=2", ["place a w3"], []),
    "a failing instance is left to its worker": ("w1 w2 w3", "web@w1 web@w2!failed", "web=2", [], []),
    # no healthy worker, and too few
    "no worker is alive": ("w1:dead w2:dead", "", "web=2", [], ["web: 2 of 2 waiting for a worker: no worker is alive"]),
    "an empty list of workers changes nothing": (
        "",
        "web@w1 old@w2",
        "web=1",
        [],
        ["the cluster has no workers: nothing was changed"],
    ),
    "more replicas than workers": (
        "w1 w2",
        "",
        "web=5",
        ["place web w1", "place web w2"],
        ["web: 3 of 5 waiting for a worker: every eligible worker already has one"],
    ),
    # flapping
    "a flapping worker is chosen last": (
        "w1:flaps w2 w3",
        "a@w2 b@w2 a@w3 b@w3",
        "a=2 b=2 web=2",
        ["place web w2", "place web w3"],
        ["w1 is flapping: other workers are preferred"],
    ),
    "a flapping worker is used if no other is free": (
        "w1:flaps w2",
        "web@w2",
        "web=2",
        ["place web w1"],
        ["w1 is flapping: other workers are preferred"],
    ),
    "a flapping worker keeps its instances": (
        "w1:flaps w2 w3",
        "web@w1",
        "web=1",
        [],
        ["w1 is flapping: other workers are preferred"],
    ),
    "a rolling update does not move a replica to a flapping worker": (
        "w1 w2 w3:flaps",
        "web@w1 web@w2",
        "web:r2=2",
        ["replace web w1"],
        ["w3 is flapping: other workers are preferred"],
    ),
    "a dead worker's flapping is not noted": ("w1:flaps:dead w2", "web@w2", "web=1", [], []),
    # labels
    "only workers with all labels are eligible": (
        "w1:zone=a w2:zone=a:disk=ssd w3:disk=ssd w4",
        "",
        "web=2/zone=a/disk=ssd",
        ["place web w2"],
        ["web: 1 of 2 waiting for a worker: every eligible worker already has one"],
    ),
    "no worker has the labels": (
        "w1 w2:zone=a",
        "",
        "web=1/zone=b",
        [],
        ["web: 1 of 1 waiting for a worker: no live worker has zone=b"],
    ),
    "label removed: the replacement is placed first": (
        "w1 w2:zone=a w3:zone=a",
        "web@w1 web@w2",
        "web=2/zone=a",
        ["place web w3"],
        ["web stays on w1, which lacks zone=a, until it is ready on another worker"],
    ),
    "label removed: removal waits until the replacement passes": (
        "w1 w2:zone=a w3:zone=a",
        "web@w1 web@w2 web@w3!starting",
        "web=2/zone=a",
        [],
        ["web stays on w1, which lacks zone=a, until it is ready on another worker"],
    ),
    "label removed: the old instance is removed once the replacement passes": (
        "w1 w2:zone=a w3:zone=a",
        "web@w1 web@w2 web@w3",
        "web=2/zone=a",
        ["remove web w1"],
        [],
    ),
    "label removed: a failing instance is removed at once": (
        "w1 w2:zone=a",
        "web@w1!looping web@w2?",
        "web=1/zone=a",
        ["remove web w1"],
        [],
    ),
    "label removed: the instance stays if no worker is free": (
        "w1 w2:zone=a",
        "web@w1 web@w2",
        "web=2/zone=a",
        [],
        ["web stays on w1, which lacks zone=a, until it is ready on another worker"],
    ),
    "label removed: a replicas all service leaves the worker": (
        "w1 w2:zone=a",
        "web@w1 web@w2",
        "web=all/zone=a",
        ["remove web w1"],
        [],
    ),
    # surplus
    "surplus: removed at once, in reverse name order": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3",
        "web=1",
        ["remove web w3", "remove web w2"],
        [],
    ),
    "surplus: removed from the most loaded worker": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3 a@w1",
        "web=2 a=1",
        ["remove web w1"],
        [],
    ),
    "surplus: a failing instance takes precedence over load": (
        "w1 w2 w3",
        "web@w1 web@w2!failed web@w3 a@w1",
        "web=2 a=1",
        ["remove web w2"],
        [],
    ),
    "surplus: failing instances first, then the most loaded worker": (
        "w1 w2 w3",
        "web@w1 web@w2!failed web@w3 a@w1",
        "web=1 a=1",
        ["remove web w2", "remove web w1"],
        [],
    ),
    "surplus: the old revision is removed first": (
        "w1 w2 w3",
        "web@w1 web@w2:r2 web@w3:r2",
        "web:r2=2",
        ["remove web w1"],
        [],
    ),
    "zero replicas removes all instances": (
        "w1 w2",
        "web@w1 web@w2!looping",
        "web=0",
        ["remove web w2", "remove web w1"],
        [],
    ),
    # rolling update with an extra instance
    "rolling: an extra instance is placed first": ("w1 w2 w3", "web@w1 web@w2", "web:r2=2", ["place web w3"], []),
    "rolling: nothing is removed while the extra instance starts": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3:r2!starting",
        "web:r2=2",
        [],
        ["web: the update to r2 is waiting for w3 (starting)"],
    ),
    "rolling: an old instance is removed when the extra one passes": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3:r2",
        "web:r2=2",
        ["remove web w2"],
        [],
    ),
    "rolling: the next extra instance uses the freed worker": (
        "w1 w2 w3",
        "web@w1 web@w3:r2",
        "web:r2=2",
        ["place web w2"],
        [],
    ),
    "rolling: a single replica moves without downtime": ("w1 w2", "web@w1", "web:r2=1", ["place web w2"], []),
    # rolling update in place
    "rolling in place: one at a time": ("w1 w2", "web@w1 web@w2", "web:r2=2", ["replace web w1"], []),
    "rolling in place: waits for the worker's first report": (
        "w1 w2",
        "web@w1:r2? web@w2",
        "web:r2=2",
        [],
        ["web: the update to r2 is waiting for w1 (starting)"],
    ),
    "rolling in place: continues with the next instance": ("w1 w2", "web@w1:r2 web@w2", "web:r2=2", ["replace web w2"], []),
    "rolling in place: a single replica is replaced": ("w1", "web@w1", "web:r2=1", ["replace web w1"], []),
    "rolling in place: replicas all ignores dead workers": (
        "w1 w2 w3:dead",
        "web@w1:r2 web@w2 web@w3",
        "web:r2=all",
        ["replace web w2"],
        [],
    ),
    "rolling in place waits for a replica whose worker is dead": (
        "w1 w2 w3:dead",
        "web@w1 web@w2 web@w3",
        "web:r2=3",
        [],
        [
            "web: a replica is waiting for w3 to return: every eligible worker already has one",
            "web: the update to r2 is waiting for w3 (dead)",
        ],
    ),
    # rolling update with failures
    "rolling: a failing instance is updated first": (
        "w1 w2 w3",
        "web@w1 web@w2!looping",
        "web:r2=2",
        ["replace web w2"],
        [],
    ),
    "rolling: several failing instances are updated one at a time": (
        "w1 w2",
        "web@w1!looping web@w2!looping",
        "web:r2=2",
        ["replace web w1"],
        [],
    ),
    "a crash-looping new revision blocks the update": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3:r2!looping",
        "web:r2=2",
        [],
        ["web: the update to r2 is waiting for w3 (looping)"],
    ),
    "a new revision with a failing check blocks the update": (
        "w1 w2",
        "web@w1:r2!running web@w2",
        "web:r2=2",
        [],
        ["web: the update to r2 is waiting for w1 (not passing)"],
    ),
    "a blocked update stays blocked when an old instance fails": (
        "w1 w2 w3",
        "web@w1 web@w2!failed web@w3:r2!looping",
        "web:r2=2",
        [],
        ["web: the update to r2 is waiting for w3 (looping)"],
    ),
    "rollback: the failed extra instance is removed at once": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3:r2!looping",
        "web=2",
        ["remove web w3"],
        [],
    ),
    "a third revision: the failed extra instance is removed first": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3:r2!looping",
        "web:r3=2",
        ["remove web w3"],
        [],
    ),
    "scale up during an update: new replicas are placed first, all at once": (
        "w1 w2 w3 w4",
        "web@w1 web@w2",
        "web:r2=4",
        ["place web w3", "place web w4"],
        [],
    ),
    "scale down during an update: the serving instance stays": (
        "w1 w2 w3",
        "web@w1 web@w2:r2!starting web@w3:r2!starting",
        "web:r2=1",
        ["remove web w3"],
        [],
    ),
    "scale down during an update: the desired number of serving instances stays": (
        "w1 w2 w3 w4 w5",
        "web@w1 web@w2 web@w3:r2!starting web@w4:r2!starting web@w5:r2!starting",
        "web:r2=1",
        ["remove web w2", "remove web w5", "remove web w4"],
        [],
    ),
    "an update waits for a new instance whose worker lost the label": (
        "w1 w2:zone=a",
        "web@w1:r2!starting web@w2!failed",
        "web:r2=2/zone=a",
        [],
        [
            "web stays on w1, which lacks zone=a, until it is ready on another worker",
            "web: the update to r2 is waiting for w1 (starting)",
        ],
    ),
    "an in-place update waits for an old instance whose worker lost the label": (
        "w1 w2:zone=a",
        "web@w1!failed web@w2",
        "web:r2=2/zone=a",
        [],
        [
            "web stays on w1, which lacks zone=a, until it is ready on another worker",
            "web: the update to r2 is waiting for w1 (failed)",
        ],
    ),
    # dead hosts
    "a dead worker's replica is moved and unassigned": (
        "w1:dead w2 w3",
        "web@w1 web@w2",
        "web=2",
        ["place web w3", "remove web w1"],
        [],
    ),
    "a dead worker's replica stays assigned if no worker is free": (
        "w1:dead w2",
        "web@w1 web@w2",
        "web=2",
        [],
        ["web: a replica is waiting for w1 to return: every eligible worker already has one"],
    ),
    "two dead workers and one free worker: one replica moves": (
        "w1:dead w2:dead w3",
        "web@w1 web@w2",
        "web=2",
        ["place web w3", "remove web w2"],
        ["web: a replica is waiting for w1 to return: every eligible worker already has one"],
    ),
    "two dead workers: the one with the desired revision keeps its assignment": (
        "w1:dead w2:dead w3",
        "web@w1 web@w2:r2",
        "web:r2=2",
        ["place web w3", "remove web w1"],
        ["web: a replica is waiting for w2 to return: every eligible worker already has one"],
    ),
    "a failing instance is updated while a dead worker's replica waits": (
        "w1:dead w2",
        "web@w1 web@w2!looping",
        "web:r2=2",
        ["replace web w2"],
        ["web: a replica is waiting for w1 to return: every eligible worker already has one"],
    ),
    "replicas all: a dead worker keeps its assignment": ("w1:dead w2", "web@w1 web@w2", "web=all", [], []),
    "all workers dead: all assignments stay": (
        "w1:dead w2:dead",
        "web@w1 web@w2",
        "web=2",
        [],
        [
            "web: a replica is waiting for w1 to return: no worker is alive",
            "web: a replica is waiting for w2 to return: no worker is alive",
        ],
    ),
    "a dead worker during an update: replaced first, with the new revision": (
        "w1:dead w2 w3",
        "web@w1 web@w2",
        "web:r2=2",
        ["place web w3", "remove web w1"],
        [],
    ),
    "a dead worker during an update: the extra instance replaces it": (
        "w1:dead w2 w3",
        "web@w1 web@w2 web@w3:r2",
        "web:r2=2",
        ["remove web w1"],
        [],
    ),
    "a partitioned worker returns: the surplus instance is removed": (
        "w1 w2 w3",
        "web@w1 web@w2 web@w3",
        "web=2",
        ["remove web w3"],
        [],
    ),
    "a partitioned worker returns: its retained assignment continues": ("w1 w2", "web@w1 web@w2", "web=2", [], []),
    # drained
    "drained: the replacement is placed first": (
        "w1:drained w2 w3",
        "web@w1 web@w2",
        "web=2",
        ["place web w3"],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained: the instance stays while its replacement starts": (
        "w1:drained w2 w3",
        "web@w1 web@w2 web@w3!starting",
        "web=2",
        [],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained: the instance is removed once its replacement passes": (
        "w1:drained w2 w3",
        "web@w1 web@w2 web@w3",
        "web=2",
        ["remove web w1"],
        [],
    ),
    "drained with downtime: the last instance stays until another is ready": (
        "w1:downtime w2:downtime w3",
        "web@w1 web@w3!starting",
        "web=2",
        [],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained: gets no new instances": ("w1:drained w2", "a@w2 b@w2", "a=1 b=1 web=1", ["place web w2"], []),
    "drained: a replicas all service is removed": (
        "w1:drained w2 w3",
        "web@w1 web@w2 web@w3",
        "web=all",
        ["remove web w1"],
        [],
    ),
    "drained: a replicas all service is removed even if another instance fails": (
        "w1:drained w2 w3",
        "web@w1 web@w2!looping web@w3",
        "web=all",
        ["remove web w1"],
        [],
    ),
    "drained: without a free worker the service loses one replica": (
        "w1:drained w2 w3",
        "web@w1 web@w2 web@w3",
        "web=3",
        ["remove web w1"],
        [],
    ),
    "drained: no replica is dropped while another instance fails": (
        "w1:drained w2 w3",
        "web@w1 web@w2!looping web@w3",
        "web=3",
        [],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    **{
        f"drained: a service that is down everywhere does not block, with {count} replicas": (
            "w1:drained w2",
            "web@w1!looping web@w2!looping",
            f"web={count}",
            ["remove web w1"],
            [],
        )
        for count in ("2", "all")
    },
    "drained: the last instance stays": (
        "w1:drained",
        "web@w1",
        "web=1",
        [],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained: instances stay if all workers are drained": (
        "w1:drained w2:drained",
        "web@w1 web@w2",
        "web=all",
        [],
        [
            "web stays on w1, which is drained, until it is ready on another worker",
            "web stays on w2, which is drained, until it is ready on another worker",
        ],
    ),
    "drained with downtime: the last instance stops": ("w1:downtime", "web@w1", "web=1", ["remove web w1"], []),
    "drained with downtime: the replacement is still placed first": (
        "w1:downtime w2",
        "web@w1",
        "web=1",
        ["place web w2"],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained with downtime: waits for a starting replacement": (
        "w1:downtime w2",
        "web@w1 web@w2!starting",
        "web=1",
        [],
        ["web stays on w1, which is drained, until it is ready on another worker"],
    ),
    "drained with downtime: does not wait for a failing replacement": (
        "w1:downtime w2",
        "web@w1 web@w2!looping",
        "web=1",
        ["remove web w1"],
        [],
    ),
    "drained: a missing replica waits for a worker": (
        "w1:drained",
        "",
        "web=1",
        [],
        ["web: 1 of 1 waiting for a worker: w1 is drained"],
    ),
    "drained and dead: handled like any dead worker": (
        "w1:dead:drained w2",
        "web@w1",
        "web=1",
        ["place web w2", "remove web w1"],
        [],
    ),
    "after a drain: only missing replicas are placed": (
        "w1 w2 w3",
        "web@w2 web@w3 a@w2 a@w3",
        "web=3 a=2",
        ["place web w1"],
        [],
    ),
    "a rolling update continues while a worker is drained": (
        "w1:drained w2 w3",
        "web@w2 web@w3",
        "web:r2=3",
        ["replace web w2"],
        ["web: 1 of 3 waiting for a worker: every eligible worker already has one; w1 is drained"],
    ),
    # paused
    "paused: gets no new instances": ("w1:paused w2", "a@w2", "a=1 web=1", ["place web w2"], []),
    "paused: a dead worker's replica is not replaced": ("w1:paused:dead w2 w3", "web@w1 web@w2", "web=2", [], []),
    "paused: a failing instance is not replaced": ("w1:paused w2 w3", "web@w1!looping web@w2", "web=2", [], []),
    "paused: another dead worker's replica is replaced": (
        "w1:paused w2:dead w3",
        "web@w1 web@w2",
        "web=2",
        ["place web w3", "remove web w2"],
        [],
    ),
    "paused: an update continues on other workers": ("w1:paused w2 w3", "web@w1 web@w2", "web:r2=2", ["place web w3"], []),
    "paused: an update finishes without the paused worker": ("w1:paused w2 w3", "web@w1 web@w3:r2", "web:r2=2", [], []),
    "paused: an earlier replacement stays": ("w1:paused:dead w2", "web@w1 web@w2", "web=1", [], []),
    "paused: a removed service stays on the paused worker": ("w1:paused w2", "old@w1 old@w2", "", ["remove old w2"], []),
    "paused: replicas all skips the paused worker": ("w1:paused w2", "web@w1", "web:r2=all", ["place web w2"], []),
    # removed services and workers
    "a removed service is unassigned everywhere, including dead workers": (
        "w1 w2:dead",
        "web@w1 old@w1 old@w2",
        "web=1",
        ["remove old w1", "remove old w2"],
        [],
    ),
    "no desired services: everything is removed": ("w1 w2", "web@w1 old@w2", "", ["remove web w1", "remove old w2"], []),
    "a removed worker's replicas are replaced and unassigned": (
        "w2 w3",
        "web@w1 web@w2 old@w1",
        "web=2",
        ["remove old w1", "remove web w1", "place web w3"],
        [],
    ),
    "a removed worker is unassigned even if no worker is free": (
        "w2",
        "web@w1 web@w2",
        "web=2",
        ["remove web w1"],
        ["web: 1 of 2 waiting for a worker: every eligible worker already has one"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_plan_has_the_expected_actions_and_notes(name: str) -> None:
    workers, assignments, desired, actions, notes = CASES[name]
    plan = plan_placement(observed(workers, assignments), desired_services(desired))
    assert action_texts(plan.actions) == actions
    assert list(plan.notes) == notes


@pytest.mark.parametrize("name", CASES)
def test_input_order_does_not_affect_the_plan(name: str) -> None:
    workers, assignments, desired, *_ = CASES[name]
    backwards = [" ".join(reversed(text.split())) for text in (workers, assignments, desired)]
    assert plan_placement(observed(*backwards[:2]), desired_services(backwards[2])) == plan_placement(
        observed(workers, assignments), desired_services(desired)
    )


DRAIN_BLOCKERS = {  # description: (workers, assignments, desired services, expected reason, whether it is stuck)
    "replacement starts": ("w1:drained w2", "web@w1", "web=1", "until it is ready on w2 (starting)", False),
    "replacement fails": ("w1:drained w2", "web@w1 web@w2!looping", "web=1", "until it is ready on w2 (looping)", False),
    "last instance": ("w1:drained", "web@w1", "web=1", "no other worker can run it", True),
    "other workers lack the labels": ("w1:drained:z=a w2", "web@w1", "web=1/z=a", "no other worker can run it", True),
}


@pytest.mark.parametrize(("count", "backoffs"), [("all", ()), ("1", ("w3", "w4"))])
def test_drain_is_stuck_once_the_last_replacement_has_failed(count: str, backoffs: tuple[str, ...]) -> None:
    state = observed(" ".join(("w1:drained", "w2", *backoffs)), "web@w1 web@w2!looping")
    state = replace(state, backoffs={("web", host): "it crashes" for host in backoffs})
    assert plan_placement(state, desired_services(f"web={count}")).drain_blockers["w1"]["web"].stuck


@pytest.mark.parametrize("name", DRAIN_BLOCKERS)
def test_drain_blocker_has_a_code_and_a_reason(name: str) -> None:
    """`stuck` shows the operator whether waiting will help."""
    workers, assignments, desired, reason, stuck = DRAIN_BLOCKERS[name]
    code = RemainingReason.NO_OTHER_WORKER if stuck else RemainingReason.REPLACEMENT_STARTING
    expected = RemainingService(code=code, reason=reason, stuck=stuck)
    assert plan_placement(observed(workers, assignments), desired_services(desired)).drain_blockers == {
        "w1": {"web": expected}
    }


def test_action_has_a_revision_and_a_reason() -> None:
    """Place and replace have the desired revision. Remove has the old one."""
    assert plan_placement(observed("w1:dead w2", "web@w1 old@w2:r7"), desired_services("web:r2=1")).actions == (
        Action("remove", "old", "w2", "r7", "no longer desired"),
        Action("place", "web", "w2", "r2", "w1 is dead"),
        Action("remove", "web", "w1", "r1", "the worker is dead and its replica was replaced"),
    )
    assert plan_placement(observed("w1", "web@w1!looping"), desired_services("web:r2=1")).actions == (
        Action("replace", "web", "w1", "r2", "it is not ready (looping), so it is updated first"),
    )


@pytest.mark.parametrize("state", ["looping", "failed", "stopping"])
def test_passing_check_does_not_override_a_failed_report(state: str) -> None:
    cluster = observed("w1 w2", "web@w1 web@w2")
    cluster = replace(cluster, instances={**cluster.instances, ("web", "w2"): Instance("r1", True, InstanceState(state))})
    assert plan_placement(cluster, desired_services("web=2")).summary == "web 1/2"
    assert action_texts(plan_placement(cluster, desired_services("web=1")).actions) == ["remove web w2"]


@pytest.mark.parametrize(
    ("workers", "assignments", "desired", "expected"),
    [
        ("w1 w2 w3", "web@w1 web@w2 web@w3", "web=3", "web 3/3"),
        ("w1 w2", "web@w1 web@w2 api@w1", "web=2 api=3", "api 1/3 (1 waiting for a worker), web 2/2; placed api on w2"),
        ("w1:dead w2", "web@w1 web@w2", "web=2", "web 1/2 (1 waiting for a worker)"),
        ("w1", "web@w1 old@w1", "web:r2=1", "web 1/1; removed old from w1, changed web on w1"),
        ("w1", "", "", "no services"),
        ("", "web@w1", "web=1", "the cluster has no workers: nothing was changed"),
        ("w1", " ".join(f"s{n}@w1" for n in range(8)), " ".join(f"s{n}=1" for n in range(8)), "8 services ready"),
        (
            "w1",
            " ".join(f"s{n}@w1" for n in range(7)),
            " ".join(f"s{n}=1" for n in range(9)),
            "s7 0/1, s8 0/1, 7 services ready; placed s7 on w1, placed s8 on w1",
        ),
        (
            "w1",
            "",
            " ".join(f"s{n}=1" for n in range(8)),
            "s0 0/1, s1 0/1, s2 0/1, s3 0/1, s4 0/1, s5 0/1, 2 more not ready; placed s0 on w1, placed s1 on w1, "
            "placed s2 on w1, placed s3 on w1, placed s4 on w1, placed s5 on w1, 2 more",
        ),
    ],
)
def test_plan_summary_lists_counts_and_actions(workers: str, assignments: str, desired: str, expected: str) -> None:
    """With many services, it lists only those that are not ready."""
    assert plan_placement(observed(workers, assignments), desired_services(desired)).summary == expected


@pytest.mark.parametrize(
    ("state", "expected"),
    [("pulling", "pulling"), ("pull-failed", "pull-failed"), ("waiting", "waiting"), ("running", "starting")],
)
def test_update_note_shows_the_state_that_it_waits_for(state: str, expected: str) -> None:
    """The old revision, which keeps running during a pull, must not count as the new one."""
    cluster = observed("w1 w2", "web@w1:r2 web@w2")
    cluster = replace(cluster, instances={**cluster.instances, ("web", "w1"): Instance("r1", True, InstanceState(state))})
    plan = plan_placement(cluster, desired_services("web:r2=2"))
    assert plan.actions == ()
    assert plan.notes == (f"web: the update to r2 is waiting for w1 ({expected})",)
