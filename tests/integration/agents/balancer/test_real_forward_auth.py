"""Tests of forward authentication with both supported Caddy versions."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.services.parser import parse_services
from nexus_agents.balancer.upstreams import Instance, upstream_groups
from nexus_agents.protocol.routes import Route
from tests.support.caddy.binaries import free_ports
from tests.support.caddy.config_reader import decode_and_validate, deployed_routes, route_data
from tests.support.caddy.server import Balancer, echo_instance

LOGIN = {"service": "login", "uri": "/verify", "copy_headers": ["remote-user", "X-Auth-Groups"]}
ALICE = {"Cookie": "alice"}
FORGED = {"Remote-User": "root", "Remote_User": "root", "X-Auth-Groups": "root", "X_Auth-Groups": "root"}


class _Login(BaseHTTPRequestHandler):
    """A login service that treats the cookie as the user name, redirects requests without one, and echoes the request."""

    def do_GET(self) -> None:
        if (user := self.headers.get("Cookie")) == "slow":
            time.sleep(60)  # never answers within the test
        if user == "crash":
            return
        self.send_response(200 if user else 302)
        self.send_header(*(("Remote-User", user) if user else ("Location", "https://login.test/")))
        self.end_headers()
        self.wfile.write(json.dumps({"path": self.path, "headers": dict(self.headers)}).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture(scope="module")
def login() -> Iterator[Instance]:
    with echo_instance(handler=_Login) as address:
        yield address


def make_routes(**keys: Any) -> list[Route]:
    """Return routes that are public at / and require a login at /admin."""
    admin = {"domain": "a.test", "path": "/admin", "forward_auth": LOGIN, **keys}
    services = {
        "web": {"command": "x", "port": 1, "domain": "a.test", "forward_auth": False, "routes": [admin]},
        "login": {"command": "x", "port": 2},
    }
    return deployed_routes(parse_services(json.dumps({"services": services}), Path("services.yml")))


def test_unauthenticated_request_gets_the_login_service_response(
    balancer: Balancer, instance: Instance, login: Instance
) -> None:
    """The load balancer replaces any forwarding headers that the client forged."""
    balancer.publish(make_routes(strip=True), instance, login=[login])
    forged = {"X-Forwarded-Uri": "/", "X-Original-URL": "/", "X-Forwarded-Host": "b.test", "X-Forwarded-For": "10.0.0.1"}
    response = balancer.request("a.test", "/admin/x?y=1", "POST", body=b"abc", headers=forged)
    assert (response.status, response.headers["Location"], response.echoed["path"]) == (
        302,
        "https://login.test/",
        "/verify",
    )
    assert {name[2:]: value for name, value in response.echoed["headers"].items() if name.startswith("X-")} == {
        "Forwarded-Method": "POST",
        "Forwarded-Uri": "/admin/x?y=1",
        "Forwarded-Host": "a.test",
        "Forwarded-Proto": "https",
        "Forwarded-For": "127.0.0.1",
        "Request-Id": response.headers["X-Request-Id"],
    }
    paths = ("/ADMIN", "//admin/x", "/%61dmin")
    assert [balancer.request("a.test", path).status for path in paths] == [302] * len(paths)


def test_authenticated_request_is_proxied_with_the_user_header(
    balancer: Balancer, instance: Instance, login: Instance
) -> None:
    balancer.publish(make_routes(strip=True), instance, login=[login])
    hostile = {"Cookie": "{env.HOME}", "Connection": "Remote-User"}
    echoed = balancer.request("a.test", "/admin/x?y=1", "POST", body=b"abc", headers=hostile).echoed
    assert (echoed["path"], echoed["size"], echoed["headers"]["Remote-User"]) == ("/x?y=1", 3, "{env.HOME}")
    assert not {"X-Auth-Groups", "Upgrade"} & echoed["headers"].keys()
    upgrade = {**ALICE, "Connection": "Upgrade, Remote-User", "Upgrade": "websocket"}
    assert {"Upgrade", "Remote-User"} <= balancer.request("a.test", "/admin", headers=upgrade).echoed["headers"].keys()


def test_path_tricks_cannot_bypass_login_through_a_public_route(
    balancer: Balancer, instance: Instance, login: Instance
) -> None:
    balancer.publish(make_routes(), instance, login=[login])
    paths = (
        "/admin/../x",
        "/admin/..%2fx",
        "/admin/%2e%2e",
        "/Admin;a/x",
        "/x/..;/admin",
        "/;a/admin",
        "/./admin;a",
        "/admin%5cx",
    )
    assert [balancer.request("a.test", path).status for path in paths] == [400] * len(paths)
    assert {balancer.request("a.test", path).status for path in ("/a..b/...", "/;id=1", "/x;id=1", "/x?y=/../")} == {200}


@pytest.mark.parametrize("path", ["/admin", "/"])
def test_client_cannot_forge_identity_headers(balancer: Balancer, instance: Instance, login: Instance, path: str) -> None:
    """This also applies to a public route of the same service, which trusts these headers."""
    balancer.publish(make_routes(), instance, login=[login])
    assert "root" not in balancer.request("a.test", path, headers={**ALICE, **FORGED}).echoed["headers"].values()


@pytest.mark.parametrize("fault", ["none", "dead", "slow", "crash"])
def test_unavailable_login_service_denies_access(
    balancer: Balancer, instance: Instance, login: Instance, fault: str
) -> None:
    """The usual retry of a failed GET must not bypass the login."""
    logins = {"none": [], "dead": [("127.0.0.1", free_ports(1)[0])]}.get(fault, [login])
    balancer.publish(make_routes(timeout=1 if fault in ("slow", "dead") else 30), instance, login=logins)
    response = balancer.request("a.test", "/admin", headers={"Cookie": fault})
    assert (response.status, response.text[:41]) == (503, "The authentication service is unavailable")
    assert balancer.request("a.test").status == 200


def test_dead_service_or_login_instance_fails_no_request(balancer: Balancer, instance: Instance, login: Instance) -> None:
    dead, dead_login = (("127.0.0.1", port) for port in free_ports(2))
    balancer.publish(make_routes(), instance, dead, login=[login, dead_login])
    assert {balancer.request("a.test", "/admin", headers=ALICE).echoed["headers"]["Remote-User"] for _ in range(8)} == {
        "alice"
    }


def test_static_site_requires_login(balancer: Balancer, login: Instance) -> None:
    balancer.publish([replace(make_routes()[1], static_sha256=64 * "a", static_only=True)], login=[login])
    assert balancer.request("a.test", "/admin/").status == 302


def test_login_service_without_a_domain_gets_upstreams() -> None:
    assert sorted(upstream_groups(make_routes())) == ["login", "web"]


@pytest.mark.parametrize(
    "value",
    [
        True,
        {},
        {**LOGIN, "service": "../kv"},
        {**LOGIN, "uri": "/{env.HOME}"},
        {**LOGIN, "copy_headers": "a"},
        {**LOGIN, "copy_headers": ["a}"]},
        {**LOGIN, "copy_headers": ["a-" * 40 + "a"]},
    ],
)
def test_route_with_invalid_forward_auth_is_excluded(value: Any) -> None:
    valid, [(_, reason)] = decode_and_validate(route_data(forward_auth=value))
    assert (valid, reason.partition(":")[0].partition(".")[0]) == ([], "forward_auth")
