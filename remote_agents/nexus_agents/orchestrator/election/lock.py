"""Acquire and release the primary lock, and fence every write with it.

Every write by the primary is one transaction that starts with a fence: it checks that this host's session still holds
the lock and that no newer epoch has started. The epoch increases with each election and is the fencing token that the
writes carry. Checking the session alone is not enough: the same session can acquire the lock twice, and a write from
its first leadership term can reach Consul during the second.

A change and its event are in the same transaction, so the event log has every change. Only a committed transaction
renews the lease.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...common.atomic_files import write_atomically
from ...common.consul import Consul, ConsulError, encode_value, read_key, set_operation
from ...common.runtime import now, wall_time
from ...protocol import keys
from ...protocol.codec import to_data
from ...protocol.leadership import Event, EventKind, Heartbeat, PrimaryLock
from ...protocol.timing import LAN, TimingProfile
from .session import WRITE_TIMEOUT, Lease, Session
from .term_log import TermLog

MAX_EVENTS = 500
PRUNE_AFTER = 50  # new events between two prunings; a new primary prunes immediately
FENCE_OPERATIONS = 2  # at the start of each transaction: the checks of the session and of the epoch
MAX_OPERATIONS = 60  # per transaction, excluding the fence; Consul's limit is 64
# A worker's epoch can exceed the managers' only by the elections that were lost in a snapshot restore. A larger lead is
# ignored, so that a compromised worker cannot choose the epoch.
MAX_REPORTED_LEAD = 1000


class NotPrimaryError(Exception):
    """This host may not act as primary: its lease has expired, or Consul rejected its fence."""


class FencedLock:
    """One orchestrator's handle on the primary lock. Not thread-safe."""

    def __init__(
        self,
        consul: Consul,
        session: Session,
        host: str,
        epoch_file: Path,
        term_log: TermLog | None = None,
        timing: TimingProfile = LAN,
    ) -> None:
        """Create a handle that does not hold the lock yet.

        Args:
            consul: The client for the calling thread.
            session: The session that acquires the lock.
            host: This manager's name.
            epoch_file: Stores this host's latest epoch, so that it survives the restore of a Consul snapshot.
            term_log: Records the start and end of each leadership term.
            timing: Must be the profile of `session`, whose lock-delay outlasts the lease.
        """
        self._term_log = term_log
        self._consul, self._session, self._host, self._epoch_file = consul, session, host, epoch_file
        self._lock_session: str | None = None  # the session that acquired the lock for the current term
        self._epoch_index = 0  # the epoch key's ModifyIndex in this term; any later election changes it
        self._events, self._heartbeats, self._unpruned = 0, 0, 0
        self.service_apps: dict[str, str] = {}  # for events; it includes services that were removed
        self._lease = Lease(timing.lease)
        self.epoch = 0

    @property
    def held(self) -> bool:
        """Whether this host may act as primary: its current session acquired the lock, and the lease has not expired."""
        return self._lock_session is not None and self._lock_session == self._session.id and self._lease.remaining(now()) > 0

    def acquire(self, reported: Iterable[int] = ()) -> None:
        """Start a leadership term: acquire the lock, increase the epoch and record the event in one transaction.

        The session may already hold the lock.

        Consul checks the lock-delay before it replicates a transaction. If a running primary's session is invalidated
        between that check and the commit, the lock would be acquired without any delay. The transaction therefore also
        requires that the lock's key has not changed since it was read.

        Args:
            reported: Epochs that workers claim to have seen. The new epoch exceeds those within MAX_REPORTED_LEAD.

        Raises:
            NotPrimaryError: This host has no session yet.
            ConsulError: The lock-delay has not passed, another host won the election, or the call failed.
            OSError: The epoch cannot be stored on disk.
        """
        session = self._session.id
        if session is None:
            raise NotPrimaryError("no session yet")
        stored = read_key(self._consul, keys.EPOCH)
        lock_index = read_key(self._consul, keys.PRIMARY_LOCK).index(keys.PRIMARY_LOCK)
        disk_epoch = self._read_epoch()  # ahead of the KV store after a snapshot restore
        cluster_epoch = stored.get(keys.EPOCH) or 0  # the key is missing or was edited manually
        known_epoch = max((e for e in reported if e <= max(cluster_epoch, disk_epoch) + MAX_REPORTED_LEAD), default=0)
        epoch = max(cluster_epoch, disk_epoch, known_epoch) + 1
        self._write_epoch(epoch)
        self._events = 0
        value = encode_value(
            to_data(PrimaryLock(host=self._host, epoch=epoch, session=session, since=round(wall_time(), 3)))
        )
        event = self._event(epoch, session, Event(kind=EventKind.ELECTED, text=f"{self._host} is primary, epoch {epoch}"))
        try:
            self._epoch_index = self._commit(
                [
                    {"Verb": "cas", "Key": keys.PRIMARY_LOCK, "Value": value, "Index": lock_index},
                    {"Verb": "lock", "Key": keys.PRIMARY_LOCK, "Value": value, "Session": session},
                    {"Verb": "cas", "Key": keys.EPOCH, "Value": encode_value(epoch), "Index": stored.index(keys.EPOCH)},
                    self._heartbeat_operation(session),
                    event,
                ]
            )
        except ConsulError as error:
            if error.code == 409:  # definitely not acquired, so this host never wrote in this epoch
                self._write_epoch(disk_epoch)
            raise
        self._lock_session, self.epoch, self._unpruned = session, epoch, PRUNE_AFTER
        if self._term_log:
            self._term_log.begin(epoch, session, self._lease.remaining(now()))

    def write(self, operations: Iterable[Mapping[str, Any]], events: Iterable[Event]) -> int:
        """Commit operations and their events atomically behind the fence, renew the lease, and return the index.

        Raises:
            NotPrimaryError: The lease has expired or the fence failed. Nothing was written.
            ConsulError: With code 409, a condition in `operations` failed and nothing was written. With any other code,
                the transaction may have been committed.
        """
        fenced = self._fenced(operations, events)
        try:
            index = self._commit(fenced)
        except ConsulError as error:
            if error.code == 409 and min(error.failed_operations, default=0) < FENCE_OPERATIONS:
                self.drop("Consul rejected a write")
                raise NotPrimaryError("Consul rejected the write: the lock was lost") from error
            raise
        if self._term_log:
            self._term_log.extend(self._lease.remaining(now()))
        return index

    def _fenced(self, operations: Iterable[Mapping[str, Any]], events: Iterable[Event]) -> list[Mapping[str, Any]]:
        """Return a transaction that starts with the fence. Raises NotPrimaryError if the lease has expired."""
        fence = self.fence()
        event_operations = [self._event(self.epoch, self._lock_session or "", e) for e in events]
        self._unpruned += len(event_operations)
        return [*fence, *operations, *event_operations]

    def fence(self) -> tuple[Mapping[str, Any], ...]:
        """Return the checks that start each transaction. Other threads may call this. Raises NotPrimaryError."""
        if not self.held:
            raise NotPrimaryError("the lease expired by the local clock")
        return (
            {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": self._lock_session},
            {"Verb": "check-index", "Key": keys.EPOCH, "Index": self._epoch_index},
        )

    def _commit(self, operations: Sequence[Mapping[str, Any]]) -> int:
        """Commit a transaction that acquires or checks the lock, renew the lease, and return the transaction's index.

        The lease counts from the start of the call, because the commit proves only that the session held the lock at
        some time after that.
        """
        started_at = now()
        index = self._consul.transact(operations, WRITE_TIMEOUT)
        self._lease.renew(started_at)
        return index

    def heartbeat(self) -> None:
        """Renew the lease and show the standbys that the primary can write. Raises the same errors as `write`."""
        self.write([self._heartbeat_operation(self._lock_session or "")], [])

    def resign(self, reason: str) -> None:
        """End the leadership term, then release the lock and record the event atomically.

        The term ends first, because another host can acquire the lock while the response is still in transit: no
        lock-delay follows an explicit release.

        Raises:
            ConsulError: With code 409, the lock was already lost. Otherwise the session may still hold it.
        """
        if not self.held:
            self.drop()
            return
        unlock = {"Verb": "unlock", "Key": keys.PRIMARY_LOCK, "Value": "", "Session": self._lock_session}
        event = Event(kind=EventKind.RESIGNED, text=f"{self._host} resigned as primary: {reason}")
        operations = self._fenced([unlock], [event])
        self.drop(f"resigned: {reason}")
        self._consul.transact(operations, WRITE_TIMEOUT)

    def drop(self, reason: str = "the lease expired") -> None:
        """End the leadership term locally, without contacting Consul."""
        if self._term_log:
            self._term_log.end(reason)
        self._lock_session = None
        self._lease.end()

    def prune_events(self) -> None:
        """Delete a batch of old events once PRUNE_AFTER new ones were written. The newest MAX_EVENTS are retained."""
        if self._unpruned < PRUNE_AFTER:
            return
        _, event_keys = self._consul.get(f"/v1/kv/{keys.EVENTS}?keys")
        old = sorted(event_keys or ())[:-MAX_EVENTS]
        if old:
            self.write([{"Verb": "delete", "Key": key} for key in old[:MAX_OPERATIONS]], [])
        self._unpruned = PRUNE_AFTER if len(old) > MAX_OPERATIONS else 0

    def _heartbeat_operation(self, session: str) -> dict[str, Any]:
        self._heartbeats += 1
        return set_operation(keys.HEARTBEAT, to_data(Heartbeat(session=session, sequence=self._heartbeats)))

    def _event(self, epoch: int, session: str, event: Event) -> dict[str, Any]:
        """Return the write of an event. Its key, the epoch and a counter, is unique because an epoch has one writer."""
        self._events += 1
        event = replace(
            event,
            app=self.service_apps.get(event.service or ""),
            at=round(wall_time(), 3),
            epoch=epoch,
            host=self._host,
            session=session,
        )
        return set_operation(keys.event_key(epoch, self._events), to_data(event))

    def _read_epoch(self) -> int:
        try:
            return int(self._epoch_file.read_text())
        except (OSError, ValueError):
            return 0

    def _write_epoch(self, epoch: int) -> None:
        write_atomically(self._epoch_file, f"{epoch}\n", 0o600)
