"""Tests of route option validation: a route with an invalid option is excluded, not published without the option."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.balancer.caddy.config import validate_routes
from tests.support.caddy.config_reader import (
    decode_and_validate,
    handlers,
    make_config,
    replace_placeholders,
    resolve_request,
    route,
    route_data,
    route_for,
)

HASH = "$2b$10$" + "a" * 53


@pytest.mark.parametrize(
    "options",
    [
        {"accounts": {"alice": ""}},
        {"accounts": {"alice": "plain"}},
        {"accounts": {"a:b": HASH}},
        {"accounts": ["alice"]},
        {"accounts": {"{env.HOME}": HASH}},
        {"max_body": "1"},
        {"max_body": -1},
        {"max_body": True},
        {"strip": 1},
        {"redirect": "yes"},
        {"aliases": "a.b"},
        {"aliases": ["{env.HOME}"]},
        {"maintenance": 1},
        {"maintenance": "\\{x}"},
        {"custom_certificate": None},
        {"static_sha256": "../../etc"},
        {"static_sha256": 1},
        {"scheme": "ftp"},
        {"allow_from": "10.0.0.0/8"},
        {"allow_from": ["10.0.0.1/8"]},
        {"allow_from": ["fe80::1%eth0"]},
        {"static_only": 1},
    ],
)
def test_route_with_an_invalid_option_is_excluded(options: dict[str, Any]) -> None:
    """Other routes are unaffected."""
    valid, errors = decode_and_validate(route_data(**options), route("other", domain="b.test"))
    assert [r.service for r in valid] == ["other"]
    assert [service for service, _ in errors] == ["web"]


def test_validation_error_does_not_contain_the_password_hash() -> None:
    """The error is logged."""
    _, [(_, reason)] = validate_routes([route(accounts={"alice": HASH + "!"})])
    assert "$" not in reason


def test_longest_path_wins_across_aliases() -> None:
    with_alias = route("all", domain="a.test", aliases=("z.test",))
    config = make_config(with_alias, route("api", domain="z.test", path="/api"))
    assert resolve_request(config, "z.test", "/api/x") == "api"
    assert resolve_request(config, "z.test", "/x") == resolve_request(config, "a.test", "/api") == "all"


def test_conflicting_alias_is_dropped_but_the_route_remains() -> None:
    """A conflict on the first domain excludes the whole route."""
    valid, errors = validate_routes(
        [
            route("a", domain="a.test"),
            route("b", domain="b.test", aliases=("a.test", "c.test")),
            route("c", domain="c.test", aliases=("d.test",)),
        ]
    )
    assert [(r.service, r.domains) for r in valid] == [("a", ("a.test",)), ("b", ("b.test", "c.test"))]
    assert errors == [("b", "a.test/ is already used by a"), ("c", "c.test/ is already used by b")]


@pytest.mark.parametrize("newer", [False, True])
def test_maintenance_page_is_served_literally(newer: bool) -> None:
    """Caddy must not expand text that looks like a placeholder."""
    page = "<style>p { color: red }</style>{env.HOME} \\ }"
    caddy_route = route_for(make_config(route(maintenance=page)), "web.test", "/")
    (response,) = handlers(caddy_route, "static_response")
    looked_up: set[str] = set()
    assert replace_placeholders(response["body"], newer, looked_up) == page
    assert looked_up == set()


def test_tls_alpn_challenge_is_disabled_with_several_balancers() -> None:
    """A TLS handshake cannot be forwarded to a peer. A single load balancer accepts both challenge types."""
    policies = [
        make_config(route(domain="a.org"), peers=peers)["apps"]["tls"]["automation"]["policies"][0]
        for peers in ([], ["10.0.0.9:80"])
    ]
    assert [p["issuers"][0].get("challenges") for p in policies] == [None, {"tls-alpn": {"disabled": True}}]
