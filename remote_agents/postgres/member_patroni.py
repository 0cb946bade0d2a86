#!/usr/bin/python3
"""Run Patroni, and make etcd enforce its rule that only the last leader or its synchronous standby may lead.

Patroni applies that rule to a cached view. A leader that was frozen through a failover still sees itself as the leader,
and recreates the leader key if that has just expired. The others then rewind to its timeline, and lose their commits.
So every transaction that creates the key gets one more condition. It can only prevent an election, never cause one.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from patroni.__main__ import main
from patroni.dcs.etcd3 import Etcd3Client, base64_decode, base64_encode

_call_rpc = Etcd3Client.call_rpc


def _leader_creations(transaction: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the transaction, or the nested ones, that create the leader key."""
    conditions = transaction.get("compare", ())
    if any(c["target"] == "CREATE" and base64_decode(c["key"]).endswith("/leader") for c in conditions):
        yield transaction
    for request in transaction.get("failure", ()):
        yield from _leader_creations(request.get("request_txn", {}))


def _read(client: Etcd3Client, key: str, retry: object) -> tuple[dict[str, Any], str]:
    """Return the key's value and revision, as a quorum has them. A missing key has the revision 0."""
    for entry in _call_rpc(client, "/kv/range", {"key": base64_encode(key)}, retry).get("kvs", ()):
        return json.loads(base64_decode(entry.get("value", "")) or "{}"), entry["mod_revision"]
    return {}, "0"


def _fenced_call_rpc(client: Etcd3Client, method: str, fields: dict[str, Any], retry: object = None) -> object:
    for transaction in _leader_creations(fields):
        put = transaction["success"][0]["request_put"]
        scope, name = base64_decode(put["key"]).removesuffix("/leader"), base64_decode(put["value"])
        sync, revision = _read(client, f"{scope}/sync", retry)
        is_current = not sync.get("leader") or name in (sync["leader"], *(sync.get("sync_standby") or "").split(","))
        may_lead = is_current or _read(client, f"{scope}/failover", retry)[0].get("member") == name  # an operator's choice
        condition = {"key": base64_encode(f"{scope}/sync"), "target": "MOD", "mod_revision": revision if may_lead else "-1"}
        transaction["compare"].append(condition)
    return _call_rpc(client, method, fields, retry)


Etcd3Client.call_rpc = _fenced_call_rpc

if __name__ == "__main__":
    main()
