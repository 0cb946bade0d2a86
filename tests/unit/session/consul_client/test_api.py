"""Test the Consul client, and how it turns failed requests into errors with a host, a path and a hint."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from consul import ConsulException

from fabfile.common.errors import HostError
from fabfile.session.consul_client.api import Consul, ConsulApiError, query_first_server
from fabfile.session.consul_client.kv import KvStore
from fabfile.session.consul_client.published_services import read_published_services
from fabfile.session.ssh.remote import Remote


def fake_remote(name: str, status: int, body: bytes) -> Remote:
    response = SimpleNamespace(status=status, headers={"X-Consul-Index": "7"}, body=body)
    fake = SimpleNamespace(
        host=SimpleNamespace(name=name), token=None, is_disconnected=False, http=SimpleNamespace(request=lambda *_: response)
    )
    return cast(Remote, fake)


@pytest.mark.parametrize(
    "query",
    [
        lambda c: c.request("PUT", "/v1/txn?stale", []),
        lambda c: c.kv.get("x"),
        lambda c: c.kv.put("x", "y"),
        lambda c: c.agent.self(),
        lambda c: c.status.leader(),
    ],
)
def test_rejected_request_raises_consul_api_error(query: Any) -> None:
    """The error is the same for direct requests and for those made through py-consul."""
    with pytest.raises(ConsulApiError) as caught:
        query(Consul(fake_remote("m1", 500, b"No cluster leader\n")))
    error = caught.value
    assert isinstance(error, HostError)
    assert isinstance(error, ConsulException)
    assert (error.host, error.code, error.hint) == ("m1", 500, "inv status")
    assert error.message.startswith("m1: Consul rejected /v1/")
    assert error.message.endswith(": 500 No cluster leader")


def test_missing_key_is_not_an_error() -> None:
    assert Consul(fake_remote("m1", 404, b"")).kv.get("x")[1] is None


def test_invalid_json_response_raises_host_error() -> None:
    with pytest.raises(HostError, match="m1: Consul's response to /v1/kv/x cannot be read"):
        Consul(fake_remote("m1", 200, b"<html>")).kv.get("x")


@pytest.mark.parametrize("address", ["https://consul.example", "consul.example", "unix:///run/consul.sock", "http://c:http"])
def test_consul_http_environment_variables_are_ignored(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    """In the operator's shell, they refer to some other Consul."""
    monkeypatch.setenv("CONSUL_HTTP_ADDR", address)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "shell-token")
    monkeypatch.setenv("CONSUL_HTTP_SSL", "true")
    client = Consul(fake_remote("m1", 404, b""), "cluster-token")
    assert client.kv.get("x")[1] is None
    assert (client.token, client.scheme) == ("cluster-token", "http")


def test_error_of_every_server_is_reported() -> None:
    servers = [fake_remote("m1", 500, b"No cluster leader"), fake_remote("m2", 403, b"ACL not found")]
    with pytest.raises(HostError) as caught:
        query_first_server(servers, lambda c: c.agent.self())
    assert caught.value.message.splitlines() == [
        "m1: Consul rejected /v1/agent/self: 500 No cluster leader",
        "m2: Consul rejected /v1/agent/self: 403 ACL not found",
    ]


def test_kv_reads_use_consistent_mode() -> None:
    """Regression: after all managers were killed, a leader that was replaying its log returned old or missing values."""
    paths: list[str] = []

    def request(_method: str, path: str, *_: object) -> SimpleNamespace:
        paths.append(path)
        status = 200 if "txn" in path else 404
        return SimpleNamespace(status=status, headers={"X-Consul-Index": "7"}, body=b'{"Results": []}')

    host: Any = SimpleNamespace(
        host=SimpleNamespace(name="m1"), token=None, is_disconnected=False, http=SimpleNamespace(request=request)
    )
    Consul(host).kv.get("x")
    KvStore([host]).get_prefixes(["x"])
    read_published_services(KvStore([host]))
    assert ["consistent" in path for path in paths] == [True] * 3


def test_connected_server_is_queried_before_one_that_may_be_down() -> None:
    down: Any = fake_remote("m1", 200, b"")
    down.is_disconnected = True
    assert query_first_server([down, fake_remote("m2", 200, b"")], lambda consul: consul.host) == "m2"
