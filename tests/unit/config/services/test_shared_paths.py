"""Tests of which deploys may share a domain."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.routes import CustomCertificate
from fabfile.config.model.service import Services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.placement.dependencies import find_dependencies
from fabfile.config.services.conflicts import find_conflicts, with_domain_owners
from tests.support.samples.shared_paths import deploy, guest, owner

BOTH = ["a.test", "b.test"]


def route_at(path: str) -> dict[str, Any]:
    return {"routes": [{"domain": "a.test", "path": path}]}


@pytest.mark.parametrize(
    ("owners", "guests"),
    [
        ({"share": {"/API/": "billing"}}, {"path": "/Api/v1/"}),
        ({"domain": BOTH}, {"domain": BOTH}),
        ({"domain": BOTH, "redirect": True}, {}),
        ({"share": {"/api": "default"}}, {"app": ""}),
        (route_at("/api/admin"), {}),
    ],
)
def test_both_applications_can_be_deployed_repeatedly(owners: dict[str, Any], guests: dict[str, Any]) -> None:
    published = deploy(*[owner(**owners), guest(**guests)] * 2)
    assert [route.owner for route in published.routes if route.owner] == ["shop"]
    assert diff_services(published, with_domain_owners(guest(**guests), published)) == ()


@pytest.mark.parametrize(
    ("owners", "guests"),
    [
        ({"share": {}}, {}),
        ({}, {"path": "/"}),
        ({}, {"path": "/apix"}),
        ({}, {"app": "billing-staging"}),
        ({}, {"domain": BOTH}),
        ({}, {"share": {"/api/x": "blog"}}),
        ({"domain": BOTH, "redirect": True}, {"domain": "b.test"}),
        ({"share": {"/api": "billing", "/api/v2": "blog"}}, {"path": "/api/v2/x"}),
        (route_at("/API"), {}),
        (route_at("/api/admin"), {"path": "/api/admin/x"}),
    ],
)
def test_guest_gets_only_what_is_shared(owners: dict[str, Any], guests: dict[str, Any]) -> None:
    with pytest.raises(InputError, match="belongs to the application shop"):
        deploy(owner(**owners), guest(**guests))


def test_guest_cannot_set_the_certificate() -> None:
    entries = tuple(s.map_routes(lambda r: replace(r, tls=CustomCertificate("a.pem", "KEY"))) for s in guest())
    with pytest.raises(InputError, match="cannot set tls"):
        deploy(owner(), replace(guest(), entries=entries))


@pytest.mark.parametrize(
    "changed", [owner(share={}), owner(domain="b.test"), owner(**route_at("/api")), Services(app="shop")]
)
def test_owner_cannot_displace_a_guest(changed: Services) -> None:
    with pytest.raises(InputError, match="no longer be shared with the application billing"):
        deploy(owner(), guest(), changed)
    deploy(owner(), guest(), Services(app="billing"), changed)


def test_guest_does_not_become_the_owner_when_the_routes_are_lost() -> None:
    lost = replace(deploy(owner(), guest()), routes=())
    with pytest.raises(InputError, match="deploy shop first"):
        deploy(guest(), onto=lost)
    deploy(owner(), guest(), onto=lost)


def test_owner_that_changed_since_the_plan_is_a_conflict() -> None:
    assert find_conflicts(with_domain_owners(guest(), deploy()), deploy(owner()), {})
    assert find_conflicts(with_domain_owners(guest(), deploy(owner())), deploy(), {})


@pytest.mark.parametrize(
    "keys",
    [
        {"domain": "*"},
        {"domain": ["a.test", "*.a.test"]},
        {"path": "/shop"},
        *({"share": value} for value in ("/api", {"/": "b"}, {"/a/../b": "b"}, {"/a": "*"}, {"/a": "b", "/A/": "c"})),
    ],
)
def test_invalid_share_is_refused(keys: dict[str, Any]) -> None:
    with pytest.raises(InputError, match="share"):
        owner(**keys)


def test_plan_and_dependencies_include_the_owners_rules() -> None:
    published = deploy(owner(forward_auth={"service": "login", "uri": "/"}))
    lines = diff_services(published, with_domain_owners(guest(), published))
    assert "+ route a.test/api of billing_api, with the access rules of shop" in lines
    published = deploy(guest(), onto=published)
    assert find_dependencies(published.services, published.routes)["billing_api"] == {"shop_login"}


def test_passwords_that_no_visitor_could_satisfy_are_refused() -> None:
    published = deploy(owner(basic_auth={"ann": "PW"}))
    deploy(guest(basic_auth={"ann": "PW"}), onto=published)
    with pytest.raises(InputError, match="basic_auth"):
        deploy(guest(basic_auth={"bob": "PW"}), onto=published)


def test_plan_names_the_guest_that_loses_the_owners_protection() -> None:
    lines = diff_services(deploy(owner(basic_auth={"ann": "PW"}), guest()), owner())
    assert any("basic_auth removed" in line and "/api of billing" in line for line in lines)
