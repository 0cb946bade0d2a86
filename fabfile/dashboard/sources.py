"""Watch Consul for changes, and read the audit log, drill records and CPU history.

Blocking queries deliver changes immediately and put little load on an idle cluster.
"""

from __future__ import annotations

import http.client
import json
import urllib.parse
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from nexus_agents.protocol.keys import EVENTS, METRICS

from ..audit import store as audit_store
from ..audit.model import AuditRecord
from ..audit.store import PendingRecords
from ..chaos.report import files
from ..common.errors import HostError, NexusError, parsing_host_data
from ..health.history import LoggedEvent, parse_event
from ..health.queries import manager_remotes
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
from .model.metrics import parse_cpu_history
from .model.state import DrillSummary

_BLOCKING_QUERY_TIMEOUT = 5  # seconds after which Consul responds even if nothing has changed
_MAX_DRILLS = 8
HEALTH_CHECKS_PATH = "/v1/health/state/any"


def watch_changes(remote: Remote, path: str) -> Iterator[Any]:
    """Yield the decoded response for a Consul API path immediately, on every change, and at least every few seconds.

    Raises:
        HostError: A request failed.
    """
    index = "0"
    while True:
        response, index = _consul_get(
            remote, f"{path}{'&' if '?' in path else '?'}stale&wait={_BLOCKING_QUERY_TIMEOUT}s&index={index}"
        )
        yield response


def watch_events(remote: Remote) -> Iterator[list[LoggedEvent]]:
    """Yield all stored events, then batches of new ones, in order. A batch may be empty.

    This watches the keys and reads only new values: there are hundreds, and a failover writes a dozen per second.

    Raises:
        HostError: A request failed.
    """
    known: set[str] | None = None
    for response in watch_changes(remote, f"/v1/kv/{EVENTS}?keys"):
        keys = set(response or ())
        if known is None:
            entries = _consul_get(remote, f"/v1/kv/{EVENTS}?recurse&stale")[0] or []
        else:
            entries = [
                e for key in sorted(keys - known) for e in _consul_get(remote, f"/v1/kv/{_quote_key(key)}?stale")[0] or ()
            ]
        known = {entry["Key"] for entry in entries} if known is None else keys
        with parsing_host_data(remote.host.name, "the list of events"):
            events = [parse_event(int(e["CreateIndex"]), b64decode(e["Value"] or ""), e["Key"]) for e in entries]
        yield sorted(events, key=lambda event: event.order)


def query_cpu_history(remote: Remote) -> dict[str, tuple[float | None, ...]]:
    """Return each host's CPU history, which its agent stores in Consul. Raises HostError if the request fails."""
    entries = _consul_get(remote, f"/v1/kv/{METRICS}?recurse&stale")[0] or []
    with parsing_host_data(remote.host.name, "the hosts' metrics"):
        return {str(e["Key"]).removeprefix(METRICS): parse_cpu_history(b64decode(e["Value"] or "")) for e in entries}


def _quote_key(key: str) -> str:
    return urllib.parse.quote(str(key))


def _consul_get(remote: Remote, path: str) -> tuple[Any, str]:
    """Return the decoded response, or None if the path was not found, and its Consul index."""
    headers = {"X-Consul-Token": remote.token} if remote.token else {}
    try:
        response = remote.http.request("GET", path, None, headers)
    except (OSError, http.client.HTTPException) as error:
        raise HostError(remote.host.name, f"the Consul API is unreachable ({error})", "inv status") from error
    if response.status not in (200, 404):
        raise HostError(remote.host.name, f"Consul returned HTTP {response.status}", "inv status")
    index = next((value for name, value in response.headers.items() if name.lower() == "x-consul-index"), "0")
    with parsing_host_data(remote.host.name, "Consul's response"):
        return (json.loads(response.body) if response.status == 200 else None), index


def read_audit_records(fleet: Fleet) -> tuple[AuditRecord, ...] | None:
    """Return the audit records, including pending local ones, or None if they cannot be read."""
    try:
        stored = audit_store.read_records(manager_remotes(fleet))
    except NexusError:
        return None
    return tuple({record.id: record for record in (*stored, *PendingRecords(fleet.cluster.state).all())}.values())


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


def read_cpu_history(fleet: Fleet) -> dict[str, tuple[float | None, ...]]:
    """Return each host's CPU history from the first reachable manager. Empty if unavailable."""
    for remote in manager_remotes(fleet):
        with suppress(NexusError):
            return query_cpu_history(remote)
    return {}
