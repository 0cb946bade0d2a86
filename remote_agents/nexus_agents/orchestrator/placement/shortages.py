"""Explain why replicas of a service cannot be placed or updated, if the cause is memory or architecture."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ...protocol import naming
from ...protocol.capacity import Shortage, ShortageReason
from .memory import MemoryBudget
from .model import Action, DesiredService, ObservedState
from .replicas import ServicePlacement
from .rollout import is_update_stuck


def memory_shortage(service: DesiredService, observed: ObservedState, free: Mapping[str, int], count: int = 1) -> Shortage:
    """Return the shortage of `count` instances. `free` has the MiB that one could use on each worker, and is not empty."""
    host = max(sorted(free), key=lambda host: free[host])
    return Shortage(
        reason=ShortageReason.MEMORY,
        instances=count,
        request_mb=service.request_mb,
        host=host,
        free_mb=max(0, free[host]),
        allocatable_mb=observed.workers[host].allocatable_mb or 0,
    )


def architecture_shortage(service: DesiredService, count: int = 1) -> Shortage:
    """Return the shortage of `count` instances that no available worker can execute."""
    return Shortage(reason=ShortageReason.ARCHITECTURE, instances=count, architectures=service.architectures)


def delay(service: DesiredService, observed: ObservedState, memory: MemoryBudget, steps: Collection[Action]) -> Shortage:
    """Return the temporary shortage of the steps that `MemoryBudget.admit` has delayed."""
    free = {step.host: memory.free_now(step.host) for step in steps}
    return replace(memory_shortage(service, observed, free, len(steps)), temporary=True)


def find_shortage(placement: ServicePlacement, observed: ObservedState, memory: MemoryBudget) -> Shortage | None:
    """Return what a service without pinned volumes lacks, if anything. Call it after its steps were admitted."""
    service, old = placement.desired, [r for r in placement.well_placed if r.outdated]
    taken = [r.host for r in placement.well_placed] + [r.host for r in placement.misplaced if r.host in placement.backoffs]
    taken += (*placement.free, *placement.last_resort)
    missing = placement.count - len(taken)
    if missing <= 0 and placement.eligible and not old:
        return None
    usable = [w for w in observed.workers.values() if w.is_usable and w.has_labels(service.labels)]
    candidates = [w.name for w in usable if service.matches(w) and (service.stackable or w.name not in taken)]
    full = {host: memory.free(host) for host in candidates if host in placement.full or not memory.capacity(service, host)}
    if missing > 0 and full:
        shortage = memory_shortage(service, observed, full, missing)
    elif (missing > 0 or (service.count is None and not placement.eligible)) and not all(map(service.matches, usable)):
        shortage = architecture_shortage(service, max(1, missing))
    elif old and all(r.host in placement.full for r in old) and not placement.backoffs and is_update_stuck(placement):
        for replica in old:
            claim = memory.claims(service, replica.host).get(replica.slot)
            reusable = claim.lasting_mb if claim and replica.revision != service.revision else 0
            full[replica.host] = memory.free(replica.host) + reusable
        return memory_shortage(service, observed, full, len(old))
    else:
        return None
    # Replicas that are missing during maintenance are expected, and the drain's status reports them.
    drained = [observed.workers[host] for host in placement.drained if service.count is not None]
    return replace(shortage, temporary=any(map(service.matches, drained)))


def mark_temporary(
    shortages: Mapping[str, Shortage], observed: ObservedState, desired: Mapping[str, DesiredService]
) -> dict[str, Shortage]:
    """Mark the shortages that an update in progress may end, because it shrinks or moves an instance."""
    changing = set()
    for (instance, host), claim in observed.claims.items() if shortages else ():
        name, revision = naming.service_of(instance), observed.assignments.get(host, {}).get(instance)
        if revision and name in desired and observed.workers[host].is_usable:
            may_move = revision != desired[name].revision or not desired[name].matches(observed.workers[host])
            if claim.shrinks or (may_move and name not in shortages):
                changing.add(host)
    return {
        name: replace(shortage, temporary=True)
        if shortage.reason is ShortageReason.MEMORY and any(desired[name].matches(observed.workers[h]) for h in changing)
        else shortage
        for name, shortage in shortages.items()
    }
