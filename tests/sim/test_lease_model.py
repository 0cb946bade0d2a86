"""The primary's timer formula holds in every interleaving, and it is tight: half a second less violates it."""

from __future__ import annotations

from itertools import combinations, product

import pytest

from nexus_agents.orchestrator.election.session import WRITE_TIMEOUT
from nexus_agents.orchestrator.election.waiting import HEARTBEAT_INTERVAL
from nexus_agents.protocol.timing import LAN, PROFILES, TimingProfile

from .lease_model import Rules, counterexample, lease_lapses, rules_for

pytestmark = pytest.mark.slow
L, R, A, D = (round(2 * seconds) for seconds in (LAN.lease, HEARTBEAT_INTERVAL, WRITE_TIMEOUT, LAN.lock_delay))
CONFIGURED = Rules(L, A, D)
each_profile = pytest.mark.parametrize("profile", PROFILES.values(), ids=PROFILES)


@each_profile
def test_configured_timers_are_multiples_of_half_a_second(profile: TimingProfile) -> None:
    """The model represents the agents' timers without rounding."""
    assert all(seconds % 0.5 == 0 for seconds in (profile.lease, HEARTBEAT_INTERVAL, WRITE_TIMEOUT, profile.lock_delay))


@each_profile
def test_configured_timers_are_safe_in_every_interleaving(profile: TimingProfile) -> None:
    """No write is committed after a newer election, and only the manager elected last acts as the primary."""
    states, lines = counterexample(rules_for(profile), "P1", "P5")
    assert not lines, "\n".join(lines)
    assert states > 10_000


@pytest.mark.parametrize(("old", "new"), list(combinations(PROFILES, 2)))
def test_managers_with_different_profiles_are_safe(old: str, new: str) -> None:
    """That requires each manager's session to have the lock-delay of its own profile."""
    before, after = rules_for(PROFILES[old]), rules_for(PROFILES[new])
    assert not counterexample(before._replace(other_profile=(after.lease, after.delay)), "P1", "P5")[1]
    assert counterexample(before._replace(other_profile=(after.lease, before.delay)), "P5")[1]


def test_shorter_lock_delay_is_unsafe() -> None:
    """The counterexample is the formula's worst case, L + A > D: a write that starts just before the lease expires."""
    _, lines = counterexample(CONFIGURED._replace(delay=D - 1), "P5")
    assert lines == [
        "             0.0 s  m1 sends lock",
        "             0.0 s  Consul commits lock from m1",
        "             0.0 s  m1 receives the response to lock",
        "             0.0 s  the session of m1 is invalidated",
        "just before  3.0 s  m1 sends write",
        "             3.5 s  m2 sends lock",
        "             3.5 s  Consul commits lock from m2",
    ]


@pytest.mark.parametrize(("lease", "write_timeout"), list(product(range(1, 5), range(1, 4))))
def test_formula_is_exact(lease: int, write_timeout: int) -> None:
    """For every lock-delay up to more than required, two primaries are possible exactly when L + A > D."""
    for delay in range(lease + write_timeout + 2):
        _, lines = counterexample(Rules(lease, write_timeout, delay), "P1", "P5")
        assert bool(lines) == (lease + write_timeout > delay), (lease, write_timeout, delay, lines)


def test_fence_rejects_stale_writes_regardless_of_timers() -> None:
    """With no lock-delay or a stopped clock, two primaries can coexist, but the older one cannot commit a write."""
    for rules in (Rules(2, 1, 0), Rules(2, 1, 3, clock_may_stop=True)):
        assert counterexample(rules, "P5")[1]
        assert not counterexample(rules, "P1")[1]


@pytest.mark.parametrize(("fence", "invariant"), [("nothing", "P1"), ("session", "P1"), ("session", "P5")])
def test_weaker_fence_is_unsafe(fence: str, invariant: str) -> None:
    """A session can acquire the lock twice, so a delayed write or unlock from its first term could apply in its second."""
    lines = counterexample(CONFIGURED._replace(fence=fence), invariant)[1]  # type: ignore[arg-type]
    assert lines, "the model found no counterexample for a fence without the epoch"


def test_primary_must_end_its_term_before_unlocking() -> None:
    """Another manager can acquire the lock while the response to the unlock is delayed or lost."""
    lines = counterexample(CONFIGURED._replace(drops_first=False), "P5")[1]
    assert lines[-3:] == [
        "             0.0 s  Consul commits unlock from m1",
        "             0.0 s  m2 sends lock",
        "             0.0 s  Consul commits lock from m2",
    ]


def test_lease_survives_one_lost_heartbeat() -> None:
    """It does exactly when L >= R + A, checked for the configured timers and all timers up to four seconds."""
    assert not any(lease_lapses(rules_for(profile).lease, R, A) for profile in PROFILES.values())
    for lease in range(1, 9):
        for renew in range(1, 9):
            for write_timeout in range(1, 9):
                assert bool(lease_lapses(lease, renew, write_timeout)) == (lease < renew + write_timeout), (
                    lease,
                    renew,
                    write_timeout,
                )
    assert lease_lapses(R + A - 1, R, A) == [
        "             1.0 s  a heartbeat is lost",
        "             1.5 s  the lease expires",
    ]
