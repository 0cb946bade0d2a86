"""Tests of when a standby may destroy the session of a primary that has stopped sending heartbeats."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from nexus_agents.orchestrator.agent import RETRY_DELAY
from nexus_agents.orchestrator.election.session import WRITE_TIMEOUT
from nexus_agents.orchestrator.election.waiting import CONFIRM_AFTER, HEARTBEAT_INTERVAL, SUSPECT_AFTER, HeartbeatMonitor
from nexus_agents.protocol.timing import LAN, PROFILES


def confirmed_at(
    heartbeats: dict[float, object], until: float, leader_outage: tuple[float, float] = (0.0, 0.0)
) -> float | None:
    """Simulate a standby that polls every 0.1 s. Return the time at which it confirms a stalled primary, or None."""
    monitor, last = HeartbeatMonitor(), None
    for tick in range(int(until * 10) + 1):
        at = tick / 10
        last = heartbeats.get(at, last)
        monitor.observe(last, at)
        if not monitor.is_overdue(at):
            continue
        if leader_outage[0] <= at < leader_outage[1]:
            monitor.reset()
        elif monitor.confirm_stalled(last, at):
            return at
    return None


def test_stalled_primary_is_detected_within_the_failover_guarantee() -> None:
    """Detection takes SUSPECT_AFTER plus CONFIRM_AFTER. With the lock delay, that must be under 15 s."""
    confirmed = confirmed_at({0.0: 1, 2.0: 2}, 30)
    assert confirmed is not None
    assert SUSPECT_AFTER + CONFIRM_AFTER <= confirmed - 2.0 <= SUSPECT_AFTER + CONFIRM_AFTER + 0.5
    assert confirmed - 2.0 + max(profile.lock_delay for profile in PROFILES.values()) < 15


@given(st.lists(st.integers(1, int(HEARTBEAT_INTERVAL * 10)), min_size=5, max_size=60))
def test_primary_with_timely_heartbeats_is_never_evicted(pauses: list[int]) -> None:
    heartbeats, at = {}, 0
    for n, pause in enumerate(pauses):
        heartbeats[at / 10] = n
        at += pause
    assert confirmed_at(heartbeats, at / 10) is None  # type: ignore[arg-type]


def test_stall_is_not_confirmed_without_a_consul_leader() -> None:
    """No primary can write without a leader, so missing heartbeats prove nothing and the timer restarts."""
    assert confirmed_at({0.0: 1}, 30, leader_outage=(0, 31)) is None
    confirmed = confirmed_at({0.0: 1}, 60, leader_outage=(0, 20))
    assert confirmed is not None
    assert confirmed >= 20 + CONFIRM_AFTER


def test_heartbeat_between_two_confirmations_clears_the_suspicion() -> None:
    """The Consul leader has a newer heartbeat than the standby's local server."""
    monitor = HeartbeatMonitor()
    monitor.observe(1, 0.0)
    assert monitor.is_overdue(SUSPECT_AFTER)
    assert not monitor.confirm_stalled(1, SUSPECT_AFTER)
    assert not monitor.confirm_stalled(2, SUSPECT_AFTER + CONFIRM_AFTER)
    assert not monitor.is_overdue(SUSPECT_AFTER + CONFIRM_AFTER + 1)


def test_lock_delay_covers_the_lease_and_the_last_write() -> None:
    """An evicted primary may still have a lease, so the lock must stay unavailable until its last write has ended."""
    assert all(profile.lease + WRITE_TIMEOUT <= profile.lock_delay for profile in PROFILES.values())
    assert CONFIRM_AFTER > HEARTBEAT_INTERVAL


def test_lease_outlasts_one_lost_heartbeat() -> None:
    assert LAN.lease >= HEARTBEAT_INTERVAL + WRITE_TIMEOUT
    assert LAN.lease > HEARTBEAT_INTERVAL + WRITE_TIMEOUT + RETRY_DELAY
