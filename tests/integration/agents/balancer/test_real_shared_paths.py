"""Tests of a domain that two applications share, with both supported Caddy versions."""

from __future__ import annotations

import base64
from dataclasses import replace
from typing import Any

import bcrypt
import pytest

from nexus_agents.balancer.caddy.config import validate_routes
from nexus_agents.balancer.upstreams import Instance
from nexus_agents.protocol.routes import Route
from tests.integration.agents.balancer.test_real_forward_auth import ALICE, FORGED, LOGIN
from tests.integration.agents.balancer.test_real_forward_auth import login as login
from tests.support.caddy.server import Balancer
from tests.support.samples.shared_paths import deploy, guest, owner

NEAR, FAR = ["127.0.0.0/8"], ["192.0.2.0/24"]


def make_routes(owners: dict[str, Any], **guests: Any) -> list[Route]:
    """Return the routes after the owner has changed its keys. Only the guest strips its path."""
    return list(deploy(owner(), guest(strip=True, **guests), owner(**owners)).routes)


@pytest.mark.parametrize(("owners", "guests", "status"), [(NEAR, NEAR, 200), (FAR, NEAR, 403), (NEAR, FAR, 403)])
def test_both_allowlists_apply_even_during_the_owners_maintenance(
    balancer: Balancer, instance: Instance, owners: list[str], guests: list[str], status: int
) -> None:
    balancer.publish(make_routes({"allow_from": owners, "maintenance": True}, allow_from=guests), instance)
    assert {balancer.request("a.test", path).status for path in ("/api", "/API/", "//api/x", "/%61pi")} == {status}
    assert balancer.request("a.test", "/x/../api").status == 400


@pytest.mark.parametrize(("owners", "status"), [(NEAR, 503), (FAR, 403)])
def test_owners_rules_protect_the_guests_maintenance_page(
    balancer: Balancer, instance: Instance, owners: list[str], status: int
) -> None:
    balancer.publish(make_routes({"allow_from": owners}, maintenance=True, allow_from=FAR), instance)
    assert balancer.request("a.test", "/api").status == status


def test_owners_password_applies(balancer: Balancer, instance: Instance) -> None:
    site, api = make_routes({})
    balancer.publish([replace(site, accounts={"ann": bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()}), api], instance)
    assert balancer.request("a.test", "/api/x").status == 401
    headers = {"Authorization": f"Basic {base64.b64encode(b'ann:pw').decode()}"}
    assert balancer.request("a.test", "/api/x", headers=headers).echoed["path"] == "/x"


def test_owners_login_applies_and_cannot_be_forged(balancer: Balancer, instance: Instance, login: Instance) -> None:
    balancer.publish(make_routes({"forward_auth": LOGIN}, routes=[{"domain": "b.test"}]), instance, shop_login=[login])
    response = balancer.request("a.test", "/api/x", headers=FORGED)
    assert (response.status, response.echoed["headers"]["X-Forwarded-Uri"]) == (302, "/api/x")
    for domain, user in (("a.test", "alice"), ("b.test", None)):
        headers = balancer.request(domain, "/api/x", headers={**ALICE, **FORGED}).echoed["headers"]
        assert (headers.get("Remote-User"), "root" in headers.values()) == (user, False)


@pytest.mark.parametrize("strict", ["shop_login", "billing_login"])
def test_each_of_two_logins_can_deny_access(balancer: Balancer, instance: Instance, login: Instance, strict: str) -> None:
    routes = make_routes({"forward_auth": LOGIN, "timeout": 1}, forward_auth=LOGIN, timeout=1)
    logins: dict[str, Any] = {"shop_login": [instance], "billing_login": [instance], strict: [login]}
    balancer.publish(routes, instance, **logins)
    assert [balancer.request("a.test", "/api", headers=h).status for h in ({}, ALICE, {"Cookie": "crash"})] == [
        302,
        200,
        503,
    ]


def test_owner_keeps_its_more_specific_route(balancer: Balancer, instance: Instance) -> None:
    balancer.publish(make_routes({"routes": [{"domain": "a.test", "path": "/api/admin", "allow_from": FAR}]}), instance)
    assert [balancer.request("a.test", path).status for path in ("/api", "/api/admin/x", "/api/admin/..")] == [200, 403, 400]


@pytest.mark.parametrize("change", [{"allow_from": ("x",)}, {"share": {}}, {"app": "blog"}, {"path": "/api"}])
def test_guest_is_omitted_without_a_valid_sharing_route(change: dict[str, Any]) -> None:
    site, api = make_routes({})
    assert "billing_api" not in [route.service for route in validate_routes([replace(site, **change), api])[0]]


def test_guest_is_omitted_once_its_owner_is_excluded() -> None:
    api, _ = validate_routes(make_routes({}))[0]
    assert validate_routes([api])[0] == []


def test_agents_that_ignore_the_owner_omit_the_guest() -> None:
    site, api = make_routes({})
    assert [route.service for route in validate_routes([site, replace(api, owner="")])[0]] == ["shop_web"]
