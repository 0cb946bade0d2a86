"""Decide which host may write to standby volumes, and when the standby takes over. This module does no I/O.

In each generation of a `StandbyRecord`, the active host starts by running *alone*: it needs no lease, and the standby
cannot take over. Once the standby is current, the active host *binds* itself to a lease for a new round, and asks the
primary to record that the two hosts are in sync. From then on, the active host may write only while the standby confirms its
lease, or after the primary has released it from that round. The standby takes over only after it has durably refused the
round, and the lease has ended.

Times are seconds on each host's own monotonic clock, unless they are called Unix times.
docs/development/standby.md describes the protocol.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

from .codec import OPTIONAL, TIMESTAMP, short_text, wire, within
from .takeover import Obstacle

LEASE_BY_PROFILE = {"lan": 25.0, "wan": 30.0}  # a lease's duration, counted from when its request was sent
RENEW_INTERVAL = 1.0
SILENCE = 5.0  # after this time without contact, the active host asks to run alone, and the standby may refuse it
MARGIN = 5.0  # from the end of a lease to the takeover, for stopping the writers and for clock drift
# How long a standby delays a takeover if it has had no contact since its own boot. The active host has newer data.
REBOOT_WAIT = 300.0
BIND_LAG = 15.0  # the active host binds itself only if the copy's lag is at most this
MAX_LAG = 60.0  # a copy with a greater lag is not promoted
MAX_WAIT = 5.0  # after a write has waited this long for the standby, the active host asks to run alone
SLOW_CYCLE = 2.0  # a write can wait for two cycles, so longer ones would soon suspend the failover again
CALM_TIME = 30.0  # without a slow cycle, before the active host binds itself again
STILL_HEARD = "it still hears the active host"  # the only obstacle of a standby that still renews the lease
_COUNTER = wire(clean=within(0, 2**53))
_TEXT = wire(omit=True, lenient=True, clean=short_text)


@dataclass(frozen=True, slots=True, kw_only=True)
class FailoverState:
    """The primary's decision, under `keys.FAILOVERS`. It applies only to the record with the same generation.

    Attributes:
        in_sync: Whether the active host is bound in this round. False releases the active host from the round.
        promoting: Whether the standby is asked to refuse the round, because the active host is down.
        obstacle: Why the standby does not take over although the active host is down.
        blocker: Why the standby could not take over if the active host failed. That host then runs alone, because a lease
            could only stop its services.
    """

    generation: int = field(default=0, metadata=_COUNTER)
    round: int = field(default=0, metadata=_COUNTER)
    in_sync: bool = False
    promoting: bool = False
    obstacle: str = field(default="", metadata=_TEXT)
    blocker: Obstacle | None = field(default=None, metadata=wire(omit=True, lenient=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseReport:
    """A host's report to the primary about a round, under `keys.LEASE_REPORTS`.

    Attributes:
        wants_sync: From the active host: True requests to be recorded as in sync, and False requests to run alone.
        is_expired: From the active host: its lease has ended, so its services are stopped.
        slow_since: From the active host: the Unix time since which it runs alone because writes waited too long, or 0.
        is_ready: From the standby: it has refused the round, and the lease has ended.
        obstacle: From the standby: why it is not ready.
        sequence: From the standby: the sequence number of its copy.
        equal_at: From the standby: the Unix time at which its copy was last known to equal the volumes.
    """

    generation: int = field(metadata=_COUNTER)
    round: int = field(metadata=_COUNTER)
    wants_sync: bool = False
    is_expired: bool = field(default=False, metadata=OPTIONAL)
    slow_since: float = field(default=0, metadata=OPTIONAL)
    is_ready: bool = False
    obstacle: str = field(default="", metadata=_TEXT)
    sequence: int = field(default=0, metadata=_COUNTER)
    equal_at: float = field(default=0, metadata=TIMESTAMP)


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseRequest:
    """The active host's request that the standby confirm a lease.

    `duration` is the length of the lease. `lag` is the time since the copy was last known to equal the volumes.
    """

    round: int = field(metadata=_COUNTER)
    duration: float = field(metadata=wire(clean=within(0, 60)))
    lag: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Promise:
    """A host's durable protocol state for one generation. The host stores it on disk before acting on it.

    Attributes:
        round: On the active host, its last round. On the standby, the last round that it has refused.
        is_bound: Whether the active host needs a lease.
        is_behind: Whether the standby's copy was too old at the last contact.
        newest_round: On the standby, the newest round that it knows of. The active host was released from earlier rounds.
    """

    generation: int = 0
    round: int = 0
    is_bound: bool = False
    is_behind: bool = False
    newest_round: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveLease:
    """The active host's state in the protocol. The host may write until `deadline`."""

    promise: Promise
    deadline: float
    confirmed_at: float = -math.inf
    can_be_released: bool = False  # the host has read a decision for this generation, so the primary knows the generation
    is_blocked: bool = False  # that decision says that no takeover is possible
    is_slow: bool = False  # see `is_copy_slow`
    bound_at: float = -math.inf  # until then, the barrier may have confirmed writes that the standby lacks

    @classmethod
    def resume(cls, stored: Promise, generation: int, deadline: float = 0) -> ActiveLease:
        """Return the lease after the agent has started, or for a new generation.

        `deadline` is the last deadline stored since the host's boot, or 0.
        """
        promise = stored if stored.generation == generation else Promise(generation=generation)
        return cls(promise=promise, deadline=deadline if promise.is_bound else math.inf)

    def request(self, duration: float, lag: float) -> LeaseRequest:
        """Return the next request: for the current round if the host is bound, and otherwise for a new round."""
        return LeaseRequest(round=self.promise.round + (0 if self.promise.is_bound else 1), duration=duration, lag=lag)

    def confirmed(self, request: LeaseRequest, sent_at: float) -> ActiveLease:
        """Return the lease after the standby's confirmation. A changed promise must be stored before the result is used."""
        if request.round != self.request(0, 0).round:
            return self
        if self.promise.is_bound:
            return replace(self, deadline=sent_at + request.duration, confirmed_at=sent_at)
        if request.lag > BIND_LAG or self.is_blocked or self.is_slow or not self.can_be_released:
            return self
        # The next confirmation sets the deadline, so that a slow disk cannot use up the first lease.
        return replace(self, promise=replace(self.promise, round=request.round, is_bound=True), confirmed_at=sent_at)

    def observed(self, state: FailoverState) -> ActiveLease:
        """Return the lease after reading the primary's decision, which may be outdated."""
        promise, is_current = self.promise, state.generation == self.promise.generation
        lease = replace(self, is_blocked=is_current and state.blocker is not None)
        if promise.is_bound and is_current and state.round == promise.round and not state.in_sync:
            return replace(lease, promise=replace(promise, is_bound=False), deadline=math.inf)
        return replace(lease, can_be_released=is_current and state.round <= promise.round)

    def report(self, now: float, lag: float) -> LeaseReport | None:
        """Return the report for the primary.

        Returns None if the host has just bound itself, and awaits its first deadline and a copy from after `bound_at`.
        """
        is_current = now - self.confirmed_at < SILENCE and lag <= MAX_LAG
        wants_sync = self.promise.is_bound and is_current and not (self.is_blocked or self.is_slow)
        if wants_sync and (self.deadline == math.inf or now - lag < self.bound_at):
            return None
        return LeaseReport(
            generation=self.promise.generation,
            round=self.promise.round,
            wants_sync=wants_sync,
            is_expired=now >= self.deadline,
        )


