"""Write a command's audit record in the background, over its open connections.

Auditing never fails a command. Each record is first saved on the operator's machine. Records that the cluster cannot
accept now are uploaded by the next command that makes a change.
"""

from __future__ import annotations

import getpass
import os
import secrets
import shlex
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from threading import Lock, Thread

from ...common.redaction import Redactor
from ...config.model.cluster import Cluster
from ..audit import store as audit_store
from ..audit.model import AuditRecord, identify_operator
from ..audit.store import PendingRecords
from ..ssh import fleet
from ..ssh.remote import Remote
from ..workspace.git import read_label
from ..workspace.vault.redaction import collect_secret_values
from ..workspace.vault.store import Vault
from .output import print_message

_BEGIN_TIMEOUT, _END_TIMEOUT = 1.0, 2.0  # maximum seconds that a command waits for a write


class AuditRecorder:
    """The `Recorder` that writes to Consul and to a host's journal."""

    def __init__(self) -> None:
        self._cluster: Cluster | None = None
        self._record: AuditRecord | None = None
        self._adopted: dict[str, Remote] = {}  # connections from closed fleets, held open for the final write
        self._commit: str | None = None
        self._journaled: AuditRecord | None = None
        self._write_lock = Lock()
        self._pending_reason = ""  # why the last record is not in the cluster yet; empty once it is

    def begin(self, cluster: Cluster, description: str) -> None:
        if self._record is None:
            fleet.adopt_connection = self._adopt_connection
            operator, via = identify_operator(os.environ, _current_user(), socket.gethostname())
            now = time.time()
            self._cluster, self._commit = cluster, None
            self._record = AuditRecord(f"{now:.3f}-{secrets.token_hex(4)}", now, operator, "", description, via)
        elif not self._pending_reason:
            return
        self._save(self._record, cluster, _BEGIN_TIMEOUT)

    def end(self, outcome: str, reason: str) -> None:
        if self._record is None or self._cluster is None:
            return
        self._save(replace(self._record, ended=time.time(), outcome=outcome, error=reason), self._cluster, _END_TIMEOUT)
        if self._pending_reason and self._adopted:
            print_message(f"note: not in the audit log yet ({self._pending_reason}); the next change will upload the record")
        for remote in self._adopted.values():
            remote.close()
        self._record, self._cluster, self._adopted = None, None, {}

    def _adopt_connection(self, remote: Remote) -> bool:
        """Take over a connection from a closing fleet, and return whether it was taken.

        The first connection and all connections to managers are taken. A newer one replaces an older one to the same host.
        """
        if self._record is None or remote.is_disconnected or (self._adopted and not remote.host.has_role("manager")):
            return False
        if older := self._adopted.pop(remote.host.name, None):
            older.close()
        self._adopted[remote.host.name] = remote
        return True

    def _save(self, record: AuditRecord, cluster: Cluster, timeout: float) -> None:
        self._pending_reason = "timed out"
        writer = Thread(target=self._write, args=(record, cluster), daemon=True)
        writer.start()
        writer.join(timeout)

    def _write(self, record: AuditRecord, cluster: Cluster) -> None:
        """Write under a lock, so that a command's end is never recorded before its start."""
        with self._write_lock:
            try:
                self._pending_reason = self._try_write(record, cluster)
            except Exception as error:  # no audit error may fail the command
                self._pending_reason = str(error) or type(error).__name__

    def _try_write(self, record: AuditRecord, cluster: Cluster) -> str:
        """Write all pending records. Return the reason for a failure, or "" on success."""
        pending = PendingRecords(cluster.state)
        record = self._add_command_details(record, cluster)
        if not pending.add(record):
            return ""
        remotes = self._open_connections()
        # The journal must not wait for Consul, which hangs if there is no leader.
        journal = Thread(target=self._write_journal, args=(record, remotes), daemon=True)
        journal.start()
        try:
            return _upload_pending(cluster, pending, remotes)
        finally:
            journal.join()

    def _write_journal(self, record: AuditRecord, remotes: list[Remote]) -> None:
        """Log the record once, on the first host that responds."""
        for remote in remotes:
            if record != self._journaled:
                with suppress(Exception):  # the write to Consul may still succeed
                    audit_store.write_to_journal(remote, record)
                    self._journaled = record

    def _add_command_details(self, record: AuditRecord, cluster: Cluster) -> AuditRecord:
        """Return the record with the Git commit and the command line added, and secrets redacted."""
        if self._commit is None:
            self._commit = read_label(cluster.source.parent, (cluster.source.name, "services.yml"))
        redactor = Redactor(collect_secret_values(Vault(cluster.state).load(), {}))
        args = map(redactor.redact_text, sys.argv[1:])  # before quoting, which could change how a secret is spelled
        return replace(
            record,
            commit=self._commit,
            command=redactor.redact_text(shlex.join(args)),
            error=redactor.redact_text(record.error),
        )

    def _open_connections(self) -> list[Remote]:
        """Return the connections that are already open, managers first."""
        remotes = [*self._adopted.values(), *(remote for active in reversed(fleet.active_fleets) for remote in active)]
        return sorted((r for r in remotes if not r.is_disconnected), key=lambda r: not r.host.has_role("manager"))


def _upload_pending(cluster: Cluster, pending: PendingRecords, connected: list[Remote]) -> str:
    """Move the queued records to Consul. Return the reason for a failure, or "" on success."""
    records = pending.all()
    with _manager_connections(cluster, connected) as managers:
        if reason := audit_store.write_records(managers, records):
            return reason
        pending.remove(records)
        with suppress(Exception):  # a later command prunes
            audit_store.prune_records(managers[0], records[-1])
    return ""


@contextmanager
def _manager_connections(cluster: Cluster, connected: list[Remote]) -> Iterator[list[Remote]]:
    """Yield the connected managers, or new connections if the command uses only other hosts.

    Writing a record needs the management token, which only managers may receive.
    """
    managers = [remote for remote in connected if remote.host.has_role("manager")]
    extra = [Remote(cluster, host) for host in cluster.hosts_with_role("manager")] if connected and not managers else []
    try:
        yield managers or extra
    finally:
        for remote in extra:
            remote.close()


def _current_user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # the user has no passwd entry, as in some containers
        return str(os.getuid())
