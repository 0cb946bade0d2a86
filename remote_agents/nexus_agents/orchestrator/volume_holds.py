"""Release the holds of commands that have died, so that the services of their volumes run again.

A hold is released only if it is marked as releasable, and the session of its command no longer has an application lock.
A session never regains a lock. The command removes the mark before it changes any data, and both writes are
check-and-set, so only one of them succeeds. See docs/development/operations.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..common.consul import Consul, encode_value, read_prefix
from ..protocol import keys
from ..protocol.codec import to_data
from ..protocol.leadership import Event, EventKind
from ..protocol.view import KvView
from ..protocol.volumes import VolumePlacement
from .election.lock import FencedLock

ReleasableHolds = Mapping[str, tuple[VolumePlacement, int]]  # volume -> its placement and ModifyIndex
_MAX_RELEASES = 16  # per transaction, each with an event


def read_releasable_holds(values: KvView) -> ReleasableHolds:
    """Return the placements whose hold may be released, given a view of `keys.VOLUMES`."""
    return {
        name: (placement, values.index(keys.VOLUMES.of(name)))
        for name, placement in values.all(keys.VOLUMES).items()
        if placement.host and placement.hold and placement.hold.releasable
    }


def release_abandoned_holds(consul: Consul, lock: FencedLock, held: ReleasableHolds) -> bool:
    """Release the holds in `held` whose command has lost its lock, and return whether there were any.

    Raises:
        ConsulError: A call failed. With code 409, a placement has changed since it was read.
    """
    if not held:
        return False
    # A watch could be older than the holds, and lack the lock of a command that has just started.
    sessions = read_prefix(consul, keys.APPLICATION_LOCKS, consistent=True).application_lock_sessions()
    operations, events = [], []
    for name, (placement, index) in sorted(held.items()):
        if placement.hold and placement.hold.is_abandoned(sessions):
            value = encode_value(to_data(replace(placement, hold=None)))
            operations.append({"Verb": "cas", "Key": keys.VOLUMES.of(name), "Value": value, "Index": index})
            text = f"{name} stays on {placement.host} and is no longer held, because {placement.hold.command} has died"
            events.append(Event(kind=EventKind.HOLD_ENDED, text=text, target=placement.host))
    if operations:
        lock.write(operations[:_MAX_RELEASES], events[:_MAX_RELEASES])
    return bool(operations)
