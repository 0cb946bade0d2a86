"""Drill state in Consul's KV store: the hold that blocks all drills."""

from __future__ import annotations

from nexus_agents.protocol import keys
from nexus_agents.protocol.monitoring import DrillHold

from ..common.operator_name import operator_name
from ..health.queries import fetch_services_health, manager_remotes
from ..operations.hosts.drain import fetch_manager_time
from ..session.consul_client.kv import KvStore
from ..session.ssh.fleet import Fleet


def hold_drills(fleet: Fleet, reason: str) -> str:
    """Block all drills, replacing any existing hold, and return the hold's description."""
    servers = manager_remotes(fleet)
    value = DrillHold(since=round(fetch_manager_time(servers)), requested_by=operator_name(), reason=reason)
    KvStore(servers).put(keys.DRILL_HOLD, value)
    return fetch_services_health(servers).drill_hold


def unhold_drills(fleet: Fleet) -> str:
    """Remove the hold and return its description, or an empty string if there was none."""
    servers = manager_remotes(fleet)
    previous_hold = fetch_services_health(servers).drill_hold
    KvStore(servers).delete(keys.DRILL_HOLD)
    return previous_hold
