"""Release the holds of commands that have died, so that the services of their volumes run again.

A hold is released only if it is marked as releasable, and the session of its command no longer has an application lock.
A session never regains a lock. The command removes the mark before it changes any data, and both writes are
check-and-set, so only one of them succeeds. See docs/development/operations.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from ..common.consul import Consul, decode_entry, encode_value
from ..protocol import keys
from ..protocol.codec import to_data, try_from_data
from ..protocol.leadership import Event, EventKind
from ..protocol.volumes import VolumePlacement
from .election.lock import FencedLock

ReleasableHolds = Mapping[str, tuple[VolumePlacement, int]]  # volume -> its placement and ModifyIndex
_MAX_RELEASES = 16  # per transaction, each with an event


def read_releasable_holds(entries: Iterable[Mapping[str, Any]]) -> ReleasableHolds:
    """Return the placements whose hold may be released, given the entries under `keys.VOLUMES`."""
    stored = ((entry, try_from_data(VolumePlacement, decode_entry(entry))) for entry in entries)
    return {
        str(entry["Key"]).removeprefix(keys.VOLUMES): (placement, int(entry["ModifyIndex"]))
        for entry, placement in stored
        if placement and placement.host and placement.hold and placement.hold.releasable
    }


def release_abandoned_holds(consul: Consul, lock: FencedLock, held: ReleasableHolds) -> bool:
    """Release the holds in `held` whose command has lost its lock, and return whether there were any.

    Raises:
        ConsulError: A call failed. With code 409, a placement has changed since it was read.
    """
    if not held:
        return False
    # A watch could be older than the holds, and lack the lock of a command that has just started.
    _, locks = consul.get(f"/v1/kv/{keys.APPLICATION_LOCKS}?recurse&consistent")
    sessions = {entry.get("Session") for entry in locks or ()}
    operations, events = [], []
    for name, (placement, index) in sorted(held.items()):
        if placement.hold and placement.hold.is_abandoned(sessions):
            value = encode_value(to_data(replace(placement, hold=None)))
            operations.append({"Verb": "cas", "Key": keys.volume_key(name), "Value": value, "Index": index})
            text = f"{name} stays on {placement.host} and is no longer held, because {placement.hold.command} has died"
            events.append(Event(kind=EventKind.HOLD_ENDED, text=text, target=placement.host))
    if operations:
        lock.write(operations[:_MAX_RELEASES], events[:_MAX_RELEASES])
    return bool(operations)
