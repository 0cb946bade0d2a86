"""Tests for route options in services.yml: aliases, limits, authentication, maintenance pages and certificates."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Services, desired_routes
from fabfile.config.services.parser import parse_services
from fabfile.session.workspace.vault import pki
from nexus_agents.protocol.codec import to_data

AUTHORITY = pki.create_authority("test")
PAIR = pki.issue_certificate(AUTHORITY, ("example.org", "*.example.org"))
FILES = {
    "site.pem": PAIR.cert.encode(),
    "both.pem": (PAIR.cert + PAIR.key).encode(),
    "page.html": b"<p>{back} soon</p>",
    "odd.html": b"\\{",
    "long.html": b"x" * 40000,
    "latin.html": b"\xe9",
    "empty.html": b" \n",
}
WEB = {"command": "run", "port": 8080}


def read(name: str) -> bytes:
    if name not in FILES:
        raise FileNotFoundError(2, "No such file or directory", name)
    return FILES[name]


def parse(**entries: dict[str, Any]) -> Services:
    return parse_services(json.dumps({"services": entries}), Path("services.yml"), read)


def parse_errors(**entries: dict[str, Any]) -> list[str]:
    with pytest.raises(InputError) as caught:
        parse(**entries)
    return [error.removeprefix("services.yml:1: services.") for error in caught.value.problems]


def test_route_options_are_normalized_and_omitted_when_unset() -> None:
    options = {
        "domain": ["Example.org", "www.example.org"],
        "redirect": True,
        "path": "/app",
        "strip": True,
        "max_body": "1.5m",
        "routes": [{"domain": "a.b", "max_body": 20, "redirect": False}],
    }
    defaults = {"service": "web", "headers": {}, "timeout": 60.0}
    assert to_data(desired_routes(parse(web=WEB | options)))["routes"] == [
        {**defaults, "domain": "a.b", "path": "/", "max_body": 20 << 20},
        {
            **defaults,
            "domain": "example.org",
            "path": "/app",
            "aliases": ["www.example.org"],
            "redirect": True,
            "strip": True,
            "max_body": 3 << 19,
        },
    ]
    assert to_data(desired_routes(parse(web=WEB | {"domain": "a.b"})))["routes"] == [
        {**defaults, "domain": "a.b", "path": "/"}
    ]


def test_route_options_do_not_change_revision() -> None:
    options = {"domain": ["a.b", "c.d"], "redirect": True, "max_body": "1M", "maintenance": True}
    assert parse(web=WEB | options).service("web").revision == parse(web=WEB).service("web").revision


def test_unhashed_password_is_published_as_empty_hash() -> None:
    """Until a deploy hashes the password, the account is still listed, so the load balancer denies access."""
    (route,) = to_data(desired_routes(parse(web=WEB | {"domain": "a.b", "basic_auth": {"alice": "PASSWORD"}})))["routes"]
    assert route["accounts"] == {"alice": ""}


def test_maintenance_applies_to_every_route_of_service() -> None:
    """`true` selects the built-in page, and `false` is the same as omitting the key."""
    entry = WEB | {"domain": "a.b", "routes": [{"domain": "c.d"}]}
    pages = {
        value: [r.get("maintenance") for r in to_data(desired_routes(parse(web=entry | {"maintenance": value})))["routes"]]
        for value in (True, False, "page.html")
    }
    assert pages == {True: [True] * 2, False: [None] * 2, "page.html": ["<p>{back} soon</p>"] * 2}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"domain": []}, "domain: is empty; list at least one domain"),
        ({"domain": ["a.b", "A.b"]}, "domain[1]: A.b is listed twice"),
        ({"domain": ["a.b", "b"]}, "domain[1]: b is not a DNS name"),
        ({"domain": "a.b", "redirect": True}, "redirect: requires at least two domains"),
        ({"domain": "a.b", "strip": True}, "strip: requires a path to strip"),
        ({"redirect": True}, "redirect: requires domain"),
        ({"maintenance": True}, "maintenance: requires domain"),
        ({"domain": "a.b", "max_body": "20T"}, "max_body: 20T is not a size"),
        ({"domain": "a.b", "max_body": 0}, "max_body: 0 is not a size"),
        ({"domain": "a.b", "basic_auth": {"a:b": "X"}}, "basic_auth.a:b: the name is not a user name"),
        ({"domain": "a.b", "basic_auth": {"{env.HOME}": "X"}}, 'basic_auth."{env.HOME}": the name is not a user'),
        (
            {"domain": "a.b", "basic_auth": {"alice": "my password"}},
            'basic_auth.alice: "my password" is not a valid variable name',
        ),
        ({"domain": "a.b", "basic_auth": ["alice"]}, "basic_auth: a list is not a mapping of users to secrets"),
        ({"domain": "a.b", "tls": "site.pem"}, "tls: site.pem is not of the form"),
        ({"domain": "example.org", "tls": {"certificate": "site.pem"}}, "tls.key: is required"),
        ({"domain": "a.b", "tls": {"certificate": "no.pem", "key": "K"}}, "tls.certificate: no.pem cannot be read"),
        (
            {"domain": "a.b", "tls": {"certificate": "page.html", "key": "K"}},
            "tls.certificate: page.html is not a PEM certificate",
        ),
        (
            {"domain": "example.org", "tls": {"certificate": "both.pem", "key": "K"}},
            "tls.certificate: both.pem contains a private",
        ),
        (
            {"domain": ["example.org", "a.example.org", "a.b.example.org"], "tls": {"certificate": "site.pem", "key": "K"}},
            'tls.certificate: site.pem is for example.org, "*.example.org", not for a.b.example.org',
        ),
        ({"domain": "a.b", "maintenance": "no.html"}, "maintenance: no.html cannot be read"),
        ({"domain": "a.b", "maintenance": "odd.html"}, "maintenance: odd.html contains \\{"),
        ({"domain": "a.b", "maintenance": "long.html"}, "maintenance: long.html exceeds the size limit of 32 KiB"),
        ({"domain": "a.b", "maintenance": "latin.html"}, "maintenance: latin.html is not UTF-8 text"),
        ({"domain": "a.b", "maintenance": "empty.html"}, "maintenance: empty.html is empty"),
        ({"routes": [{"domain": "a.b", "strip": True}]}, "routes[0].strip: requires a path to strip"),
    ],
)
def test_invalid_route_option_is_refused(options: dict[str, Any], expected: str) -> None:
    (error,) = parse_errors(web=WEB | options)
    assert error.startswith(f"web.{expected}")


def test_alias_cannot_have_two_routes_or_certificates() -> None:
    tls = {"certificate": "site.pem", "key": "K"}
    one = WEB | {"domain": ["example.org", "www.example.org"], "tls": tls}
    other = {"command": "run", "port": 1, "domain": ["a.example.org", "www.example.org"]}
    assert parse_errors(web=one, other=other) == ["other.domain: www.example.org/ is already routed to web"]
    conflicting = other | {"path": "/x", "tls": tls | {"key": "L"}}
    assert parse_errors(web=one, other=conflicting) == ["other.tls: www.example.org already has a different certificate"]
    assert parse(web=one, other=conflicting | {"tls": tls})


def test_wildcard_covers_exactly_one_label() -> None:
    """Checks and drills need a concrete name, and a redirect cannot target a wildcard."""
    web = parse(web=WEB | {"domain": ["*.A.org", "a.org"], "check": "/"}).service("web")
    assert (web.domain, web.spec().check_host) == ("*.a.org", "a.org")
    assert parse(web=WEB | {"domain": "*.a.org", "check": "/"}).service("web").spec().check_host == "www.a.org"
    for invalid in ("*.org", "*a.org", "*.*.a.org", "a.*.org"):
        assert parse_errors(web=WEB | {"domain": invalid})[0].startswith(f'web.domain: "{invalid}" is no')
    assert parse_errors(web=WEB | {"domain": ["*.a.org", "a.org"], "redirect": True}) == [
        'web.redirect: cannot redirect to the wildcard "*.a.org"'
    ]


def test_catch_all_domain_is_unique_and_http_only() -> None:
    """It cannot use passwords, and a certificate applies only to the service's named domains."""
    web = WEB | {"domain": ["*", "example.org"], "tls": {"certificate": "site.pem", "key": "K"}, "check": "/"}
    assert [(r.domain, r.aliases) for r in parse(web=web).service("web").all_routes] == [("example.org", ("*",))]
    assert "check_host" not in to_data(parse(web=WEB | {"domain": "*", "check": "/"}).service("web").spec())
    other = {"command": "run", "port": 8081, "routes": [{"domain": "*", "path": "/x"}]}
    assert parse_errors(web=WEB | {"domain": "*"}, other=other) == [
        "other.routes[0].domain: the catch-all domain * is already used by web"
    ]
    assert parse_errors(web=WEB | {"domain": "*", "basic_auth": {"a": "B"}, "tls": web["tls"]}) == [
        "web.basic_auth: cannot be used with the domain *: passwords would be sent unencrypted",
        "web.tls: requires a named domain; * serves the names that have no certificate",
    ]


