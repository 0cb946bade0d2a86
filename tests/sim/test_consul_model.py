"""Validate the Consul model by running the same cases against it and against a real server."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.protocol import keys
from tests.sim.consul_model.backends import ConsulBackend, ModelConsul, RealConsul, consul_binary

pytestmark = pytest.mark.slow
KEY = keys.PRIMARY_LOCK
BACKENDS = ("model", "consul")


@pytest.fixture(scope="session")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return consul_binary(tmp_path_factory.mktemp("consul"))


@pytest.fixture(params=BACKENDS)
def api(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ConsulBackend]:
    """A fresh server for each test, because the tests destroy sessions and kill servers."""
    if request.param == "model":
        backend = ModelConsul(tmp_path)
    else:
        backend = RealConsul(request.getfixturevalue("program"), tmp_path, durable=request.param == "durable")
    try:
        yield backend
    finally:
        backend.stop()


def within(api: ConsulBackend, seconds: float, condition: Callable[[], object]) -> None:
    """Poll until `condition` is true. Only the model has to meet the deadline exactly; see `ConsulBackend.limit`."""
    deadline = api.now() + api.limit(seconds)
    while not condition():
        assert api.now() < deadline, "condition not met in time"
        api.sleep(0.05)


def catalog_checks(api: ConsulBackend) -> dict[str, str]:
    return {check["CheckID"]: check["Status"] for check in api.call("GET", "/v1/health/state/any?consistent")[2]}


def register(api: ConsulBackend, ttl: float = 60.0) -> None:
    check = {"TTL": f"{ttl:g}s", "Status": "passing"}
    assert api.call("PUT", "/v1/agent/service/register", {"Name": "agent", "Check": check})[0] == 200
    within(api, 0.5, lambda: "service:agent" in catalog_checks(api))


def session(api: ConsulBackend, delay: float = 1.0, ttl: float = 60.0) -> tuple[int, str]:
    """Create a session and return (HTTP status, session ID)."""
    definition = {
        "TTL": f"{ttl:g}s",
        "LockDelay": f"{delay:g}s",
        "Behavior": "release",
        "NodeChecks": ["serfHealth"],
        "ServiceChecks": [{"ID": "service:agent"}],
    }
    code, _, value = api.call("PUT", "/v1/session/create", definition)
    return code, value["ID"] if code == 200 else ""


def encoded(value: object) -> str:
    return base64.b64encode(json.dumps(value).encode()).decode()


def transact(api: ConsulBackend, *operations: dict[str, Any]) -> int:
    return api.call("PUT", "/v1/txn", [{"KV": o} for o in operations])[0]


def lock(api: ConsulBackend, session_id: str, key: str = KEY) -> int:
    return transact(api, {"Verb": "lock", "Key": key, "Value": encoded(session_id), "Session": session_id})


def fence(session_id: str) -> dict[str, Any]:
    return {"Verb": "check-session", "Key": KEY, "Session": session_id}


def put(key: str, value: object = 1) -> dict[str, Any]:
    return {"Verb": "set", "Key": key, "Value": encoded(value)}


def holder(api: ConsulBackend) -> str | None:
    entries = api.call("GET", f"/v1/kv/{KEY}")[2]
    return entries[0].get("Session") if entries else None


@pytest.fixture
def sessions(api: ConsulBackend) -> tuple[str, str]:
    """Two sessions. The first holds the lock."""
    register(api)
    first, second = session(api, delay=60.0)[1], session(api, delay=60.0)[1]
    assert lock(api, first) == 200
    return first, second


def test_lock_has_one_holder(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """The holder can acquire it again. Another session, or an unknown one, cannot."""
    assert [lock(api, sessions[1]), lock(api, sessions[0]), lock(api, "00000000-0000-0000-0000-000000000000")] == [
        409,
        200,
        409,
    ]
    assert holder(api) == sessions[0]


def test_plain_write_preserves_lock(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """Any client can write a locked key, and the session still holds it afterwards."""
    assert api.call("PUT", f"/v1/kv/{KEY}", {"stranger": True})[0] == 200
    assert holder(api) == sessions[0]


def test_release_has_no_lock_delay(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """A released lock can be acquired immediately. A release by another session has no effect."""
    assert api.call("PUT", f"/v1/kv/{KEY}?release={sessions[1]}")[0] == 200
    assert holder(api) == sessions[0]
    assert api.call("PUT", f"/v1/kv/{KEY}?release={sessions[0]}")[0] == 200
    assert (holder(api), lock(api, sessions[1])) == (None, 200)


def test_unlock_in_transaction_releases_lock(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """Another session can lock in the next transaction. An unlock by a non-holder is rejected."""
    unlock = {"Verb": "unlock", "Key": KEY, "Value": "", "Session": sessions[0]}
    assert transact(api, {**unlock, "Session": sessions[1]}) == 409
    assert transact(api, fence(sessions[0]), unlock) == 200
    assert lock(api, sessions[1]) == 200


def test_transaction_is_atomic(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """A failed session check rejects the whole transaction, including the operations before it."""
    assert transact(api, put("model/a"), fence(sessions[1])) == 409
    assert api.call("GET", "/v1/kv/model/a")[0] == 404
    assert transact(api, fence(sessions[0]), put("model/a")) == 200
    assert api.call("GET", "/v1/kv/model/a")[0] == 200


def test_cas_requires_current_index(api: ConsulBackend) -> None:
    """Index 0 creates a key and a stale index is rejected. Writing an identical value does not advance the index."""
    new = {"Verb": "cas", "Key": "model/epoch", "Value": encoded(1), "Index": 0}
    assert [transact(api, new), transact(api, new)] == [200, 409]
    index = api.call("GET", "/v1/kv/model/epoch")[2][0]["ModifyIndex"]
    assert transact(api, {**new, "Index": index}, {**new, "Index": index}) == 200
    other = {**new, "Index": index, "Value": encoded(2)}
    assert [transact(api, other, other), transact(api, other), transact(api, other)] == [409, 200, 409]


def test_transaction_returns_its_index(api: ConsulBackend) -> None:
    """A later transaction that checks the returned index is rejected once the key has changed."""
    answer = api.call("PUT", "/v1/txn", [{"KV": put("model/epoch", 1)}])[2]
    index = max(result["KV"]["ModifyIndex"] for result in answer["Results"])
    assert index == api.call("GET", "/v1/kv/model/epoch")[2][0]["ModifyIndex"]
    same = {"Verb": "check-index", "Key": "model/epoch", "Index": index}
    assert transact(api, same, put("model/a")) == 200
    assert transact(api, put("model/epoch", 2)) == 200
    assert transact(api, same, put("model/a", 2)) == 409


def test_rejected_transaction_identifies_failed_operation(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """The operation index distinguishes a lost lock from another failed precondition."""
    placement = {"Verb": "cas", "Key": "model/volumes/data", "Value": encoded({"host": "w1"}), "Index": 0}

    def rejected(*operations: dict[str, Any]) -> set[int]:
        code, _, answer = api.call("PUT", "/v1/txn", [{"KV": o} for o in operations])
        return {error["OpIndex"] for error in answer["Errors"]} if code == 409 else set()

    assert rejected(fence(sessions[0]), put("model/a"), placement) == set()
    assert rejected(fence(sessions[0]), put("model/a", 2), placement) == {2}
    assert min(rejected(fence(sessions[1]), put("model/a", 2), placement)) == 0
    index = api.call("GET", "/v1/kv/model/volumes/data")[2][0]["ModifyIndex"]
    same = {"Verb": "check-index", "Key": "model/volumes/data", "Index": index}
    assert rejected(fence(sessions[0]), same) == set()
    assert api.call("PUT", "/v1/kv/model/volumes/data", {"host": "w2"})[0] == 200
    assert rejected(fence(sessions[0]), same) == {1}


def test_destroyed_session_starts_lock_delay(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """The lock is released, but cannot be acquired until the lock-delay has passed."""
    assert api.call("PUT", f"/v1/session/destroy/{sessions[0]}")[0] == 200
    assert (holder(api), lock(api, sessions[1])) == (None, 409)
    short = session(api, delay=1.0)[1]
    assert lock(api, short, "model/other") == 200
    started = api.now()
    assert api.call("PUT", f"/v1/session/destroy/{short}")[0] == 200
    within(api, 1.3, lambda: lock(api, sessions[1], "model/other") == 200)
    assert api.now() - started >= 1.0


def test_critical_check_invalidates_sessions(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """Renewal returns 404, the lock is released, and no session can be created until the check passes."""
    assert api.call("PUT", "/v1/agent/check/fail/service:agent")[0] == 200
    within(api, 0.5, lambda: api.call("PUT", f"/v1/session/renew/{sessions[0]}")[0] == 404)
    assert (holder(api), session(api)[0]) == (None, 500)
    assert api.call("PUT", "/v1/agent/check/pass/service:agent")[0] == 200
    within(api, 0.5, lambda: session(api)[0] == 200)


def test_ttl_check_expires(api: ConsulBackend) -> None:
    """The check becomes critical, and stays critical even if it is re-registered as passing."""
    register(api, ttl=1.0)
    within(api, 1.6, lambda: api.call("GET", "/v1/agent/checks")[2]["service:agent"]["Status"] == "critical")
    register(api)
    assert api.call("GET", "/v1/agent/checks")[2]["service:agent"]["Status"] == "critical"
    assert api.call("PUT", "/v1/agent/check/pass/service:agent")[0] == 200
    assert api.call("GET", "/v1/agent/checks")[2]["service:agent"]["Status"] == "passing"


def test_health_lists_node_and_service_checks(api: ConsulBackend) -> None:
    register(api)
    assert catalog_checks(api) == {"serfHealth": "passing", "service:agent": "passing"}
    assert api.call("PUT", "/v1/agent/check/fail/service:agent")[0] == 200
    within(api, 0.5, lambda: catalog_checks(api) == {"serfHealth": "passing", "service:agent": "critical"})


def test_unknown_check_or_session_is_an_error(api: ConsulBackend) -> None:
    """Both return an HTTP error. Older Consul versions return 500 instead of 404 for a check."""
    assert api.call("PUT", "/v1/agent/check/pass/service:nobody")[0] in (404, 500)
    assert session(api)[0] == 500
    assert api.call("PUT", "/v1/session/renew/00000000-0000-0000-0000-000000000000")[0] == 404


def test_session_expires_after_twice_its_ttl(api: ConsulBackend) -> None:
    """Without renewal, a session outlives one TTL and expires soon after two."""
    register(api)
    started = api.now()
    short = session(api, ttl=2.0)[1]
    # On a stalled machine the session can expire before it gets the lock. The last assertion rejects an early expiry.
    assert lock(api, short) == 200 or api.call("PUT", f"/v1/session/renew/{short}")[0] == 404
    within(api, 5.5, lambda: holder(api) != short)
    assert holder(api) is None
    assert api.now() - started > 2.5


def test_index_tracks_the_queried_data(api: ConsulBackend) -> None:
    """The index is the last change of the key, of any key if it is missing, or under the prefix (including deletions)."""
    transact(api, put("model/report/w1/state"))
    key_index = api.call("GET", "/v1/kv/model/report/w1/state")[1]
    transact(api, put("model/other"))
    assert api.call("GET", "/v1/kv/model/report/w1/state")[1] == key_index
    assert api.call("GET", "/v1/kv/model/report/?recurse")[1] == key_index
    code, missing, _ = api.call("GET", "/v1/kv/model/nothing")
    assert (code, missing > key_index) == (404, True)
    transact(api, put("model/report/w2/state"))
    transact(api, {"Verb": "delete", "Key": "model/report/w2/state"})
    assert api.call("GET", "/v1/kv/model/report/?recurse")[1] > missing


def test_blocking_query_waits_for_change(api: ConsulBackend) -> None:
    """With the current index it returns after the wait time. With an older index it returns immediately."""
    transact(api, put("model/beat", 1))
    index = api.call("GET", "/v1/kv/model/beat")[1]
    assert api.call("GET", f"/v1/kv/model/beat?index={index}&wait=60s", limit=1.0)[0] == 0
    code, same, _ = api.call("GET", f"/v1/kv/model/beat?stale&index={index}&wait=1s")
    assert (code, same) == (200, index)
    transact(api, put("model/beat", 2))
    code, newer, _ = api.call("GET", f"/v1/kv/model/beat?index={index}&wait=60s", limit=api.limit(1.0))
    assert (code, newer > index) == (200, True)


@pytest.mark.parametrize("api", ["model", "durable"], indirect=True)
def test_lock_delay_survives_server_restart(api: ConsulBackend) -> None:
    """Replaying the log invalidates the session again, which restarts the lock-delay."""
    register(api)
    first = session(api, delay=60.0)[1]
    assert lock(api, first) == 200
    assert api.call("PUT", f"/v1/session/destroy/{first}")[0] == 200
    api.restart()

    def creates_sessions() -> bool:
        api.call("PUT", "/v1/agent/check/pass/service:agent")
        return session(api)[0] == 200

    within(api, 10.0, creates_sessions)
    code, second = session(api)
    assert (code, lock(api, second)) == (200, 409)


def test_snapshot_restore_reinstates_lock_holder(api: ConsulBackend, sessions: tuple[str, str]) -> None:
    """The lock, session and indexes are those of the snapshot, and the lock-delay is cleared."""
    index = api.call("GET", f"/v1/kv/{KEY}")[1]
    api.snapshot()
    assert api.call("PUT", f"/v1/session/destroy/{sessions[0]}")[0] == 200
    api.restore()
    assert (holder(api), api.call("GET", f"/v1/kv/{KEY}")[1]) == (sessions[0], index)
    assert transact(api, fence(sessions[0]), put("model/a")) == 200
    assert api.call("PUT", f"/v1/kv/{KEY}?release={sessions[0]}")[0] == 200
    assert lock(api, sessions[1]) == 200


def test_requests_are_held_without_leader(api: ConsulBackend) -> None:
    """They fail with 500 after seven seconds. So do stale reads, if the server has never seen a leader."""
    api.lose_quorum()
    started = api.now()
    assert api.call("GET", f"/v1/kv/{KEY}", limit=api.limit(12.0))[0] == 500
    assert api.now() - started > 5.0
    assert api.call("GET", f"/v1/kv/{KEY}?stale", limit=api.limit(12.0))[0] == 500
    assert api.call("PUT", "/v1/kv/model/a", 1, limit=api.limit(12.0))[0] == 500


def test_transaction_reads_several_prefixes(api: ConsulBackend) -> None:
    """A prefix can be a whole key, and one without keys is not an error."""
    for key in ("nexus/a/1", "nexus/a/2", "nexus/b", "nexus/c"):
        assert api.call("PUT", f"/v1/kv/{key}", 1)[0] == 200
    trees = [{"KV": {"Verb": "get-tree", "Key": prefix}} for prefix in ("nexus/a/", "nexus/b", "nexus/missing")]
    results = api.call("PUT", "/v1/txn?consistent", trees)[2]["Results"]
    assert [result["KV"]["Key"] for result in results] == ["nexus/a/1", "nexus/a/2", "nexus/b"]
