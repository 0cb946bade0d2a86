"""Read the cluster network from Consul's committed state, or from a host's disk."""

from __future__ import annotations

import base64
import json
from functools import lru_cache
from pathlib import Path
from typing import Any

from nexus_agents.common.network_state import NetworkState
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.network import EndpointState, HostHealth, NetworkTable
from tests.sim.consul_model.store import NODE_CHECK, Store

from .services import WORKERS


@lru_cache(maxsize=16)
def _decoded(key: str, value: str) -> Any:
    return decode(NetworkTable if key == keys.NETWORK_TABLE else HostHealth, base64.b64decode(value))


def network_state(store: Store) -> NetworkState | None:
    """Return the state, or None if there is no table."""
    values = {key: _decoded(key, store.kv[key].value) for key in store.prefixes.get(keys.NETWORK, ())}
    if keys.NETWORK_TABLE not in values:
        return None
    return NetworkState(
        table=values[keys.NETWORK_TABLE],
        health={host: values[keys.INSTANCE_HEALTH.of(host)] for host in WORKERS if keys.INSTANCE_HEALTH.of(host) in values},
        live_hosts=tuple(host for host in WORKERS if store.checks[host, NODE_CHECK].status == "passing"),
    )


@lru_cache(maxsize=16)
def _table(content: bytes) -> NetworkTable:
    return decode(NetworkState, content).table


def saved_table(disk: Path) -> NetworkTable | None:
    """Return the table that a host's router has stored, however stale."""
    return _table(file.read_bytes()) if (file := disk / "network.json").exists() else None


@lru_cache(maxsize=16)
def _services(value: str) -> Any:
    return json.loads(base64.b64decode(value)).get("services", {})


def stored_services(store: Store, key: str) -> Any:
    """Return the JSON of `services` in a report or in the desired services. Callers must not modify it."""
    return _services(store.kv[key].value) if key in store.kv else {}


def is_in_service(store: Store, host: str) -> bool:
    """Return whether a worker passes its gossip check and is not drained."""
    return store.checks[host, NODE_CHECK].status == "passing" and keys.DRAINS.of(host) not in store.kv


def started_instances(store: Store, service: str) -> dict[str, bool]:
    """Return whether each started instance of a service passes its check, by address."""
    network = network_state(store)
    return {e.address: state is EndpointState.PASSING for e, state in network.endpoints(service)} if network else {}
