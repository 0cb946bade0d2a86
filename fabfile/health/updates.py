"""Work out which version each service should run now: the desired one, or an older one because of a revert."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.rollouts import Rollout, RolloutState, running_spec
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.view import KvView


@dataclass(frozen=True, slots=True)
class Update:
    """The progress of a service towards its desired version.

    Attributes:
        spec: The version that its instances should run, or None if the service was removed.
        rollout: The record of the desired revision.
        awaits: The services that the desired version waits for. Empty if it is postponed.
        is_postponed: Whether it keeps its old version until the next deploy, because a dependency was reverted.
    """

    spec: ServiceSpec | None = None
    rollout: Rollout | None = None
    awaits: tuple[str, ...] = ()
    is_postponed: bool = False


def parse_updates(
    desired: Mapping[str, ServiceSpec],
    assigned: Collection[ServiceSpec],
    blocked: Collection[str],
    values: KvView,
) -> dict[str, Update]:
    """Return the update of each desired service, given the names in `keys.BLOCKED_SERVICES`."""
    approved = {name: values.get(keys.APPROVED_VERSIONS.of(name)) for name in desired}
    updates = {}
    for name, spec in desired.items():
        record = values.get(keys.ROLLOUTS.of(name))
        if record and record.revision == spec.revision:
            updates[name] = Update(running_spec(spec, record), record)
        else:
            updates[name] = Update(spec, awaits=_awaited_services(spec, approved[name]))
    for name in _behind_reverts(desired, updates).intersection(blocked):
        if old := next((spec for spec in assigned if spec.name == name), approved[name]):
            updates[name] = Update(replace(desired[name], revision=old.revision), is_postponed=True)
    return updates


def _awaited_services(spec: ServiceSpec, approved: ServiceSpec | None) -> tuple[str, ...]:
    if (spec.replicas.is_zero and not spec.is_job) or (approved and approved.revision == spec.revision):
        return ()
    return tuple(dict.fromkeys((*spec.depends_on, *spec.awaited_releases)))


def _behind_reverts(desired: Mapping[str, ServiceSpec], updates: Mapping[str, Update]) -> set[str]:
    """Return the services that wait for a reverted version, directly or through others."""
    reverted = {name for name, u in updates.items() if u.rollout and u.rollout.state is RolloutState.REVERTED}
    found = {name for name, u in updates.items() if u.awaits and reverted.intersection(desired[name].depends_on)}
    while more := {name for name, u in updates.items() if found.intersection(u.awaits)} - found:
        found |= more
    return found
