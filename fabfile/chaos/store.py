"""Drill state in Consul's KV store: the hold that blocks all drills."""

from __future__ import annotations

from nexus_agents.protocol import keys
from nexus_agents.protocol.monitoring import DrillHold

from ..common.operator_name import operator_name
from ..health.queries import fetch_services_health
from ..operations.hosts.drain import fetch_manager_time
from ..session.context import Session


def hold_drills(session: Session, reason: str) -> str:
    """Block all drills, replacing any existing hold, and return the hold's description."""
    value = DrillHold(since=round(fetch_manager_time(session.managers)), requested_by=operator_name(), reason=reason)
    session.store.put(keys.DRILL_HOLD, value)
    return fetch_services_health(session).drill_hold


def unhold_drills(session: Session) -> str:
    """Remove the hold and return its description, or an empty string if there was none."""
    previous_hold = fetch_services_health(session).drill_hold
    session.store.delete(keys.DRILL_HOLD)
    return previous_hold
