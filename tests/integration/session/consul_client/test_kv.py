"""Test the KV store against a real Consul that denies every request without a token."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.session.consul_client.api import Consul
from fabfile.session.consul_client.kv import Delete, KvConflictError, KvStore, Put
from fabfile.session.ssh.consul_http import HttpResponse
from nexus_agents.protocol.codec import ProtocolError
from nexus_agents.protocol.leadership import PromotionRequest
from nexus_agents.protocol.rows import Key, Restore, Writer
from nexus_agents.protocol.view import KvEntry, KvView
from tests.support.consul.real_api import Api, real_consul

MESSAGE = PromotionRequest(host="m1")


def remote(name: str, request: Mock) -> Any:
    return SimpleNamespace(
        host=SimpleNamespace(name=name), token="root", is_disconnected=False, http=SimpleNamespace(request=request)
    )


def responding(status: int, body: bytes) -> Any:
    return remote("m2", Mock(return_value=HttpResponse(status, {"X-Consul-Index": "1"}, body)))


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": "root", "default": "root"}}
    with real_consul(tmp_path_factory.mktemp("consul"), acl=acl, primary_datacenter="dc1") as server:
        server.call("PUT", "/v1/agent/token/default", {"Token": "anonymous"})  # only the readiness check needed it
        assert server.call("PUT", "/v1/kv/t/a", 1)[0] == 403
        yield Api(server)


@pytest.fixture
def m1(api: Api) -> Any:
    server = remote("m1", Mock(wraps=api.request))
    KvStore([server]).delete_prefix("t/")
    server.http.request.reset_mock()
    return server


def test_missing_and_corrupt_values_are_distinguished(m1: Any) -> None:
    store = KvStore([m1])
    store.put("t/good", MESSAGE)
    Consul(m1).kv.put("t/empty", None)
    assert [store.read(typed(f"t/{name}", PromotionRequest)) for name in ("good", "empty", "missing")] == [
        MESSAGE,
        None,
        None,
    ]
    assert store.get("t/missing") == KvEntry("t/missing")
    assert store.view("t/missing").get_strict(typed("t/missing", PromotionRequest)) is None
    with pytest.raises(ProtocolError):
        store.view("t/empty").get_strict(typed("t/empty", PromotionRequest))
    assert (
        store.get_prefix("t/") == store.get_prefixes(["t/e", "t/g"]) == KvView([store.get("t/empty"), store.get("t/good")])
    )


def test_compare_and_set_keeps_a_changed_entry(m1: Any) -> None:
    store = KvStore([m1])
    assert store.put("t/a", 1, index=store.get("t/a").index)
    first = store.get("t/a")
    assert [store.put("t/a", 2, index=index) for index in (0, first.index, first.index)] == [False, True, False]
    store.delete("t/a", index=first.index)
    assert store.read(typed("t/a", int)) == 2
    store.delete("t/a", index=store.get("t/a").index)
    assert not store.get("t/a").exists


def test_transaction_applies_all_operations_or_none(m1: Any) -> None:
    """A conflict is not sent to the next server."""
    store = KvStore([m1, m2 := responding(500, b"")])
    store.transact([Put("t/a", 1, index=0), Put("t/b", 1)])
    with pytest.raises(KvConflictError, match="m1: Consul rejected /v1/txn: 409"):
        store.transact([Delete("t/b"), Put("t/a", 2, index=0)])
    assert json_values(store.get_prefix("t/")) == {"t/a": 1, "t/b": 1}
    store.transact([Delete("t/b"), Put("t/a", 2, index=store.get("t/a").index)])
    assert json_values(store.get_prefix("t/")) == {"t/a": 2}
    m2.http.request.assert_not_called()


def test_mapping_keeps_its_order(m1: Any) -> None:
    KvStore([m1]).put("t/a", {"w1": 1, "m1": 2})
    assert list(KvStore([m1]).view("t/a").data("t/a")) == ["w1", "m1"]


@pytest.mark.parametrize("key", ["t/?recurse", "t/a#b", "t/a%2Fb", "t/a&b=c d"])
def test_key_name_cannot_change_the_request(m1: Any, key: str) -> None:
    store = KvStore([m1])
    store.transact([Put("t/a", 1), Put(key, 2)])
    assert store.read(typed(key, int)) == 2
    store.delete(key)
    assert store.list_keys("t/") == ["t/a"]


def test_listed_keys_stay_below_the_prefix() -> None:
    assert KvStore([responding(200, b'["t/a", "other", "/"]')]).list_keys("t/") == ["t/a"]


@pytest.mark.parametrize(("stale", "mode"), [(False, "consistent"), (True, "stale")])
def test_every_read_has_the_consistency_mode(m1: Any, stale: bool, mode: str) -> None:
    store = KvStore([m1], stale=stale)
    assert not any((store.get("t/a").exists, store.get_prefix("t/"), store.get_prefixes(["t/"]), store.list_keys("t/")))
    assert [mode in call.args[1] for call in m1.http.request.call_args_list] == [True] * 4


def test_watch_blocks_on_the_last_index(m1: Any) -> None:
    changes = KvStore([m1]).watch_keys("t/")
    assert next(changes) == []
    KvStore([m1]).put("t/a", 1)
    assert next(changes) == ["t/a"]
    assert "index=" in m1.http.request.call_args.args[1]


def test_failed_server_is_not_tried_first_again(m1: Any) -> None:
    store = KvStore([m2 := responding(500, b"No cluster leader"), m1])
    store.put("t/a", 1)
    assert (store.read(typed("t/a", int)), m2.http.request.call_count) == (1, 1)


@pytest.mark.parametrize(("status", "body"), [(404, b""), (200, b"[1]"), (200, b"<html>")])
def test_unacknowledged_write_is_an_error(status: int, body: bytes) -> None:
    store = KvStore([responding(status, body)])
    for write in (lambda: store.put("t/a", 1), lambda: store.delete("t/a"), lambda: store.transact([Delete("t/a")])):
        with pytest.raises(HostError, match="m2: "):
            write()


def json_values(values: KvView) -> dict[str, object]:
    return {key: values.data(key) for key in values}


def typed[T](key: str, value_type: type[T]) -> Key[T]:
    return Key(key, lambda: value_type, Writer.OPERATOR, Restore.CURRENT)
