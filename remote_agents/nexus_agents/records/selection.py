"""Decide which load balancers to publish. Times are monotonic seconds."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from ..protocol.dns import BalancerState

FAILURE_GRACE = 4.0  # seconds of failed probes before a withdrawal; longer than a restart of Caddy
RECOVERY_TIME = 30.0  # seconds without a failed probe before a withdrawn load balancer is healthy again
USABLE_STATES = (BalancerState.HEALTHY, BalancerState.RECOVERING, BalancerState.DRAINING)  # best first


@dataclass(frozen=True, slots=True)
class Health:
    """A load balancer's state, ignoring drains. `since` is when a healthy one began to fail, or a failed one to respond."""

    state: BalancerState
    since: float | None = None


def next_health(previous: Health | None, *, is_alive: bool, responds: bool, at: float) -> Health:
    """Apply the results of the gossip check and of one probe. `previous` is None for a new load balancer."""
    if not is_alive:
        return Health(BalancerState.HOST_DOWN)
    if previous is None:
        return Health(BalancerState.HEALTHY if responds else BalancerState.UNRESPONSIVE)
    since = at if previous.since is None else previous.since
    was_healthy = previous.state is BalancerState.HEALTHY
    if responds:
        is_stable = was_healthy or at - since >= RECOVERY_TIME
        return Health(BalancerState.HEALTHY) if is_stable else Health(BalancerState.RECOVERING, since)
    if was_healthy and at - since < FAILURE_GRACE:
        return replace(previous, since=since)
    return Health(BalancerState.UNRESPONSIVE)


def select_balancers(states: Mapping[str, BalancerState], certified: Collection[str] = ()) -> list[str]:
    """Return the load balancers in the best usable state, sorted. Empty if none responds.

    Those that are `certified` for the domain take precedence. If none is, the others are published, because a CA issues
    the first certificate only after the domain resolves.
    """
    for candidates in (certified, states):
        for state in USABLE_STATES:
            if selected := sorted(name for name in candidates if states[name] is state):
                return selected
    return []
