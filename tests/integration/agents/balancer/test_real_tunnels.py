"""Tests that no request reaches a service unchecked, with both supported Caddy versions."""

from __future__ import annotations

import http.client
import json
import socket
from dataclasses import replace

import pytest

from nexus_agents.protocol.routes import ForwardAuth, Route
from tests.support.caddy.server import Balancer


@pytest.fixture(scope="module")
def port(balancer: Balancer, instance: tuple[str, int]) -> int:
    public = Route(service="web", domain="*")
    restricted = replace(public, path="/admin", allow_from=("198.18.0.1/32",))
    password = replace(public, path="/password", accounts={"ann": "$2b$04$" + "a" * 53})
    login = replace(public, path="/login", forward_auth=ForwardAuth(service="login", uri="/"))
    routes = [public, restricted, password, login, Route(service="other", domain="b.test")]
    assert balancer.publish(routes, instance, login=[])
    return balancer.http


def send(port: int, request: str, *headers: str, host: str = "a.test") -> tuple[int, bytes]:
    with socket.create_connection(("127.0.0.1", port), 30) as connection:
        connection.sendall("\r\n".join([f"{request} HTTP/1.1", f"Host: {host}", *headers, "", ""]).encode())
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            return response.status, response.read()


@pytest.mark.parametrize(
    ("offers", "forwarded"),
    [
        (["h2c"], None),
        (["H2C"], None),
        (["TLS/1.2"], None),
        (["websocket, h2c"], None),
        (["h2c,websocket"], None),
        (["{,h2c,}websocket"], None),
        (["", "h2c"], None),
        (["h2c", "websocket"], "websocket"),
        (["websocket", "h2c"], "websocket"),
        (["WebSocket"], "websocket"),
    ],
)
def test_only_websocket_upgrades_reach_a_service(port: int, offers: list[str], forwarded: str | None) -> None:
    status, body = send(port, "GET /", "Connection: keep-alive, Upgrade", *(f"upgrade: {offer}" for offer in offers))
    assert (status, json.loads(body)["headers"].get("Upgrade")) == (200, forwarded)


@pytest.mark.parametrize(
    "request_line", ["CONNECT a.test:80", "CONNECT /", "GET x:http://a.test/admin", "GET x:admin", "GET *"]
)
def test_connect_and_targets_without_a_path_are_refused(port: int, request_line: str) -> None:
    assert send(port, request_line)[0] == 400


def test_target_cannot_extend_the_domain_of_a_redirect(port: int) -> None:
    assert [send(port, f"GET {target}", host="b.test")[0] for target in ("/", "x:@other.test")] == [308, 400]


@pytest.mark.parametrize("offer", ["h2c", "websocket"])
@pytest.mark.parametrize(("path", "status"), [("/admin", 403), ("/password", 401), ("/login", 503)])
def test_an_upgrade_passes_no_restriction(port: int, offer: str, path: str, status: int) -> None:
    for target in (path, f"http://a.test{path}", f"x:{path}", f"/{path}"):
        assert send(port, f"GET {target}", "Connection: Upgrade", f"Upgrade: {offer}")[0] == status, target
