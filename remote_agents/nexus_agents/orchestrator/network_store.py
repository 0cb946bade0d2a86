"""Store the network table and the address ledger, no later than the assignments that depend on them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..common.consul import Consul, read_key, set_operation
from ..common.runtime import now
from ..protocol import keys
from ..protocol.assignments import AssignmentVersion
from ..protocol.codec import to_data
from ..protocol.leadership import Event
from ..protocol.network import AddressLedger, NetworkTable, TableVersion
from .assignments import MAX_TRANSACTION_BYTES, Assignments, value_bytes
from .election.lock import FencedLock
from .network_table import NetworkInputs, NetworkPlanner

_KEYS: tuple[str, ...] = (keys.NETWORK_TABLE, keys.ADDRESS_LEDGER)
NETWORK_OPERATIONS = len(_KEYS)  # that `write` adds to a transaction
VERIFY_INTERVAL = 10.0  # seconds between two checks that the keys were not deleted or edited


class NetworkStore:
    """The primary's copy of both keys. Its methods raise ConsulError, after which the caller must `load` again."""

    def __init__(self, consul: Consul, lock: FencedLock) -> None:
        self._consul, self._lock = consul, lock
        self.table: NetworkTable | None = None
        self.assignment_versions: dict[str, AssignmentVersion] = {}  # by host; the caller sets them after `load`
        self._ledger: AddressLedger | None = None
        self._indexes = dict.fromkeys(_KEYS, 0)
        self._seen = TableVersion()
        self._verified_at = float("-inf")

    def load(self) -> None:
        """Read both keys. Call it before reading the assignments, so that `write` detects any change in between."""
        table, ledger = (read_key(self._consul, key, consistent=True) for key in _KEYS)
        self._indexes = {
            keys.NETWORK_TABLE: table.index(keys.NETWORK_TABLE),
            keys.ADDRESS_LEDGER: ledger.index(keys.ADDRESS_LEDGER),
        }
        self._seen = max(self._seen, self.table.version) if self.table else self._seen
        # Each job step reloads, and comparing is much cheaper than decoding.
        if table.data(keys.NETWORK_TABLE) != to_data(self.table):
            self.table = table.get(keys.NETWORK_TABLE)
        self._ledger, self._verified_at = ledger.get(keys.ADDRESS_LEDGER), now()

    def was_modified(self) -> bool:
        """Return whether a key has changed in Consul. It checks only once per VERIFY_INTERVAL."""
        if now() - self._verified_at < VERIFY_INTERVAL:
            return False
        self._verified_at = now()
        return any(read_key(self._consul, key, consistent=True).index(key) != index for key, index in self._indexes.items())

    def planner(self, inputs: NetworkInputs) -> NetworkPlanner:
        inputs = replace(inputs, stored_versions=self.assignment_versions)
        return NetworkPlanner(self.table, self._ledger, inputs, self._lock.epoch, self._seen)

    def write(
        self,
        inputs: NetworkInputs,
        assignments: Assignments,
        operations: Sequence[Mapping[str, Any]] = (),
        events: Sequence[Event] = (),
    ) -> bool:
        """Commit `operations` with the table for the resulting `assignments`. Return whether anything was written.

        If they do not fit in one transaction, the table goes first. Each transaction requires an unchanged table,
        because a request that timed out can still arrive, after its addresses were given to other instances.

        Raises:
            NotPrimaryError: The lease has expired or the lock was lost.
            ConsulError: The code is 409 if the table or a key in `operations` has changed since it was read.
        """
        if records := self.planner(inputs).next_table(assignments):
            writes = [
                {**set_operation(key, to_data(record)), "Verb": "cas", "Index": self._indexes[key]}
                for key, record in zip(_KEYS, records, strict=True)
            ]
            fits = value_bytes([*writes, *operations]) <= MAX_TRANSACTION_BYTES
            index = self._lock.write([*writes, *operations], events) if fits else self._lock.write(writes, [])
            (self.table, self._ledger), self._indexes = records, dict.fromkeys(_KEYS, index)
            if fits:
                self._record_assignments(operations, index)
                return True
        if operations:
            unchanged = {"Verb": "check-index", "Key": keys.NETWORK_TABLE, "Index": self._indexes[keys.NETWORK_TABLE]}
            self._record_assignments(operations, self._lock.write([unchanged, *operations], events))
        return bool(records or operations)

    def _record_assignments(self, operations: Sequence[Mapping[str, Any]], index: int) -> None:
        for (host,) in keys.ASSIGNMENTS.names_in(operation["Key"] for operation in operations):
            self.assignment_versions[host] = AssignmentVersion(self._lock.epoch, index)
