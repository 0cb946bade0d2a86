"""Stops and maintenance pages: what an operator has set in the cluster, and what no deploy changes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from nexus_agents.protocol.codec import StrEnum
from nexus_agents.protocol.hosts import OperatorRequest
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import ServiceSpec

from ...common.formatting import format_local_time, sanitize_line


class OverrideKind(StrEnum):
    """What an override does. Only a job is SUSPENDED."""

    STOPPED = "stopped"
    SUSPENDED = "suspended"
    MAINTENANCE = "maintenance"


@dataclass(frozen=True, slots=True)
class Override:
    """A stop or a maintenance page, as the commands show it."""

    service: str
    kind: OverrideKind
    request: OperatorRequest

    @property
    def is_stop(self) -> bool:
        return self.kind is not OverrideKind.MAINTENANCE

    @property
    def end_command(self) -> str:
        if self.request.for_recovery:
            return "recover"
        return f"service.start {self.service}" if self.is_stop else f"service.maintenance {self.service} off"

    @property
    def text(self) -> str:
        """A line such as `web is stopped since 2026-12-24 14:03 (ann@laptop); inv service.start web`."""
        state = self.kind if self.is_stop else "in maintenance"
        since, operator = format_local_time(self.request.since, "%Y-%m-%d %H:%M"), self.request.requested_by or "unknown"
        return sanitize_line(f"{self.service} is {state} since {since} ({operator}); inv {self.end_command}")

    def json(self) -> dict[str, object]:
        """Return the stable `--json` representation."""
        return {
            "service": self.service,
            "kind": self.kind.value,
            "since": self.request.since,
            "requested_by": self.request.requested_by,
            "end_command": self.end_command,
        }


def list_overrides(
    specs: Mapping[str, ServiceSpec], routes: Iterable[Route], stops: Mapping[str, OperatorRequest]
) -> tuple[Override, ...]:
    """Return the overrides of the services in `specs`, sorted by service. A group's stop is listed once."""
    windows, overrides = {route.service: route.window for route in routes if route.window}, []
    for name, spec in sorted(specs.items()):
        if name in stops and not spec.is_member:
            overrides.append(Override(name, OverrideKind.SUSPENDED if spec.is_job else OverrideKind.STOPPED, stops[name]))
        if name in windows:
            overrides.append(Override(name, OverrideKind.MAINTENANCE, windows[name]))
    return tuple(overrides)


def with_current_windows(routes: tuple[Route, ...], current: Iterable[Route]) -> tuple[Route, ...]:
    """Return the routes with the maintenance windows of `current`, and no others.

    A window covers all routes of its service. It also passes to a service that takes over one of its URLs, as in a rename.
    """
    closed = [route for route in current if route.window]
    inherited = {new.service: old for new in routes for old in closed if _is_same_url(new, old)}
    sources = inherited | {old.service: old for old in closed}
    return tuple(
        route.with_window(old.window, old.maintenance) if (old := sources.get(route.service)) else route.with_window(None)
        for route in routes
    )


def _is_same_url(one: Route, other: Route) -> bool:
    return one.path == other.path and not set(one.domains).isdisjoint(other.domains)
