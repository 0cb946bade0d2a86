"""Tests of route validation: no route can inject into Caddy's configuration or break other routes."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from voluptuous import Invalid

from fabfile.config.services.keys import routes
from nexus_agents.balancer.caddy.config import validate_routes, with_id
from nexus_agents.balancer.caddy.proxy import escape_braces
from nexus_agents.balancer.routes import format_ip_address
from nexus_agents.balancer.upstreams import choose_upstreams
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.routes import RouteTable
from tests.support.caddy.config_reader import (
    decode_and_validate,
    handlers,
    make_config,
    replace_placeholders,
    route,
    route_data,
    route_for,
    walk,
)

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=6,
)
# The placeholders of Caddy that the generated configuration uses on purpose.
PLACEHOLDERS = {
    "http.error.status_code",
    "http.error.status_text",
    "http.matchers.file.relative",
    "http.request.duration_ms",
    "http.request.uuid",
}
HOSTILE_TEXT = st.text(st.sampled_from('abz09-._/{}\\"\n\r\x00*? %:[]<>ü$env.HOME'), max_size=20)
ROUTES = st.fixed_dictionaries(
    {
        "service": HOSTILE_TEXT | st.just("web"),
        "domain": HOSTILE_TEXT | st.just("web.test"),
        "path": HOSTILE_TEXT.map("/{}".format),
        "headers": st.dictionaries(HOSTILE_TEXT | st.just("X-A"), HOSTILE_TEXT | st.none() | st.integers(), max_size=3),
        "timeout": st.floats() | st.integers(-2, 90000),
    }
)


@given(st.lists(ROUTES | JSON, max_size=5))
def test_arbitrary_routes_do_not_affect_a_valid_route(arbitrary: list[Any]) -> None:
    """The configuration remains valid JSON, and Caddy expands no placeholder from a route."""
    valid = route("a", domain="sound.example", headers={"X-A": "{env.HOME}"})
    config = make_config(*from_data(RouteTable, {"routes": arbitrary}).routes, valid)
    assert json.loads(with_id(config)[1])
    assert route_for(config, "sound.example", "/x") == route_for(make_config(valid), "sound.example", "/x")
    for newer in (False, True):
        looked_up: set[str] = set()
        for name, value in walk({k: v for k, v in config.items() if k != "logging"}):
            if isinstance(value, str) and name not in ("expression", "input_regexp"):
                replace_placeholders(value, newer, looked_up)
        assert {name for name in looked_up if not name.startswith("nexus.")} <= PLACEHOLDERS


@pytest.mark.parametrize(
    "value",
    [
        "{env.HOME}",
        "}",
        "{",
        "}{",
        '"{http.request.uri}"',
        "'quoted' \"twice\"",
        '{"group":"a","max_age":1}',
        "a\\b",
        "{{x}}",
        "\\ {",
    ],
)
@pytest.mark.parametrize("newer", [False, True])
def test_header_value_is_passed_literally(value: str, newer: bool) -> None:
    """Braces, quotes and placeholders reach the client unchanged, with old and new versions of Caddy."""
    config = make_config(route(headers={"x-note": value}))
    texts = [
        ops["response"]["set"]["X-Note"][0]
        for ops in handlers(config, "headers")
        if "X-Note" in ops.get("response", {}).get("set", {})
    ]
    looked_up: set[str] = set()
    assert {replace_placeholders(text, newer, looked_up) for text in texts} == {value}
    assert looked_up == set()


@given(st.text(st.sampled_from("{}ab.")), st.booleans())
def test_escape_braces_is_undone_by_the_replacer(text: str, newer: bool) -> None:
    looked_up: set[str] = set()
    assert replace_placeholders(escape_braces(text), newer, looked_up) == text
    assert looked_up == set()


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("domain", "web.test\n", "domain"),
        ("domain", "{env.HOME}", "domain"),
        ("domain", "*.test", "domain"),
        ("domain", "", "domain"),
        ("domain", "web.test:8443", "domain"),
        ("domain", None, "domain"),
        ("domain", "-a.test", "domain"),
        ("domain", "ü.test", "domain"),
        ("path", "api", "path"),
        ("path", "/a*", "path"),
        ("path", "/{x}", "path"),
        ("path", "/%2f", "path"),
        ("path", "/a/../b", "path"),
        ("path", "/a//b", "path"),
        ("path", None, "path"),
        ("timeout", 0, "timeout"),
        ("timeout", True, "timeout"),
        ("timeout", float("nan"), "timeout"),
        ("timeout", "30", "timeout"),
        ("timeout", 90000, "timeout"),
        ("service", "we b", "service"),
        ("headers", ["X-A"], "headers"),
        ("headers", {"X A": "b"}, "headers"),
        ("headers", {"X-A": "b\r\nX-B: c"}, "headers"),
        ("headers", {"X-*": None}, "headers"),
        ("headers", {"X-A": "\\{env.HOME}"}, "headers"),
        ("port", 0, "port"),
        ("port", 65536, "port"),
        ("port", "80", "port"),
        ("port", True, "port"),
        ("headers", {"Content-Length": "1"}, "headers"),
        ("headers", {"X-A": True}, "headers"),
        ("headers", {"X-A": "ü"}, "headers"),
    ],
)
def test_invalid_route_is_excluded_with_the_field_name(field: str, value: Any, reason: str) -> None:
    valid, errors = decode_and_validate(route_data(**{field: value}))
    assert valid == []
    assert len(errors) == 1
    assert reason in errors[0][1]


def test_conflicting_route_goes_to_the_first_service_by_name() -> None:
    """Domains and paths are normalized before they are compared."""
    valid, errors = validate_routes([route("b", domain="WEB.test", path="/Api/"), route("a", path="/api")])
    assert [r.service for r in valid] == ["a"]
    assert errors == [("b", "web.test/api is already used by a")]


def test_a_duplicate_route_is_not_a_conflict() -> None:
    valid, errors = validate_routes([route(), route(domain="WEB.test")])
    assert (len(valid), errors) == (1, [])


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("fd00::1", "[fd00::1]"),
        ("w1", None),
        ("", None),
        (None, None),
        ("fe80::1%eth0", None),
        ("unix//run/caddy/admin.sock", None),
        ("{env.HOME}", None),
        ("10.0.0.1:80", None),
        ("127.1", None),
    ],
)
def test_only_ip_addresses_are_used_as_upstreams(host: Any, expected: str | None) -> None:
    """In particular, a registration must not be able to direct requests to the admin socket."""
    assert format_ip_address(host) == expected
    assert choose_upstreams({(host, 80): True}, []) == ([(host, 80)] if expected else [])


@pytest.mark.parametrize("port", [0, -1, 65536])
def test_instance_with_an_invalid_port_is_dropped(port: Any) -> None:
    assert choose_upstreams({("10.0.0.1", port): True}, []) == []


def _passes(check: Any, value: object) -> bool:
    try:
        check(value)
    except Invalid:
        return False
    return True


LINES = st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=20) | st.builds(
    lambda c, n: c * n, st.sampled_from("a \\~"), st.integers(7990, 8200)
)
PATHS = st.text(st.sampled_from("/aZ9._~-"), max_size=12).map("/{}".format) | st.integers(250, 260).map(
    lambda n: "/" + "a" * n
)


@given(LINES, PATHS)
@example("x" * 8000, "/")
@example("x" * 8192, "/")
@example("x" * 8193, "/")
def test_values_valid_in_services_yml_are_accepted_by_the_balancer(header: str, path: str) -> None:
    """Otherwise a deploy would succeed and the load balancer would then exclude the route."""
    valid_header = header if _passes(routes.validate_header_value, header) else None
    valid_path = routes.validate_url_path(path) if _passes(routes.validate_url_path, path) else "/"
    published, errors = validate_routes([route("web", path=valid_path, headers={"X-A": valid_header})])
    assert (len(published), errors) == (1, [])
    if len(header) > 8192:
        assert valid_header is None
        assert validate_routes([route("web", headers={"X-A": header})])[0] == []
