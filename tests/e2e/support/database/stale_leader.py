"""Print which members get a free leader key, with Patroni's client and the local etcd. Uses a scope of its own."""

import json
import sys
import uuid

from patroni.dcs import get_dcs

SCOPE = f"test-{uuid.uuid4().hex}"


def connect(name):
    etcd = {"host": sys.argv[1], "use_proxies": True}
    return get_dcs({"scope": SCOPE, "name": name, "ttl": 60, "loop_wait": 1, "retry_timeout": 20, "etcd3": etcd})


def expire(member):
    member._client.call_rpc("/kv/lease/revoke", {"ID": member._lease})


def wins(member, attempt):
    if result := bool(attempt()):
        expire(member)
    return result


old, new, standby = map(connect, ("old", "new", "standby"))
assert old.attempt_to_acquire_leader()
old.set_sync_state_value(json.dumps({"leader": "old", "sync_standby": "new"}))
view = old.get_cluster()
expire(old)
results = {"renews before a failover": wins(old, lambda: old.update_leader(view, None))}
assert wins(new, new.attempt_to_acquire_leader)
new.set_sync_state_value(json.dumps({"leader": "new", "sync_standby": "standby"}))
results["renews after a failover"] = wins(old, lambda: old.update_leader(view, None))
results["is elected after a failover"] = wins(old, old.attempt_to_acquire_leader)
results["the standby is elected"] = wins(standby, standby.attempt_to_acquire_leader)
old.manual_failover("", "old")
results["is chosen by an operator"] = wins(old, old.attempt_to_acquire_leader)
old.delete_cluster()
print(json.dumps(results))