LOGIN = {"service": "login", "uri": "/verify?rd=https://a.b/"}


@pytest.mark.parametrize(
    ("options", "login", "expected"),
    [
        ({"forward_auth": "http://login/verify"}, {"port": 9091}, "is not of the form {service: "),
        ({"forward_auth": {"service": "login"}}, {"port": 9091}, "forward_auth.uri: is required"),
        ({"forward_auth": {**LOGIN, "uri": "/{env.HOME}"}}, {"port": 9091}, "is not a path such as"),
        ({"forward_auth": {**LOGIN, "copy_headers": ["X-*"]}}, {"port": 9091}, "is not a header name"),
        ({"forward_auth": {**LOGIN, "service": "nobody"}}, {"port": 9091}, "is not a service with a port in this file"),
        ({"routes": [{"domain": "c.d", "forward_auth": LOGIN}]}, {}, "routes[0].forward_auth.service: "),
        ({"forward_auth": LOGIN}, {"port": 9091, "scheme": "https"}, "requires plain HTTP"),
        ({"forward_auth": LOGIN, "domain": "*"}, {"port": 9091}, "would be sent unencrypted"),
    ],
)
def test_invalid_forward_auth_is_refused(options: dict[str, Any], login: dict[str, Any], expected: str) -> None:
    [error] = parse_errors(web={**WEB, "domain": "a.b", **options}, login={"command": "run", **login})
    assert expected in error
