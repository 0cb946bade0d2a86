"""Tests for `routes` in services.yml, which maps additional domains to a service's ports."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Services, desired_routes
from fabfile.config.services.parser import parse_services
from nexus_agents.protocol.codec import to_data

SITE = {"command": "run", "port": 8080, "ports": [9000, "9001/udp"], "check": "/up", "domain": "example.org"}


def parse(**entries: dict[str, Any]) -> Services:
    return parse_services(json.dumps({"services": entries}), Path("services.yml"))


def parse_errors(**entries: dict[str, Any]) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(**entries)
    return [error.removeprefix("services.yml:1: services.") for error in caught.value.problems]


def test_route_can_target_additional_port() -> None:
    """Only such a route includes its port."""
    routes = [
        {"domain": "WS.example.org", "port": 9000, "timeout": "1m", "headers": {"X-A": 0}},
        {"domain": "www.example.org"},
        {"domain": "example.org", "path": "/own/", "port": 8080},
    ]
    defaults = {"service": "web", "path": "/", "headers": {}, "timeout": 60.0}
    assert to_data(desired_routes(parse(web=SITE | {"routes": routes})))["routes"] == [
        {**defaults, "domain": "example.org"},
        {**defaults, "domain": "example.org", "path": "/own"},
        {**defaults, "domain": "ws.example.org", "headers": {"X-A": "0"}, "timeout": 60.0, "port": 9000},
        {**defaults, "domain": "www.example.org"},
    ]


def test_check_host_is_first_domain_of_main_port() -> None:
    no_domain = {"command": "run", "port": 8080, "ports": [9000], "check": "/up"}
    routes = [{"domain": "ws.example.org", "port": 9000}, {"domain": "example.org"}]
    assert parse(web=no_domain | {"routes": routes}).service("web").spec().check_host == "example.org"
    assert "check_host" not in to_data(parse(web=no_domain | {"routes": routes[:1]}).service("web").spec())


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        ({"port": 9000}, "[0].domain: is required: the DNS name of the route"),
        (
            {"domain": "a.b", "port": 9002},
            "[0].port: 9002 is not a TCP port of this service; list it in port, ports or publish",
        ),
        (
            {"domain": "a.b", "port": 9001},
            "[0].port: 9001 is not a TCP port of this service; list it in port, ports or publish",
        ),
        ({"domain": "a.b", "heders": {}}, "[0].heders: unknown key; did you mean headers?"),
        ({"domain": "{env.HOME}"}, "[0].domain: "),
        ({"domain": "a.b", "path": "/../x"}, "[0].path: /../x must not contain .."),
        ("a.b", "[0]: must be a mapping, not a string"),
    ],
)
def test_invalid_route_is_refused(route: object, expected: str) -> None:
    (error,) = parse_errors(web=SITE | {"routes": [route]})
    assert error.startswith(f"web.routes{expected}")


def test_route_requires_port_and_routes_must_be_list() -> None:
    assert parse_errors(web={"command": "run", "ports": [9000], "routes": [{"domain": "a.b"}]}) == [
        "web.routes[0]: requires port, because the service has no `port`"
    ]
    assert parse_errors(web={"command": "run", "routes": {"domain": "a.b"}}) == [
        "web.routes: a mapping is not a list of routes, such as [{domain: ws.example.org, port: 9000}]"
    ]


def test_scheme_applies_to_every_route_of_a_port() -> None:
    """It also applies to the port's health check. Conflicting schemes are refused."""
    routes = [{"domain": "a.b", "port": 9000, "scheme": "https"}, {"domain": "c.d", "port": 9000}, {"domain": "e.f"}]
    for settings, ports, https_domains in (
        ({}, [9000], ["a.b", "c.d"]),
        ({"scheme": "https"}, [8080, 9000], ["a.b", "c.d", "e.f", "example.org"]),
    ):
        services = parse(web=SITE | settings | {"routes": routes})
        assert to_data(services.service("web").spec())["https_ports"] == ports
        assert [
            route["domain"] for route in to_data(desired_routes(services))["routes"] if route.get("scheme") == "https"
        ] == https_domains
    assert parse_errors(web=SITE | {"scheme": "https", "routes": [{"domain": "a.b", "scheme": "http"}]}) == [
        "web.routes[0].scheme: is http, but another route uses https for port 8080"
    ]
    assert (
        parse_errors(web={"command": "run", "scheme": "tls"})[0]
        == "web.scheme: tls is invalid; use http, https, or h2c for gRPC"
    )


def test_duplicate_domain_and_path_is_refused() -> None:
    """The comparison is case-insensitive and covers `domain` and `routes` of all services."""
    other = {"command": "run", "port": 1, "routes": [{"domain": "Example.org"}, {"domain": "example.org", "path": "/a"}]}
    duplicates = [{"domain": "a.b", "port": 9000}, {"domain": "a.b"}]
    assert parse_errors(web=SITE | {"routes": duplicates}, other=other) == [
        "web.routes[1].domain: a.b/ is already routed to web",
        "other.routes[0].domain: example.org/ is already routed to web",
    ]
