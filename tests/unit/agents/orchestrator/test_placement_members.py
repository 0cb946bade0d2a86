"""Property tests of a group with slow workers and late reports: no plan takes a second member, and the plans converge."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nexus_agents.orchestrator.placement.model import DesiredService, Instance, ObservedState, PlacementPlan, Worker
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.protocol.reports import InstanceState

MEMBERS = {"w1": "db-1", "w2": "db-2", "w3": "db-3"}
BROKEN = "r3"  # a revision that crashes


class Cluster:
    """Three members by host. `running` is the truth, and `reported` is what the primary knows."""

    def __init__(self) -> None:
        self.workers = {host: Worker(host, True, {"host": host}) for host in MEMBERS}
        self.revision, self.assigned = "r1", dict.fromkeys(MEMBERS, "r1")
        self.running = dict.fromkeys(MEMBERS, Instance("r1", True))
        self.reported = dict(self.running)
        self.unseen, self.lagging, self.restarting, self.recent = set[str](), set[str](), set[str](), set(MEMBERS)

    def plan(self) -> PlacementPlan:
        observed = ObservedState(
            self.workers,
            {host: {MEMBERS[host]: revision} for host, revision in self.assigned.items()},
            {(MEMBERS[host], host): instance for host, instance in self.reported.items()},
            lagging=frozenset(self.lagging),
            recently_ready=frozenset((MEMBERS[host], host) for host in self.recent),
        )
        restarting = frozenset((MEMBERS[host], host) for host in self.restarting)
        desired = {
            name: DesiredService(name, self.revision, None, {"host": host}, group="db", restarting=restarting)
            for host, name in MEMBERS.items()
        }
        plan = plan_placement(observed, desired)
        for action in plan.actions:
            assert action.instance == MEMBERS[action.host]
            self.assigned[action.host] = action.revision
            if action.kind == "remove":
                del self.assigned[action.host]
            self.restarting.discard(action.host)
            self.unseen.add(action.host)
            self.lagging.add(action.host)
        return plan

    def work(self, host: str) -> None:
        """Take one step on a worker: stop, start, or become ready if there is a quorum."""
        self.unseen.discard(host)
        instance, revision = self.running.pop(host, None), self.assigned.get(host)
        if revision and instance is None:
            self.running[host] = Instance(revision, False, InstanceState.STARTING)
        elif instance and instance.revision == revision == BROKEN:
            self.running[host] = Instance(BROKEN, False, InstanceState.CRASH_LOOP, failures=5)
        elif instance and instance.revision == revision:
            self.running[host] = Instance(instance.revision, any(i.revision != BROKEN for i in self.running.values()))

    def report(self, host: str) -> None:
        self.reported.pop(host, None)
        self.reported |= {host: self.running[host]} if host in self.running else {}
        self.lagging -= {host} - self.unseen

    def apply(self, event: str, host: str) -> None:
        if event in ("work", "sync"):
            self.work(host)
        if event in ("report", "sync"):
            self.report(host)
        elif event == "restart":
            self.restarting = set(self.assigned)
        elif event in ("drained", "paused", "alive"):
            self.workers[host] = replace(self.workers[host], **{event: not getattr(self.workers[host], event)})
        elif event in ("r1", "r2", BROKEN):
            self.revision = event

    def settle(self) -> PlacementPlan:
        for host in [*MEMBERS] * 20:
            self.apply("sync", host)
            plan = self.plan()
        return plan


def histories(*extra: str) -> st.SearchStrategy[list[tuple[str, str]]]:
    events = st.sampled_from(("sync", "sync", "work", "report", "restart", "drained", "paused", "r1", "r2", BROKEN, *extra))
    return st.lists(st.tuples(events, st.sampled_from(sorted(MEMBERS))), min_size=20, max_size=60)


@settings(deadline=None)
@given(histories())
def test_planned_changes_always_leave_two_ready_members(history: list[tuple[str, str]]) -> None:
    cluster = Cluster()
    for event, host in history:
        cluster.apply(event, host)
        cluster.plan()
        assert sum(i.passing and i.revision == cluster.assigned.get(h) for h, i in cluster.running.items()) >= 2


@settings(deadline=None, max_examples=40)
@given(histories("alive"), st.sets(st.sampled_from(sorted(MEMBERS))))
def test_group_converges_after_any_history(history: list[tuple[str, str]], recent: set[str]) -> None:
    cluster = Cluster()
    cluster.recent = recent
    for event, host in history:
        cluster.apply(event, host)
        cluster.plan()
    cluster.workers, cluster.revision = Cluster().workers, "r2"
    assert not cluster.settle().notes
    assert (cluster.running, cluster.restarting) == (dict.fromkeys(MEMBERS, Instance("r2", True)), set())


@pytest.mark.parametrize("absence", ["alive", "drained", "paused"])
def test_absent_member_blocks_updates_and_drains_unless_downtime_is_allowed(absence: str) -> None:
    cluster = Cluster()
    cluster.apply(absence, "w3")
    cluster.settle()
    cluster.revision = "r2"
    assert list(cluster.settle().waiting) == ["db-1", "db-2"]
    cluster.apply("drained", "w1")
    assert cluster.settle().drain_blockers["w1"]["db-1"].stuck
    cluster.workers["w1"] = replace(cluster.workers["w1"], allow_downtime=True)
    assert [(action.kind, action.host) for action in cluster.plan().actions] == [("remove", "w1")]


def test_drain_does_not_wait_forever_for_an_unready_member() -> None:
    cluster = Cluster()
    cluster.reported["w3"] = Instance("r1", False)
    cluster.apply("drained", "w1")
    assert not cluster.plan().drain_blockers["w1"]["db-1"].stuck
    cluster.recent.remove("w3")
    assert cluster.plan().drain_blockers["w1"]["db-1"].stuck


def test_restart_of_a_newly_unready_member_is_delayed_but_not_blocked() -> None:
    cluster = Cluster()
    cluster.apply("alive", "w3")
    cluster.reported["w1"], cluster.restarting = Instance("r1", False), {"w1"}
    plan = cluster.plan()
    assert not plan.actions
    assert not plan.waiting
    cluster.recent.remove("w1")
    assert [(action.kind, action.host) for action in cluster.plan().actions] == [("remove", "w1")]


@pytest.mark.parametrize("event", ["r2", "restart"])
@pytest.mark.parametrize("leader", MEMBERS)
def test_leader_stops_last(leader: str, event: str) -> None:
    cluster, stopped = Cluster(), []
    cluster.apply(event, leader)
    for host in [*MEMBERS] * 20:
        if leader not in stopped:
            cluster.reported[leader] = replace(cluster.reported[leader], is_leader=True)
        stopped += [action.host for action in cluster.plan().actions if action.host not in stopped]
        cluster.apply("sync", host)
    assert (sorted(stopped), stopped[-1]) == (sorted(MEMBERS), leader)
