"""Build protocol messages with defaults for tests."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from nexus_agents.protocol.alerts import Notification, NotificationState
from nexus_agents.protocol.reports import InstanceReport, InstanceState
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import NetworkMode, ServiceSpec


def make_spec(name: str = "web", **fields: Any) -> ServiceSpec:
    """Return a plain command on the host's network, in revision `r1`, with one replica and a TTL check."""
    return replace(ServiceSpec(name=name, revision="r1", command=("/bin/true",), network=NetworkMode.HOST), **fields)


def make_route(service: str = "web", **fields: Any) -> Route:
    """Return a route to `SERVICE.example.org`."""
    return replace(Route(service=service, domain=f"{service}.example.org"), **fields)


def make_instance_report(**fields: Any) -> InstanceReport:
    """Return the report of an instance that runs in revision `r1`."""
    return replace(InstanceReport(revision="r1", state=InstanceState.RUNNING), **fields)


def make_notification(**fields: Any) -> Notification:
    """Return a firing notification that m1 sends first, to the webhook."""
    base = Notification(
        id="x",
        title="t",
        text="t",
        state=NotificationState.FIRING,
        cluster="prod",
        at=0.0,
        pending_channels=("webhook",),
        first_sender="m1",
    )
    return replace(base, **fields)
