"""Read and write volume placements (`keys.VOLUMES`), which record the host that has each volume's data.

The transaction that places a volume's first service also creates the key, provided that it does not exist. Every later
placement checks that the key is unchanged. A primary with a stale view therefore cannot start a service away from its
data. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ..common.consul import encode_value
from ..protocol import keys, naming, volumes
from ..protocol.codec import to_data
from ..protocol.spec import DesiredServices, ServiceSpec
from ..protocol.view import KvView
from .assignments import Assignments
from .placement.model import Action, DesiredService, ObservedState, VolumePlacement

Services = Mapping[str, DesiredService]


def read_volume_placements(values: KvView) -> dict[str, VolumePlacement]:
    """Return the placements by volume. An invalid entry has an unknown host, which neither starts nor stops anything."""
    return {
        name: VolumePlacement(
            stored.host, stored.hold.reason if stored.hold else None, values.index(keys.VOLUMES.of(name)), stored.fenced
        )
        for name, stored in values.all(keys.VOLUMES).items()
    }


def fenced_services(
    placements: Mapping[str, VolumePlacement], published: DesiredServices | None, assignments: Assignments
) -> frozenset[tuple[str, str]]:
    """Return (host, service) for each service that is unassigned from a host, but may still run there on a stale volume.

    Such an instance does not drain. It leaves the network table at once, and its successor does not wait for it to stop.
    """
    return frozenset(
        (host, name)
        for volume, placement in placements.items()
        for host in placement.fenced
        for name, spec in (published.services if published else {}).items()
        if volume in spec.pinned_volumes and name not in map(naming.service_of, assignments.get(host, ()))
    )


def find_volume_copies(markers: Iterable[tuple[str, ...]], assignments: Assignments) -> dict[str, set[str]]:
    """Return the hosts that have data of each volume, according to their markers and assignments.

    If a single-instance service uses the volume, only its host counts: other hosts have copies from before a move.
    """
    copies, exclusive = dict[str, set[str]](), dict[str, set[str]]()
    for host, volume in markers:
        copies.setdefault(volume, set()).add(host)
    for host, specs in assignments.items():
        for spec in specs.values():
            for volume in spec.pinned_volumes:
                (copies if spec.replicas.all else exclusive).setdefault(volume, set()).add(host)
    return copies | exclusive


def placement_operations(
    actions: Iterable[Action], services: Services, placements: Mapping[str, VolumePlacement]
) -> list[dict[str, Any]]:
    """Return an operation for each volume that the actions use. It creates the placement or checks that it is unchanged."""
    operations: dict[str, dict[str, Any]] = {}
    for action in actions:
        for volume in services[action.service].volumes if action.kind != "remove" else ():
            operations.setdefault(volume, _placement_operation(volume, action.host, placements.get(volume)))
    return list(operations.values())


def backfill_operations(observed: ObservedState, services: Services) -> list[dict[str, Any]]:
    """Return operations that recreate the missing placements of volumes in use, for example after a key was deleted."""
    hosts_by_volume: dict[str, set[str]] = {}
    for host, revisions in observed.assignments.items():
        for instance, revision in revisions.items():
            name = naming.service_of(instance)
            if name in services and services[name].revision == revision:
                for volume in services[name].volumes:
                    hosts_by_volume.setdefault(volume, set()).add(host)
    missing = {
        volume: min(hosts)
        for volume, hosts in hosts_by_volume.items()
        if len(hosts) == 1 and volume not in observed.volume_placements
    }
    return [_placement_operation(volume, host, None) for volume, host in sorted(missing.items())]


def next_backup_move(published: DesiredServices, observed: ObservedState) -> tuple[str, str] | None:
    """Return a group's volume whose placement is not on a ready member, and the host of one. A held volume stays."""
    members = [spec for spec in published.services.values() if spec.is_member]
    for volume in sorted({volume for spec in members for volume in spec.pinned_volumes}):
        placement = observed.volume_placements.get(volume, VolumePlacement(""))
        ready = [host for host, spec in volumes.members_by_host(members, volume).items() if _is_ready(spec, host, observed)]
        if ready and placement.hold is None and placement.host not in ready:
            return volume, min(ready)
    return None


def _is_ready(spec: ServiceSpec, host: str, observed: ObservedState) -> bool:
    instances = (observed.instances.get((name, host)) for name in observed.assigned(spec.name, host))
    return host not in observed.stale and any(instance and instance.passing for instance in instances)


def backup_move_operations(volume: str, host: str, observed: ObservedState, specs_index: int) -> list[dict[str, Any]]:
    """Return the transaction for a `next_backup_move`, given the ModifyIndex of the specs on which it was planned.

    After a group has shrunk, the placement selects the only current copy. Its own index would not show that if the host is
    the same, because Consul ignores a write of an equal value.
    """
    index = observed.volume_placements.get(volume, VolumePlacement("")).index
    unchanged_specs = {"Verb": "check-index", "Key": keys.DESIRED_SERVICES, "Index": specs_index}
    return [unchanged_specs, {**_placement_operation(volume, host, None), "Index": index}]


def limit_actions(
    actions: Sequence[Action], services: Services, placements: Mapping[str, VolumePlacement], max_operations: int
) -> Sequence[Action]:
    """Return the leading actions whose assignments, events and volume placements fit in `max_operations`."""

    def count_operations(batch: Sequence[Action]) -> int:
        return len({a.host for a in batch}) + len(batch) + len(placement_operations(batch, services, placements))

    actions = actions[:max_operations]
    while count_operations(actions) > max_operations:
        actions = actions[:-1]
    return actions


def _placement_operation(volume: str, host: str, placement: VolumePlacement | None) -> dict[str, Any]:
    key = keys.VOLUMES.of(volume)
    if placement is None:
        return {"Verb": "cas", "Key": key, "Value": encode_value(to_data(volumes.VolumePlacement(host=host))), "Index": 0}
    return {"Verb": "check-index", "Key": key, "Index": placement.index}
