"""Reorder the moves of a service with an explicit `update: stop-first`, so that it never has an extra instance.

The old replica is unassigned first, and its replacement is placed when the worker no longer reports it. Instances on dead
workers do not count, because failover cannot wait for them.
"""

from __future__ import annotations

from .model import Action, ObservedState
from .replicas import Replica, ServicePlacement
from .rollout import FAILING_STATES

Actions = tuple[Action, ...]


def stop_before_starting(placement: ServicePlacement, observed: ObservedState, steps: Actions) -> tuple[Actions, Actions]:
    """Return the steps to take now instead of those from `plan_service`, and the placements that must wait."""
    desired = placement.desired
    if not desired.exclusive or desired.count is None:
        return steps, ()
    assigned = len(placement.well_placed) + len(placement.misplaced) + len(placement.duplicates)
    stopping = sum(host in observed.workers and observed.workers[host].alive for host, _ in placement.draining)
    deferred = tuple(step for step in steps if step.kind == "place")[max(0, placement.count - assigned - stopping) :]
    if not deferred:
        return steps, ()
    # A stale worker would not stop its instance, which would only lose its traffic.
    steps = tuple(s for s in steps if s not in deferred and not (s.kind == "remove" and s.host in observed.stale))
    if steps or stopping or deferred[0].host in placement.unreachable | observed.stale:
        return steps, deferred
    if old := _next_to_move(placement, observed):
        reason = f"it stops before it moves: {deferred[0].reason}"
        steps = (Action("remove", desired.name, old.host, old.revision, reason, old.slot),)
    return steps, deferred


def _next_to_move(placement: ServicePlacement, observed: ObservedState) -> Replica | None:
    """Return the replica to stop, or None while an earlier replacement is not up."""
    candidates = [r for r in placement.misplaced or placement.well_placed if r.host not in observed.stale]
    old = min(candidates, key=lambda r: (r.replaceable, r.health, -r.crowding, -r.load, r.host), default=None)
    allows_downtime = old is not None and placement.drained.get(old.host, False)
    return old if all(r.up or (allows_downtime and r.state in FAILING_STATES) for r in placement.well_placed) else None
