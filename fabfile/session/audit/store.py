"""Store audit records in Consul and the journal, and queue them locally until then.

Each command has one key in Consul's KV store and one line in a host's journal.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from nexus_agents.protocol.keys import AUDIT

from ...common.errors import HostError
from ..consul_client.api import Consul
from ..consul_client.kv import KvStore
from ..ssh.remote import Remote
from ..workspace.state import StateDirectory
from ..workspace.vault.store import Vault
from .model import AuditRecord, format_record, keys_to_prune, parse_record

JOURNAL_TAG = "nexus-audit"
_PRUNE_ONE_IN = 16  # on average, one record in this many triggers pruning


def write_records(remotes: Iterable[Remote], records: Iterable[AuditRecord]) -> str:
    """Write the records through the first host that accepts them. Returns "" on success, otherwise the last error."""
    reason = "no host is connected"
    for remote in remotes:
        try:
            for record in records:
                # Another run may upload a queued start record late. It must not overwrite the finished record.
                _store(remote).put(AUDIT.of(record.id), record.to_json(), index=0 if record.ended is None else None)
        except HostError as error:
            reason = error.first_line
            continue
        return ""
    return reason


def write_to_journal(remote: Remote, record: AuditRecord) -> None:
    """Log the record on the host, so that it survives the loss of Consul. Raises HostError if the connection fails."""
    remote.run(
        ["logger", "--tag", JOURNAL_TAG, "--", " | ".join(line.strip() for line in format_record(record))], timeout=10
    )


def prune_records(remote: Remote, newest: AuditRecord) -> None:
    """Occasionally delete the records beyond MAX_RECORDS. The ID of `newest` decides whether this call does so.

    Raises:
        HostError: A request failed.
    """
    if sum(newest.id.encode()) % _PRUNE_ONE_IN:
        return
    store = _store(remote)
    for key in keys_to_prune(store.list_keys(AUDIT)):
        store.delete(key)


def read_records(managers: Iterable[Remote]) -> list[AuditRecord]:
    """Read all records from the first server that responds. Works without a Raft leader.

    Raises:
        HostError: No server responds.
    """
    errors = []
    for remote in managers:
        try:
            stored = _store(remote, stale=True).get_prefix(AUDIT).all(AUDIT)
            records = map(parse_record, stored.values())
            return [record for record in records if record]
        except HostError as error:
            errors.append(error)
    detail = f" ({errors[0].first_line})" if errors else ""
    raise HostError(
        "cluster",
        f"no manager is reachable{detail}",
        f"read the hosts' copies: inv host.exec all -- journalctl -t {JOURNAL_TAG}",
    )


def _store(remote: Remote, *, stale: bool = False) -> KvStore:
    """Return the store with the vault's current token, because the command may have replaced the token of `remote`."""
    secrets = Vault(remote.cluster.state).load()
    return KvStore(Consul(remote, secrets.management if secrets else None), stale=stale)


class PendingRecords:
    """The queue of records that are not in Consul yet. Concurrent commands may share it through the state directory."""

    def __init__(self, directory: Path) -> None:
        self._state = StateDirectory(directory)

    def add(self, record: AuditRecord) -> bool:
        """Queue the record. Returns False without queuing it if the cluster does not exist, or no longer exists."""
        if self._state.cluster_id is None:
            return False
        self._state.update_pending_audit_records(lambda pending: {**pending, record.id: record.to_json()})
        return True

    def all(self) -> list[AuditRecord]:
        """Return the queued records, oldest first."""
        pending = self._state.pending_audit_records()
        records = [parse_record(value) for _, value in sorted(pending.items())]
        return [record for record in records if record]

    def remove(self, written: Collection[AuditRecord]) -> None:
        """Remove the written records from the queue, except those that another command has updated in the meantime."""
        uploaded = {record.id: record.to_json() for record in written}
        self._state.update_pending_audit_records(
            lambda pending: {record_id: value for record_id, value in pending.items() if value != uploaded.get(record_id)}
        )
