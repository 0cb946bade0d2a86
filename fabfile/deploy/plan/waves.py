"""Order hosts into waves that preserve the Raft quorum."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby

from ...config.model.cluster import Cluster
from ...session.facts.managers import demoted_managers, running_managers, stopped_managers
from ...session.facts.model import Facts
from ...session.facts.paths import (
    BACKUP_MANAGER_SECRETS_FILE,
    BACKUP_MANAGER_UNIT,
    FILES_SETTINGS_FILE,
    FILES_SOCKET,
    MESH_PEERS_FILE,
    MESH_UNIT,
)
from .diff import ChangeKind, FileChange, HostPlan, UnitAction

_WORKER_BATCH_FRACTION = 0.34  # fraction of the workers that may change at the same time; at least one worker
# The managers' files with a key for each host. Neither traffic nor the quorum depends on the units that read them.
_HOST_LISTS = (FILES_SETTINGS_FILE, BACKUP_MANAGER_SECRETS_FILE)
_HOST_LIST_ACTIONS = {
    (UnitAction.RELOAD, MESH_UNIT),
    (UnitAction.RESTART, FILES_SOCKET),
    (UnitAction.RESTART, BACKUP_MANAGER_UNIT),
}


def managers_joining_first(cluster: Cluster, facts: Mapping[str, Facts], plans: Mapping[str, HostPlan]) -> tuple[str, ...]:
    """Return the new managers that must become voters before the running ones restart.

    This applies when exactly two managers run, as during a replacement, because restarting either would lose the quorum.
    Otherwise the running managers go first. A demoted manager counts as a third voter until its own wave.
    """
    running = running_managers(cluster, facts)
    if demoted_managers(cluster, facts):
        return ()
    if len(running) != 2 or not any(h.name in plans and plans[h.name].restarts("consul.service") for h in running):
        return ()
    deployed = (*running, *stopped_managers(cluster, facts))
    return tuple(h.name for h in cluster.hosts_with_role("manager") if h.name in plans and h not in deployed)


@dataclass(frozen=True, slots=True)
class Wave:
    """Hosts that change together. `title` appears in progress lines."""

    title: str
    hosts: tuple[str, ...]


def plan_waves(
    cluster: Cluster,
    plans: Mapping[str, HostPlan],
    running: Collection[str],
    leader: str | None,
    first: Collection[str] = (),
    former: Collection[str] = (),
    joining: Collection[str] = (),
) -> list[Wave]:
    """Order the hosts that have changes into waves.

    1. Managers in `first`. A new manager may be needed to keep the quorum while the others restart.
    2. Running managers, one at a time, with the Raft leader last.
    3. New managers, one at a time.
    4. Former managers, one at a time.
    5. Workers, in batches.
    6. Load balancers, one at a time, with new ones last. An ACME challenge for a new load balancer may reach an existing
       one, which must already know where to forward it.

    Consecutive waves are joined if they cannot interrupt anything, as after a worker was added or removed. If no manager
    is running, there is no quorum to protect and all hosts change in one wave.

    Args:
        running: The managers on which Consul is running as a server.
        leader: The Raft leader, or None if it is unknown.
        first: The managers that go first.
        former: The hosts that lose the manager role.
        joining: The hosts that gain the load balancer role.
    """
    changing = [h for h in cluster.hosts if h.name in plans and not plans[h.name].is_empty]
    if not running:
        return [Wave("first start", tuple(h.name for h in changing))] if changing else []
    managers = sorted(
        (h.name for h in changing if h.has_role("manager")),
        key=lambda name: (name not in running and name not in first, name == leader, name not in first),
    )
    demoted = [h.name for h in changing if not h.has_role("manager") and h.name in former]
    others = [h for h in changing if not h.has_role("manager") and h.name not in demoted]
    balancers = sorted((h.name for h in others if h.has_role("loadbalancer")), key=lambda name: name in joining)
    workers = [h.name for h in others if not h.has_role("loadbalancer")]
    waves = [
        *(Wave("manager", (name,)) for name in managers),
        *(Wave("former manager", (name,)) for name in demoted),
        *_batches("workers", workers, max(1, int(len(cluster.hosts_with_role("worker")) * _WORKER_BATCH_FRACTION))),
        *(Wave("load balancer", (name,)) for name in balancers),
    ]
    return list(_join_harmless(waves, plans))


def _join_harmless(waves: Iterable[Wave], plans: Mapping[str, HostPlan]) -> Iterator[Wave]:
    for is_harmless, run in groupby(waves, lambda wave: all(_is_harmless(plans[name]) for name in wave.hosts)):
        group = list(run)
        if is_harmless and len(group) > 1:
            yield Wave("hosts", tuple(name for wave in group for name in wave.hosts))
        else:
            yield from group


def _is_harmless(plan: HostPlan) -> bool:
    """Return whether the plan changes only `_HOST_LISTS`, or removes peers without changing the link to any other."""

    def is_list_update(change: FileChange) -> bool:
        if change.path != MESH_PEERS_FILE:
            return change.kind is ChangeKind.UPDATE and change.path in _HOST_LISTS
        before, after = (file.content if file else None for file in (change.actual, change.desired))
        return before is not None and after is not None and set(after.splitlines()) <= set(before.splitlines())

    has_other_work = plan.accounts or plan.interrupted or {(u.action, u.name) for u in plan.units} - _HOST_LIST_ACTIONS
    return bool(plan.files) and not has_other_work and all(map(is_list_update, plan.files))


def _batches(title: str, names: list[str], size: int) -> Iterator[Wave]:
    for start in range(0, len(names), size):
        yield Wave(title, tuple(names[start : start + size]))
