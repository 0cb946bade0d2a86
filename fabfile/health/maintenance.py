"""Parse drained hosts, placement pauses and the hold on drills from Consul's KV store."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from nexus_agents.protocol import hosts, keys
from nexus_agents.protocol.hosts import DrainPurpose, HostRequestStatus
from nexus_agents.protocol.view import KvView

from ..common.formatting import format_local_time, sanitize_line


@dataclass(frozen=True, slots=True)
class RemainingService:
    """A service that still runs on a drained host.

    Attributes:
        reason: Why it is still there, as reported by the primary.
        stuck: Whether it will stay until an operator intervenes.
    """

    name: str
    reason: str
    stuck: bool = False


@dataclass(frozen=True, slots=True)
class DrainedHost:
    """A host that an operator has drained.

    Attributes:
        reason: The reason that the operator gave. May be empty.
        requested_by: Who requested the drain. May be empty.
        since: The time of the request, in Unix seconds.
        allow_downtime: Whether services that cannot run elsewhere may be stopped.
        acknowledged: Whether the primary has seen the request.
        remaining: The services that are still on the host, sorted by name.
        replacement_address: The new machine's address, if `host.replace` requested the drain.
    """

    host: str
    reason: str = ""
    requested_by: str = ""
    since: float = 0.0
    allow_downtime: bool = False
    acknowledged: bool = False
    remaining: tuple[RemainingService, ...] = field(default=())
    purpose: DrainPurpose = DrainPurpose.MANUAL
    replacement_address: str | None = None

    @property
    def is_empty(self) -> bool:
        return self.acknowledged and not self.remaining

    @property
    def is_finished(self) -> bool:
        """Whether the drain can make no more progress: the host is empty, or all remaining services are stuck."""
        return self.acknowledged and all(service.stuck for service in self.remaining)

    @property
    def text(self) -> str:
        """A summary such as `w1 is drained since 2026-12-24 14:03: new disk (ann@laptop); remaining: db (…)`."""
        detail = (
            f"{self.reason} ({self.requested_by})" if self.reason and self.requested_by else self.reason or self.requested_by
        )
        remaining = "; remaining: " + ", ".join(f"{s.name} ({s.reason})" for s in self.remaining) if self.remaining else ""
        summary = f"{self.host} is drained since {format_local_time(self.since, '%Y-%m-%d %H:%M')}"
        if detail:
            summary += f": {detail}"
        return summary + remaining

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        remaining = [{"name": s.name, "reason": s.reason, "stuck": s.stuck} for s in self.remaining]
        return {
            "host": self.host,
            "reason": self.reason,
            "requested_by": self.requested_by,
            "since": self.since,
            "empty": self.is_empty,
            "remaining": remaining,
        }


def parse_drained_hosts(
    values: KvView,
    status: HostRequestStatus,
    assignments: Mapping[str, Collection[str]],
    reports: Mapping[str, Collection[str]],
) -> tuple[DrainedHost, ...]:
    """Return the drained hosts, sorted by name.

    Args:
        status: The primary's response to the host requests.
        assignments: The names of the services assigned to each host.
        reports: The names of the services that each live host reports.
    """
    drained = []
    for host, drain in values.all(keys.DRAINS).items():
        acknowledged = status.drain_of(host)
        remaining = {sanitize_line(name): entry for name, entry in acknowledged.remaining.items()} if acknowledged else {}
        names = {*remaining, *map(sanitize_line, assignments.get(host, ())), *map(sanitize_line, reports.get(host, ()))}
        drained.append(
            DrainedHost(
                host,
                sanitize_line(drain.reason),
                sanitize_line(drain.requested_by),
                float(drain.since),
                drain.allow_downtime,
                acknowledged is not None and acknowledged.allow_downtime is drain.allow_downtime,
                tuple(_remaining_services(names, remaining)),
                drain.purpose,
                drain.replacement_address,
            )
        )
    return tuple(drained)


def parse_pauses(status: HostRequestStatus) -> dict[str, str]:
    """Return the description of each pause that the primary has acknowledged, by host name or `all`."""
    suffix = f"/{keys.PAUSED}"
    return {
        sanitize_line(key.removesuffix(suffix)): sanitize_line(status.requests[key].text or "placement is paused")
        for key in sorted(status.requests)
        if key.endswith(suffix)
    }


def _remaining_services(names: Iterable[str], remaining: Mapping[str, hosts.RemainingService]) -> Iterable[RemainingService]:
    for name in sorted(names):
        entry = remaining.get(name) or hosts.RemainingService(reason="stopping")
        yield RemainingService(name, sanitize_line(entry.reason), entry.stuck)


def parse_drill_hold(values: KvView) -> str:
    """Describe the hold on drills. Return an empty string if there is none.

    Each drill checks the hold before it injects a fault. The key's presence is enough: an invalid value also blocks drills.
    """
    if (hold := values.get(keys.DRILL_HOLD)) is None:
        return ""
    reason, requested_by = sanitize_line(hold.reason), sanitize_line(hold.requested_by)
    detail = f"{reason} ({requested_by})" if reason and requested_by else reason or requested_by
    since = f" since {format_local_time(hold.since, '%Y-%m-%d %H:%M')}" if hold.since else ""
    summary = f"drills are on hold{since}"
    return f"{summary}: {detail}" if detail else summary
