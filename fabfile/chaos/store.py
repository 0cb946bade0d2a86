"""Drill state in Consul's KV store: the hold that blocks all drills, and the records of scheduled runs."""

from __future__ import annotations

import json
from base64 import b64decode
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.keys import DRILL_RUNS
from nexus_agents.protocol.monitoring import DrillHold

from ..common.operator_name import operator_name
from ..consul_client.api import Consul, query_first_server
from ..health.queries import fetch_services_health, manager_remotes
from ..hosts.drain import fetch_manager_time
from ..ssh.fleet import Fleet


def hold_drills(fleet: Fleet, reason: str) -> str:
    """Block all drills, replacing any existing hold, and return the hold's description."""
    servers = manager_remotes(fleet)
    value = DrillHold(since=round(fetch_manager_time(servers)), requested_by=operator_name(), reason=reason)
    query_first_server(servers, lambda consul: consul.request("PUT", f"/v1/kv/{keys.DRILL_HOLD}", to_data(value)))
    return fetch_services_health(servers).drill_hold


def unhold_drills(fleet: Fleet) -> str:
    """Remove the hold and return its description, or an empty string if there was none."""
    servers = manager_remotes(fleet)
    previous_hold = fetch_services_health(servers).drill_hold
    query_first_server(servers, lambda consul: consul.request("DELETE", f"/v1/kv/{keys.DRILL_HOLD}"))
    return previous_hold


def read_scheduled_runs(fleet: Fleet) -> list[Any]:
    """Return the unvalidated JSON value of each scheduled run, skipping invalid JSON.

    Raises:
        HostError: No manager is reachable.
    """

    def query(consul: Consul) -> list[Any]:
        response = consul.request("PUT", "/v1/txn?stale", [{"KV": {"Verb": "get-tree", "Key": DRILL_RUNS}}])
        return [
            value for result in response["Results"] or () if (value := _decode_value(result["KV"].get("Value"))) is not None
        ]

    return query_first_server(manager_remotes(fleet), query)


def _decode_value(value: str | None) -> Any:
    try:
        return json.loads(b64decode(value or ""))
    except (ValueError, RecursionError):
        return None