def is_copy_slow(now: float, slow_at: float, slow_cycle_at: float) -> bool:
    """Return whether the active host should run alone, so that writes need not wait for the standby.

    Args:
        slow_at: When a write had last waited for MAX_WAIT, or 0 if none has since the copy was last fast enough.
        slow_cycle_at: When a cycle had last been running for SLOW_CYCLE.
    """
    return bool(slow_at) and now - max(slow_at, slow_cycle_at) < CALM_TIME


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    """The standby's record of the last lease that it confirmed. A reboot deletes the record."""

    generation: int
    at: float
    duration: float
    lag: float


def confirm(promise: Promise, request: LeaseRequest, now: float) -> tuple[Promise, Contact] | None:
    """Return the promise and the contact that the standby must store before it confirms a request.

    Returns None if the standby has refused the request's round.
    """
    if request.round <= promise.round:
        return None
    contact = Contact(generation=promise.generation, at=now, duration=request.duration, lag=request.lag)
    newest_round = max(promise.newest_round, request.round)
    return replace(promise, is_behind=not request.lag <= MAX_LAG, newest_round=newest_round), contact


def note_release(promise: Promise, state: FailoverState) -> Promise:
    """Return the standby's promise, updated if the primary's decision releases the active host from a round.

    The standby stores the release, so that restoring an older Consul snapshot cannot undo it.
    """
    is_released = state.generation == promise.generation and state.round and not state.in_sync
    return replace(promise, newest_round=max(promise.newest_round, state.round + 1)) if is_released else promise


def answer_promotion(
    promise: Promise, contact: Contact | None, state: FailoverState, now: float, started_at: float
) -> tuple[Promise, LeaseReport]:
    """Return the standby's promise and report while `state` asks it to take over.

    The standby must store the promise before it sends the report.

    Args:
        started_at: A time since which `contact` would have recorded any confirmation.
    """
    report = LeaseReport(generation=state.generation, round=state.round)
    if state.round < promise.newest_round:
        return promise, replace(report, obstacle="the active host has run without it since Consul's record")
    if promise.is_behind:
        return promise, replace(report, obstacle="its copy was over a minute behind")
    if contact and now - contact.at < SILENCE:
        return promise, replace(report, obstacle=STILL_HEARD)
    refused = replace(promise, round=max(promise.round, state.round))
    if contact is None and now < started_at + REBOOT_WAIT:
        return refused, replace(report, obstacle="it has rebooted, and waits five minutes for the host with newer data")
    return refused, replace(report, is_ready=contact is None or now >= contact.at + contact.duration + MARGIN)


def next_state(
    generation: int, state: FailoverState, request: LeaseReport | None, *, is_down: bool, obstacle: Obstacle | None = None
) -> FailoverState:
    """Return the primary's decision for the record of this generation.

    Args:
        request: The active host's report.
        is_down: Whether Consul considers the active host failed.
        obstacle: Why no takeover is allowed now, such as a pause.
    """
    if state.generation != generation:
        state = FailoverState(generation=generation)
    if request and request.generation == generation and _supersedes(request, state):
        state = FailoverState(generation=generation, round=request.round, in_sync=request.wants_sync)
    reason = obstacle.reason if obstacle else "" if state.in_sync else "its copy was not in sync"
    return replace(state, promoting=is_down and not reason, obstacle=reason if is_down else "", blocker=obstacle)


def _supersedes(request: LeaseReport, state: FailoverState) -> bool:
    """Return whether the active host's report replaces the primary's decision.

    A released round never returns to being in sync, because the active host may already have read the release.
    """
    return request.round > state.round or (request.round == state.round and not request.wants_sync)


def may_promote(state: FailoverState, answer: LeaseReport) -> bool:
    """Return whether the standby's report completes the takeover that `state` has asked for."""
    is_same_round = (answer.generation, answer.round) == (state.generation, state.round)
    return state.promoting and state.in_sync and is_same_round and answer.is_ready
