"""Build a view of Consul's KV store, so that readers go through the real decoding."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from fabfile.health.history import LoggedEvent, parse_events
from nexus_agents.common.consul import Consul, parse_view, read_key
from nexus_agents.protocol import keys
from nexus_agents.protocol.view import KvEntry, KvView
from tests.support.consul.kv_entries import entry


def kv_view(values: Mapping[str, object] | Iterable[KvEntry], previous: KvView | None = None) -> KvView:
    """Return a view of entries, or of messages, JSON values and raw bytes by key."""
    if isinstance(values, KvView):
        return values
    return KvView((entry(*item) for item in values.items()) if isinstance(values, Mapping) else values, previous)


def stored_json(api_entry: Mapping[str, Any]) -> Any:
    """Return the JSON value of an entry in a response of `/v1/kv`."""
    return parse_view([api_entry]).data(api_entry["Key"])


def read_json(consul: Consul, key: str) -> tuple[int, Any]:
    """Return a key's ModifyIndex and JSON value, or (0, None) if it is missing."""
    values = read_key(consul, key)
    return values.index(key), values.data(key)


def logged_event(order: int, text: str | bytes | None) -> LoggedEvent:
    """Decode an entry of the event log that was created at the index `order`."""
    value = text.encode() if isinstance(text, str) else text or b""
    [event] = parse_events(KvView([KvEntry(keys.event_key(1, 1), value, create_index=order)]))
    return replace(event, key="")
