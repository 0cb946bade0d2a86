"""Test HTTP over the channels of a real SSH connection: connection reuse, cleanup and size limits."""

from __future__ import annotations

import gc
import http.client
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import paramiko
import pytest

from fabfile.common.errors import HostError
from fabfile.session.consul_client.api import Consul
from fabfile.session.ssh.consul_http import HttpClient
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.inprocess_sshd import tunnels
from tests.support.polling import wait_for
from tests.support.samples.cluster import make_cluster


@pytest.fixture
def transport() -> Iterator[paramiko.Transport]:
    with tunnels() as opened:
        yield opened


def client_over(transport: paramiko.Transport) -> HttpClient:
    return HttpClient(lambda: transport.open_channel("direct-tcpip", ("127.0.0.1", 80), ("127.0.0.1", 0), timeout=10))


@pytest.fixture
def client(transport: paramiko.Transport) -> Iterator[HttpClient]:
    opened = client_over(transport)
    yield opened
    opened.close()


@pytest.fixture
def leaked_channels(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The channels that were still open when they were garbage collected. Each of them can cause a deadlock."""
    leaked: list[str] = []

    def finalize(channel: Any) -> None:
        if channel.active and not channel.closed:
            leaked.append(repr(channel))

    monkeypatch.setattr(paramiko.Channel, "__del__", finalize)
    return leaked


def get_json(client: HttpClient, path: str) -> dict[str, Any]:
    response = client.request("GET", path, None, {})
    assert response.status == 200
    body: dict[str, Any] = json.loads(response.body)
    assert body["path"] == path
    return body


def test_sequential_requests_share_one_connection(client: HttpClient) -> None:
    assert len({get_json(client, f"/v1/{n}")["port"] for n in range(5)}) == 1


def test_concurrent_requests_get_their_own_responses(client: HttpClient) -> None:
    with ThreadPoolExecutor(8) as pool:
        bodies = list(pool.map(lambda n: get_json(client, f"/v1/{n}"), range(64)))
    assert [body["path"] for body in bodies] == [f"/v1/{n}" for n in range(64)]


def test_closed_connection_is_not_reused(client: HttpClient) -> None:
    """This happens when Consul restarts between two requests."""
    before = get_json(client, "/v1/last")["port"]
    wait_for(lambda: not any(connection.is_usable for connection in client._idle))
    assert get_json(client, "/v1/next")["port"] != before


def test_no_open_channel_is_left_to_the_garbage_collector(
    transport: paramiko.Transport, leaked_channels: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing the host closes the channels of discarded clients, after both successful and failed requests."""
    cluster = make_cluster(m1="manager")
    remote = Remote(cluster, cluster.host("m1"))
    remote._connection = SimpleNamespace(transport=transport, gateway=None, close=lambda: None)
    remote.http = client_over(transport)
    for n in range(3):
        assert Consul(remote).request("GET", f"/v1/{n}")["path"] == f"/v1/{n}"
    gc.collect()
    assert leaked_channels == []
    monkeypatch.setattr(http.client.HTTPResponse, "read", lambda *_: (_ for _ in ()).throw(TimeoutError))
    with pytest.raises(HostError):
        Consul(remote).request("GET", "/v1/broken")
    remote.close()
    del remote
    gc.collect()
    assert leaked_channels == []


def test_oversized_response_is_rejected(client: HttpClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rest of the body is not read, and the next request succeeds."""
    monkeypatch.setattr("fabfile.session.ssh.consul_http.MAX_RESPONSE_BYTES", 2000)
    assert get_json(client, "/a")
    with pytest.raises(http.client.HTTPException, match="response exceeds"):
        client.request("GET", f"/{'a' * 9000}", None, {})
    assert get_json(client, "/b")
