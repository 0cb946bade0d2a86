"""Run the failover protocol of standby volumes against random faults, in simulated time.

The two hosts and the primary use the real decisions. Messages are delayed, lost and read out of order; hosts lose power,
freeze and restart their agents; and their clocks drift. A broken rule must make a run fail.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

import pytest

from nexus_agents.protocol import failover
from nexus_agents.protocol.failover import ActiveLease, Contact, FailoverState, LeaseReport, LeaseRequest, Promise
from nexus_agents.protocol.takeover import Obstacle

DURATION, TICK, KILL_TIME = failover.LEASE_BY_PROFILE["lan"], 0.5, 1.0
FAULTS = ("active off", "standby off", "link", "active's Consul", "standby's Consul", "quorum", "copy", "active's agent")


@dataclass
class World:
    """One generation of a record, until the standby takes over. `faults` has the time at which each one ends."""

    random: Random
    time: float = 0
    faults: dict[str, float] = field(default_factory=dict)
    lease: ActiveLease = field(default_factory=lambda: ActiveLease.resume(Promise(), 1))
    standby: Promise = field(default_factory=lambda: Promise(generation=1))
    contact: Contact | None = None
    booted_at: float = 0
    equal_at: float = 0
    state: FailoverState = field(default_factory=FailoverState)
    history: list[FailoverState] = field(default_factory=lambda: [FailoverState()])
    request: LeaseReport | None = None
    answer: LeaseReport | None = None
    seen_at: float = 0  # when Consul last saw the active host
    lag_at_contact: float = 0
    promoted_at: float | None = None
    stopped_at: float | None = None  # when the lease first kept a running host from writing

    def __post_init__(self) -> None:
        self._drift, self._order = self.random.uniform(0.95, 1.05), count()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []

    def has(self, *faults: str) -> bool:
        return any(self.faults.get(fault, 0) > self.time for fault in faults)

    def inject(self, fault: str, seconds: float) -> None:
        self.faults[fault] = self.time + seconds
        if fault == "active off":
            self.lease = ActiveLease.resume(self.lease.promise, 1)
        if fault == "standby off":
            self.contact, self.booted_at = None, self.time + seconds

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds / TICK)):
            self.time += TICK
            while self._queue and self._queue[0][0] <= self.time:
                heapq.heappop(self._queue)[2]()
            self._run_active()
            if self.promoted_at is None:
                self._run_standby()
                self._run_primary()
            is_writing = not self.has("active off") and self._clock() < self.lease.deadline + KILL_TIME
            assert not (is_writing and self.promoted_at), "two writers"
            if not (self.has("active off") or self._clock() < self.lease.deadline or self.stopped_at):
                self.stopped_at = self.time

    def _clock(self) -> float:
        return self.time * self._drift

    def _later(self, action: Callable[[], None]) -> None:
        is_slow = self.has(*FAULTS) and "slow" in self.faults and self.random.random() < 0.1
        heapq.heappush(self._queue, (self.time + (self.random.uniform(0, 40) if is_slow else 0), next(self._order), action))

    def _read_decision(self) -> FailoverState:
        return self.random.choice(self.history) if "slow" in self.faults and self.random.random() < 0.2 else self.state

    def _run_active(self) -> None:
        if not self.has("active off", "active's Consul"):
            self.seen_at = self.time
        if not self.has("active off", "standby off", "link", "copy") and self.promoted_at is None:
            self.equal_at = self.time
        if self.has("active off", "active's agent"):
            return
        lag, sent_at = self.time - self.equal_at, self._clock()
        request = self.lease.request(DURATION, lag)
        self._later(lambda: self._confirm(request, sent_at))
        if not self.has("active's Consul", "quorum"):
            self.lease = self.lease.observed(self._read_decision())
            if report := self.lease.report(self._clock(), lag):
                self._later(lambda: setattr(self, "request", report))

    def _confirm(self, request: LeaseRequest, sent_at: float) -> None:
        def receive() -> None:
            if not self.has("active off", "active's agent"):
                self.lease = self.lease.confirmed(request, sent_at)

        is_reachable = not self.has("standby off", "link") and self.promoted_at is None
        if is_reachable and (result := failover.confirm(self.standby, request, self.time)):
            (self.standby, self.contact), self.lag_at_contact = result, request.lag
            self._later(receive)

    def _run_standby(self) -> None:
        if self.has("standby off", "standby's Consul", "quorum"):
            return
        self.standby = failover.note_release(self.standby, state := self._read_decision())
        if state.promoting:
            self.standby, answer = failover.answer_promotion(self.standby, self.contact, state, self.time, self.booted_at)
            self._later(lambda: setattr(self, "answer", answer))

    def _run_primary(self) -> None:
        if self.has("quorum"):
            return
        obstacle = Obstacle.PAUSED if self.has("pause") else None
        state = failover.next_state(1, self.state, self.request, is_down=self.time - self.seen_at > 8, obstacle=obstacle)
        if state != self.state:
            self.state = state
            self.history.append(state)
        elif self.answer and failover.may_promote(state, self.answer):
            self.promoted_at = self.time
            assert self.lag_at_contact <= 60, "an old copy was promoted"


def in_sync() -> World:
    world = World(Random(0))  # noqa: S311
    world.run(10)
    assert world.state.in_sync
    return world


def run_random_faults() -> int:
    """Return the number of runs that have ended in a takeover."""
    takeovers = 0
    for seed in range(200):
        world = World(random := Random(seed), faults={"slow": 0} if seed % 2 else {})  # noqa: S311
        for _ in range(8):
            world.run(random.choice((1, 10, 40, 80)))
            faults = random.choice((random.sample(FAULTS, 2), ("link", "active's Consul"), ("copy", "active's Consul")))
            for fault in (*faults, "pause") if seed >= 150 and random.random() < 0.4 else faults:
                world.inject(fault, random.choice((3, 20, 28, 50, 120)))
        takeovers += world.promoted_at is not None
    return takeovers


def test_there_is_never_a_second_writer_or_an_old_copy() -> None:
    assert run_random_faults() > 50


def _without_lease(lease: ActiveLease, request: LeaseRequest, sent_at: float) -> ActiveLease:
    confirmed = _CONFIRMED(lease, request, sent_at)
    return replace(confirmed, deadline=confirmed.deadline + 1e6)


_CONFIRMED = ActiveLease.confirmed


@pytest.mark.parametrize(
    ("target", "name", "value", "violation"),
    [
        (ActiveLease, "confirmed", _without_lease, "two writers"),
        (failover, "MARGIN", -5, "two writers"),
        (failover, "MAX_LAG", math.inf, "an old copy"),
    ],
)
def test_broken_rule_is_noticed(
    monkeypatch: pytest.MonkeyPatch, target: object, name: str, value: object, violation: str
) -> None:
    monkeypatch.setattr(target, name, value)
    with pytest.raises(AssertionError, match=violation):
        run_random_faults()


@pytest.mark.parametrize("fault", ["standby off", "link", "active's Consul", "standby's Consul", "quorum", "copy"])
def test_single_fault_stops_and_moves_nothing(fault: str) -> None:
    world = in_sync()
    world.inject(fault, 200)
    if fault == "standby off":  # it was Consul's leader and the primary
        world.inject("quorum", 15)
    world.run(300)
    assert (world.stopped_at, world.promoted_at, world.state.in_sync) == (None, None, True)


def test_standby_takes_over_once_the_lease_has_ended() -> None:
    world = in_sync()
    world.inject("active off", 999)
    world.run(DURATION + failover.MARGIN + 2)
    assert world.promoted_at


def test_rebooted_standby_waits_for_the_active_host() -> None:
    world = in_sync()
    world.inject("standby off", 10)
    world.inject("active off", 70)
    world.run(400)
    assert (world.promoted_at, world.state.in_sync) == (None, True)


@pytest.mark.parametrize("is_link_back", [False, True])
def test_restored_decision_of_an_earlier_round_promotes_nothing(is_link_back: bool) -> None:
    world = in_sync()
    snapshot = world.state, world.request
    world.inject("link", 20 if is_link_back else 999)
    world.run(100)
    world.inject("link", 999)
    world.inject("active's Consul", 999)
    world.run(1)  # for the reports that are on their way
    world.state, world.request = snapshot
    world.run(100)
    assert world.promoted_at is None


def test_host_does_not_bind_itself_before_it_has_heard_from_a_primary() -> None:
    world = World(Random(0))  # noqa: S311
    world.inject("quorum", 999)
    world.run(10)
    world.inject("standby off", 999)
    world.run(100)
    assert world.stopped_at is None


def test_host_needs_no_lease_while_no_takeover_is_possible() -> None:
    world = in_sync()
    world.inject("pause", 200)
    world.run(5)
    world.inject("link", 100)
    world.inject("active's Consul", 100)
    world.run(190)
    assert (world.stopped_at, world.promoted_at, world.state.in_sync) == (None, None, False)
    world.run(20)
    assert world.state.in_sync


BOUND = ActiveLease(promise=Promise(generation=1, round=1, is_bound=True), deadline=125, confirmed_at=100, bound_at=99)


def test_host_asks_to_be_in_sync_only_with_a_copy_from_after_it_bound_itself() -> None:
    assert BOUND.report(101, lag=3) is None
    assert BOUND.report(101, lag=1) == LeaseReport(generation=1, round=1, wants_sync=True)
    assert BOUND.report(110, lag=12) == LeaseReport(generation=1, round=1)  # a release needs no copy


def test_host_with_a_slow_copy_asks_to_run_alone_and_stays_alone() -> None:
    assert replace(BOUND, is_slow=True).report(101, lag=1) == LeaseReport(generation=1, round=1)
    alone = BOUND.observed(released := FailoverState(generation=1, round=1)).observed(released)
    request = alone.request(DURATION, lag=1)
    assert alone.confirmed(request, 101).promise.is_bound
    assert not replace(alone, is_slow=True).confirmed(request, 101).promise.is_bound


@pytest.mark.parametrize(
    ("slow_at", "slow_cycle_at", "is_slow"), [(0, 0, False), (0, 99, False), (71, 0, True), (10, 71, True), (69, 69, False)]
)
def test_copy_is_slow_from_a_long_wait_until_the_cycles_have_been_fast(slow_at, slow_cycle_at, is_slow: bool) -> None:
    assert failover.is_copy_slow(100, slow_at, slow_cycle_at) == is_slow
