"""Watch Consul for changes, and read the audit log, drill records and CPU history.

Blocking queries deliver changes immediately and put little load on an idle cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from consul.callback import CB

from nexus_agents.protocol.keys import EVENTS, METRICS
from nexus_agents.protocol.view import KvView

from ...chaos.report import files
from ...common.errors import NexusError
from ...health.history import LoggedEvent, parse_events
from ...session.audit import store as audit_store
from ...session.audit.model import AuditRecord
from ...session.audit.store import PendingRecords
from ...session.consul_client.api import Consul
from ...session.consul_client.kv import KvStore
from ...session.context import Session
from ...session.ssh.remote import Remote
from .model.metrics import parse_cpu_history
from .model.state import DrillSummary

_BLOCKING_QUERY_TIMEOUT = "5s"  # after which Consul responds even if nothing has changed
_MAX_DRILLS = 8


def watch_checks(remote: Remote) -> Iterator[None]:
    """Yield immediately, on every change of a health check, and at least every few seconds.

    Raises:
        HostError: A request failed.
    """
    index = "0"
    while True:
        # py-consul's `health.state` cannot read in stale mode.
        params = {"stale": "1", "wait": _BLOCKING_QUERY_TIMEOUT, "index": index}
        index, _ = Consul(remote).http.get(CB.json(index=True), "/v1/health/state/any", params)
        yield


def watch_events(remote: Remote) -> Iterator[list[LoggedEvent]]:
    """Yield all stored events, then batches of new ones, in order. A batch may be empty.

    This watches the keys and reads only new values: there are hundreds, and a failover writes a dozen per second.

    Raises:
        HostError: A request failed.
    """
    store = KvStore([remote], stale=True)
    known: set[str] | None = None
    for keys in store.watch_keys(EVENTS):
        if known is None:
            values = store.get_prefix(EVENTS)
        else:
            values = KvView(entry for key in sorted(set(keys) - known) if (entry := store.get(key)).exists)
        known = set(values if known is None else keys)
        yield parse_events(values)


def read_audit_records(session: Session) -> tuple[AuditRecord, ...] | None:
    """Return the audit records, including pending local ones, or None if they cannot be read."""
    try:
        stored = audit_store.read_records(session.managers)
    except NexusError:
        return None
    return tuple({record.id: record for record in (*stored, *PendingRecords(session.cluster.state).all())}.values())


def load_recent_drills(directory: Path) -> tuple[DrillSummary, ...]:
    """Return summaries of the most recent drills in `directory`."""
    return tuple(
        DrillSummary(
            record.drill,
            record.verdict,
            record.started_at,
            record.target,
            record.recovered_s,
            record.guarantee.recover_s,
            record.requests.failed,
            page.name if (page := path.with_suffix(".html")).exists() else "",
        )
        for path, record in files.load_records(directory, limit=_MAX_DRILLS)
    )


def read_cpu_history(session: Session) -> dict[str, tuple[float | None, ...]]:
    """Return each host's CPU history, which its agent stores in Consul. Empty if no manager responds."""
    try:
        values = session.stale_store.get_prefix(METRICS)
    except NexusError:
        return {}
    return {host: parse_cpu_history(values.get(key)) for host, key in values.keys_of(METRICS).items()}
