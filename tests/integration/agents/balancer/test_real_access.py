"""Tests of inherited restrictions, from services.yml to both supported Caddy versions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import bcrypt
import pytest

from fabfile.config.model.service import desired_routes
from nexus_agents.balancer.upstreams import Instance
from nexus_agents.protocol.routes import Route
from tests.integration.agents.balancer.test_real_forward_auth import ALICE, LOGIN
from tests.integration.agents.balancer.test_real_forward_auth import login as login
from tests.support.caddy.server import Balancer, basic_auth
from tests.support.samples.access import EVERYONE, OFFICE, STAFF, site

HASH = bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()
RESTRICTIONS = [({"allow_from": OFFICE}, 403), ({"basic_auth": STAFF}, 401), ({"forward_auth": LOGIN}, 302)]


def routes_of(**services: dict[str, Any]) -> list[Route]:
    return [replace(r, accounts=dict.fromkeys(r.accounts, HASH)) for r in desired_routes(site(**services)).routes]


@pytest.mark.parametrize(("keys", "status"), RESTRICTIONS)
def test_routes_below_a_restricted_site_are_closed_until_opened(
    balancer: Balancer, instance: Instance, login: Instance, keys: dict[str, Any], status: int
) -> None:
    opened = {"allow_from": EVERYONE, "basic_auth": False, "forward_auth": False}
    routes = [{"domain": "a.test", "path": "/upload", "max_body": "200M"}, {"domain": "a.test", "path": "/hook", **opened}]
    web, api = {"domain": "a.test", "routes": routes, **keys}, {"domain": "a.test", "path": "/api", "strip": True}
    balancer.publish(routes_of(web=web, api=api), instance, login=[login])
    assert {balancer.request("a.test", path).status for path in ("/", "/upload", "/Upload/x", "/api/x")} == {status}
    assert balancer.request("a.test", "/hook").status == 200
    response = balancer.request("a.test", "/api/x", headers={**ALICE, **basic_auth("staff", "pw")})
    assert response.status == (403 if "allow_from" in keys else 200)


@pytest.mark.parametrize(("keys", "status"), RESTRICTIONS)
def test_restricted_path_is_closed_under_every_name(
    balancer: Balancer, instance: Instance, login: Instance, keys: dict[str, Any], status: int
) -> None:
    routes = [{"domain": "a.test", "path": "/admin", **keys}, {"domain": "*.b.test"}]
    balancer.publish(routes_of(web={"domain": ["a.test", "www.a.test"], "routes": routes}), instance, login=[login])
    for name in ("a.test", "www.a.test", "WWW.a.test", "x.b.test"):
        assert {balancer.request(name, path).status for path in ("/admin", "/ADMIN/", "/admin/x")} == {status}
        assert {balancer.request(name, path).status for path in ("/", "/administrator")} == {200}


def test_added_password_keeps_the_inherited_allowlist(balancer: Balancer, instance: Instance) -> None:
    routes = [{"domain": "a.test", "path": "/admin", "basic_auth": STAFF}]
    balancer.publish(routes_of(web={"domain": "a.test", "allow_from": OFFICE, "routes": routes}), instance)
    assert balancer.request("a.test", "/admin", headers=basic_auth("staff", "pw")).status == 403


@pytest.mark.parametrize(("keys", "status"), RESTRICTIONS)
def test_custom_maintenance_page_is_restricted_like_its_route(
    balancer: Balancer, instance: Instance, login: Instance, keys: dict[str, Any], status: int
) -> None:
    (route,) = routes_of(web={"domain": "a.test", **keys})
    balancer.publish([replace(route, maintenance="<p>Call Ann</p>")], instance, login=[login])
    assert balancer.request("a.test").status == status
    response = balancer.request("a.test", headers={**ALICE, **basic_auth("staff", "pw")})
    assert ("Call Ann" in response.text) == ("allow_from" not in keys)
    balancer.publish([replace(route, maintenance=True)], instance, login=[login])
    assert balancer.request("a.test").status == 503
