"""Fail the image's build unless member_patroni.py has its effect on the installed Patroni."""

import json
import sys
import time
from contextlib import suppress
from urllib.request import ProxyHandler, build_opener

import member_patroni  # noqa: F401  it changes Patroni's client
from patroni.dcs import AbstractDCS, get_dcs

_ETCD = {"host": "127.0.0.1:2379", "use_proxies": True}
_CONFIG = {"scope": "check", "ttl": 600, "loop_wait": 1, "retry_timeout": 60, "etcd3": _ETCD}


def _expect(member: AbstractDCS, result: object, *, wins: bool) -> None:
    """Check the result of an attempt to take the leader key, and let the key expire."""
    if bool(result) != wins:
        sys.exit(f"the {member._name} member {'did not get' if wins else 'got'} the leader key")
    if wins:
        member._client.call_rpc("/kv/lease/revoke", {"ID": member._lease})


while True:  # until the etcd that the Dockerfile has started is ready
    with suppress(OSError):
        if b"not_decided" not in build_opener(ProxyHandler({})).open(f"http://{_ETCD['host']}/version").read():
            break
    time.sleep(0.2)
old, new, standby = (get_dcs({**_CONFIG, "name": name}) for name in ("old", "new", "standby"))
old.attempt_to_acquire_leader()
old.set_sync_state_value(json.dumps({"leader": "old", "sync_standby": "new"}))
view = old.get_cluster()
_expect(old, old.update_leader(view, None), wins=True)
_expect(old, old.update_leader(view, None), wins=True)  # this time, it creates the key
_expect(new, new.attempt_to_acquire_leader(), wins=True)
new.set_sync_state_value(json.dumps({"leader": "new", "sync_standby": "standby"}))
_expect(old, old.update_leader(view, None), wins=False)
_expect(old, old.attempt_to_acquire_leader(), wins=False)
_expect(standby, standby.attempt_to_acquire_leader(), wins=True)
old.manual_failover("", "old")
_expect(old, old.attempt_to_acquire_leader(), wins=True)
