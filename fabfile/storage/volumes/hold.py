"""Hold volumes, which makes the primary stop their services. See docs/development/operations.md.

Every write is one transaction that checks the application's lock and the index of each placement. A command that was
suspended until its lock ended therefore cannot switch to a copy that the services have outdated.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from nexus_agents.protocol import keys

from ...common.errors import NexusError, RefusedError
from ...session.consul_client.application_lock import ApplicationLock
from ...session.consul_client.kv import Delete, KvConflictError, KvStore, Put
from .model import PERSISTENT_HOLDS, Placement
from .store import PlacementStore


class Hold:
    """A command's hold on one or more volumes. Methods raise HostError if no manager is reachable.

    Args:
        lock: The lock of the volumes' application, which the caller has acquired.
        placements: The placements as the caller has read them.
        conflict: The error that a write raises if the lock has ended, or if another process has changed a placement.

    Attributes:
        placements: The placements by volume name, as of the last `write`.
    """

    def __init__(
        self, store: KvStore, lock: ApplicationLock, placements: Iterable[Placement], conflict: RefusedError
    ) -> None:
        self._kv, self._store, self._lock, self._conflict = store, PlacementStore(store), lock, conflict
        self.placements = {placement.name: placement for placement in placements}

    def take(self, host: str, *, command: str, reason: str, is_serving: bool, skip: Collection[str] = ()) -> None:
        """Set the hold on all volumes at once. The caller must then wait until the volumes are unused.

        An existing hold is taken over, because no other command can rely on it without the lock. One of PERSISTENT_HOLDS
        keeps its reason. The primary may lift the hold if this command dies, so the caller must call `begin_switch` or
        `make_persistent` before it changes data on a host.

        Args:
            host: The host that has the volumes.
            command: The running command.
            reason: Shown to other operators.
            is_serving: Whether the services could run on the host if the volumes were not held.
            skip: The volumes whose existing hold is left to the command that has set it.
        """
        held, now = [], time.time()
        for placement in (placement for name, placement in self.placements.items() if name not in skip):
            claimed = placement.claimed_by(command, self._lock.session, is_serving=is_serving and placement.host == host)
            held.append(claimed.held_on(host, placement.hold if placement.hold in PERSISTENT_HOLDS else reason, now))
        try:
            self.write(*held)
        except BaseException:
            with suppress(NexusError):
                self._withdraw(held)
            raise

    def _withdraw(self, held: Iterable[Placement]) -> None:
        """Put back the earlier placements if a failed `take` has stored `held`. The caller has changed no data yet."""
        stored = self._store.all()
        taken = (stored[p.name] for p in held if p.name in stored and stored[p.name].value() == p.value())
        self._kv.transact((self._lock.fence, *(_undo(self.placements[p.name], p) for p in taken)))

    @contextmanager
    def lifted_afterwards(self, on_failure: Callable[[], None]) -> Iterator[None]:
        """Lift the hold after the block. If the block fails, call `on_failure` instead, which lifts it if that is safe."""
        try:
            yield
        except BaseException:
            on_failure()
            raise
        self.lift()

    def begin_switch(self) -> None:
        """Stop the primary from lifting the hold if this command dies. Raises RefusedError if the hold has ended."""
        self.write(*(replace(placement, ends_with_lock=False) for placement in self.placements.values()))

    def make_persistent(self, reason: str) -> None:
        """Make the hold outlast even a failure of this command. `reason` is one of PERSISTENT_HOLDS."""
        self.write(*(replace(p, hold=reason) for p in self.placements.values() if p.hold not in PERSISTENT_HOLDS))

    def write(self, *placements: Placement) -> None:
        """Store changed versions of `self.placements` in one transaction. Raises RefusedError."""
        if not placements:
            return
        self._transact(placements)
        stored = self._store.all()
        if any(p.name not in stored or stored[p.name].value() != p.value() for p in placements):
            raise self._conflict
        self.placements |= {placement.name: stored[placement.name] for placement in placements}

    def lift(self) -> None:
        """Let the services start on the recorded host. PERSISTENT_HOLDS stay: a restore or a rename is unfinished."""
        current = (placement for placement in self._store.all().values() if placement.name in self.placements)
        if lifted := [p.active_on(p.host) for p in current if p.hold not in (None, *PERSISTENT_HOLDS)]:
            self._transact(lifted)

    def _transact(self, placements: Sequence[Placement]) -> None:
        try:
            self._kv.transact((self._lock.fence, *map(put_placement, placements)))
        except KvConflictError as error:
            # If a response was lost, the transaction was repeated on the next manager, and conflicts with itself.
            stored = self._store.all()
            pairs = [(placement, stored.get(placement.name)) for placement in placements]
            is_stored = all(after and after.value() == written.value() for written, after in pairs)
            if not (is_stored and any(after and after.index != written.index for written, after in pairs)):
                raise self._conflict from error


def _undo(before: Placement, stored: Placement) -> Put | Delete:
    return put_placement(replace(before, index=stored.index)) if before.index else Delete(keys.VOLUMES.of(before.name))


def put_placement(placement: Placement) -> Put:
    """Return the operation that stores the placement in a transaction, unless its entry has changed since it was read."""
    return Put(keys.VOLUMES.of(placement.name), placement.value(), index=placement.index)
