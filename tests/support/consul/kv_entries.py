"""Build the entries that the operator's `KvStore` returns."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from typing import Any

from nexus_agents.protocol.codec import encode
from nexus_agents.protocol.view import KvEntry


def entry(key: str, value: object, session: str = "") -> KvEntry:
    """Return the entry of a message, a JSON value or raw bytes."""
    return KvEntry(key, value if isinstance(value, bytes) else encode(value), index=1, session=session)


def from_api(listing: Iterable[Mapping[str, Any]]) -> list[KvEntry]:
    """Convert a response of `/v1/kv`."""
    return [entry(e["Key"], base64.b64decode(e["Value"] or ""), e.get("Session") or "") for e in listing]


def to_api(stored: KvEntry) -> dict[str, Any]:
    """Return an entry in the format of `/v1/kv` and `/v1/txn`."""
    indexes = {"ModifyIndex": stored.index, "CreateIndex": stored.create_index}
    return {"Key": stored.key, "Value": base64.b64encode(stored.value).decode(), "Session": stored.session, **indexes}
