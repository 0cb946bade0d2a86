"""Apply drain and pause requests, and report their progress.

The operator writes the requests below `keys.HOST_REQUESTS`, and the primary only reads them. The primary writes the
requests that it has applied to `keys.HOST_REQUEST_STATUS`, with the services that remain on each drained host and the
reasons. The operator's command waits for that status, and `inv status` shows it. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..common.runtime import format_utc
from ..protocol import keys
from ..protocol.hosts import (
    AcknowledgedRequest,
    Drain,
    HostRequestStatus,
    OperatorRequest,
    Pause,
    RemainingService,
    is_active,
)
from ..protocol.leadership import Event, EventKind
from .placement.model import Worker

MAX_REASON_LENGTH = 200  # characters


def active_pauses(pauses: Mapping[str, Pause], unix_now: float) -> dict[str, str]:
    """Describe the expiry and the reason of each pause that is in effect."""
    return {
        host: f"until {format_utc(pause.until)}{_format_reason(pause)}"
        for host, pause in pauses.items()
        if is_active(pause.until, unix_now)
    }


def _format_reason(request: OperatorRequest) -> str:
    """Return a suffix such as `: a new disk (ann@laptop)`, or an empty string."""
    reason, requested_by = request.reason[:MAX_REASON_LENGTH], request.requested_by[:MAX_REASON_LENGTH]
    text = f"{reason} ({requested_by})" if reason and requested_by else reason or requested_by
    return f": {text}" if text else ""


def apply_maintenance(
    workers: Mapping[str, Worker], drains: Mapping[str, Drain], pauses: Mapping[str, str]
) -> dict[str, Worker]:
    """Return the workers with their drain and pause flags set."""
    return {
        name: replace(
            worker,
            drained=name in drains,
            allow_downtime=name in drains and drains[name].allow_downtime,
            paused=name in pauses,
        )
        for name, worker in workers.items()
    }


def maintenance_status(
    drains: Mapping[str, Drain],
    pauses: Mapping[str, str],
    drain_blockers: Mapping[str, Mapping[str, RemainingService]],
    missing_replicas: Mapping[str, int],
) -> HostRequestStatus:
    """Return the value for `keys.HOST_REQUEST_STATUS`. The last two arguments are fields of `PlacementPlan`."""
    drained = {
        f"{host}/{keys.DRAINED}": AcknowledgedRequest(
            text=f"{host} is drained{_format_reason(drain)}",
            allow_downtime=drain.allow_downtime,
            remaining=drain_blockers.get(host, {}),
        )
        for host, drain in sorted(drains.items())
    }
    return HostRequestStatus(requests={**drained, **_pause_entries(pauses)}, missing_replicas=missing_replicas)


def paused_maintenance_status(before: HostRequestStatus, pauses: Mapping[str, str]) -> HostRequestStatus:
    """Return the status while placement is paused on all hosts. The drain entries of the previous status still apply."""
    drained = {key: request for key, request in before.requests.items() if key.endswith(f"/{keys.DRAINED}")}
    return replace(before, requests={**drained, **_pause_entries(pauses)})


def _pause_entries(pauses: Mapping[str, str]) -> dict[str, AcknowledgedRequest]:
    scope = {host: "" if host == keys.ALL_HOSTS else f" on {host}" for host in pauses}
    return {
        f"{host}/{keys.PAUSED}": AcknowledgedRequest(text=f"placement{scope[host]} is paused {pauses[host]}")
        for host in pauses
    }


def maintenance_events(before: HostRequestStatus, after: HostRequestStatus) -> list[Event]:
    """Return an event for each request that was added, changed or removed."""
    events = []
    old, new = ({key: request.text for key, request in status.requests.items()} for status in (before, after))
    for key in sorted(old.keys() | new.keys()):
        if old.get(key) != new.get(key):
            host, _, request = key.partition("/")
            scope = "" if host == keys.ALL_HOSTS else f" on {host}"
            if request == keys.DRAINED:
                kind, ended_text = EventKind.DRAINED, f"{host} is no longer drained"
            else:
                kind, ended_text = EventKind.PAUSED, f"placement{scope} has resumed"
            events.append(Event(kind=kind, target=host, text=new.get(key) or ended_text))
    return events
