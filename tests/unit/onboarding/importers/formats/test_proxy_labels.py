"""Import of Traefik access restrictions: each is preserved, or its route is blocked."""

from __future__ import annotations

from typing import Any

import pytest

from nexus_agents.protocol.routes import ForwardAuth
from tests.unit.onboarding.importers.test_convert import import_services, messages, parse_result

MIDDLEWARES = {
    "sso.forwardAuth.address": "http://authelia:9091/api/verify",
    "sso.forwardAuth.authResponseHeaders": "Remote-User, X-A",
    "all.chain.middlewares": "all,sso",
    "far.forwardauth.address": "https://sso.example.org/",
    "pw.basicauth.users": "a:b",
}
OTHER_SERVICES: dict[str, Any] = {
    "traefik": {
        "image": "traefik:3",
        "labels": {f"traefik.http.middlewares.{key}": text for key, text in MIDDLEWARES.items()},
    },
    "login": {"image": "authelia/authelia", "container_name": "authelia"},
}


def wiki(middleware: str) -> dict[str, Any]:
    routers = {"a.rule": "Host(`w.org`)", "b.rule": "Host(`w.org`) && PathPrefix(`/admin`)", "b.middlewares": middleware}
    return {"image": "w", "expose": ["3000"], "labels": {f"traefik.http.routers.{k}": text for k, text in routers.items()}}


@pytest.mark.parametrize("middleware", ["sso@docker", "all"])
def test_forward_auth_applies_only_to_route_of_its_router(middleware: str) -> None:
    services = parse_result(import_services(wiki=wiki(middleware), **OTHER_SERVICES))
    assert {route.path: route.forward_auth for route in services.service("wiki").all_routes} == {
        "/": None,
        "/admin": ForwardAuth(service="login", uri="/api/verify", copy_headers=("Remote-User", "X-A")),
    }
    assert services.service("login").port == 9091


@pytest.mark.parametrize("middleware", ["sso@file", "far", "pw"])
def test_unsupported_auth_middleware_blocks_its_route(middleware: str) -> None:
    result = import_services(wiki=wiki(middleware), **OTHER_SERVICES)
    assert f"the middleware {middleware} " in messages(result)
    assert [list(route.allow_from) for route in parse_result(result).service("wiki").all_routes] == [[], ["127.0.0.1/32"]]


@pytest.mark.parametrize(
    "settings",
    [
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`) && ClientIP(`10.0.0.0/8`)"}},
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`) && Header(`X-Key`, `a`)"}},
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`) && !PathPrefix(`/admin`)"}},
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`) && PathPrefix(`/{id:[0-9]+}`)"}},
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`)", "traefik.http.middlewares.m.basicauth.usersfile": "/u"}},
        {"labels": {"traefik.http.routers.a.rule": "Host(`w.org`)", "traefik.http.middlewares.m.digestauth.users": "a:b"}},
        {"labels": {"traefik.frontend.rule": "Host:w.org", "traefik.frontend.whiteList.sourceRange": "10.0.0.0/8"}},
        {"labels": {"caddy": "w.org", "caddy.basic_auth.bob": "hash"}},
        {"labels": {"caddy": "w.org", "caddy.forward_auth": "authelia:9091"}},
        {"labels": {"caddy": "w.org", "caddy.@denied.not": "remote_ip 10.0.0.0/8", "caddy.abort": "@denied"}},
        {"environment": {"VIRTUAL_HOST": "w.org", "NETWORK_ACCESS": "internal"}},
    ],
)
def test_restriction_without_an_equivalent_blocks_the_route(settings: dict[str, Any]) -> None:
    result = import_services(wiki={"image": "w", "expose": ["3000"], **settings})
    assert {route.allow_from for route in parse_result(result).service("wiki").all_routes} == {("127.0.0.1/32",)}


def test_allow_list_is_imported_and_unused_one_blocks_the_other_routes() -> None:
    """A list that no router references may have belonged to the entry point."""
    service = wiki("lan,zip")
    defined = {"lan.ipAllowList.sourceRange": "10.0.0.0/8, ::1", "zip.compress": "true", "x.ipallowlist.sourcerange": "::1"}
    service["labels"] |= {f"traefik.http.middlewares.{key}": text for key, text in defined.items()}
    result = import_services(wiki=service)
    admin = parse_result(result).service("wiki").all_routes[1]
    assert (admin.allow_from, admin.compress) == (("10.0.0.0/8", "::1/128"), True)
    assert parse_result(result).service("wiki").all_routes[0].allow_from == ("127.0.0.1/32",)
    assert ["the middleware x " in note.text for note in result.notes if note.is_required] == [True]


def test_login_service_for_other_projects_stays_open() -> None:
    labels = {
        "traefik.http.routers.a.rule": "Host(`w.org`)",
        "traefik.http.middlewares.sso.forwardauth.address": "http://login:9091/verify",
    }
    result = import_services(login={"image": "authelia/authelia", "expose": ["9091"], "labels": labels})
    assert [route.allow_from for route in parse_result(result).service("login").all_routes] == [()]


@pytest.mark.parametrize("ranges", [["192.0.2.1", "0.0.0.0/0"], ["${LAN}"], ["192.0.2.1/24, no"]])
def test_unconvertible_allow_list_blocks_route(ranges: list[str]) -> None:
    service = wiki(",".join(f"m{n}" for n in range(len(ranges))))
    service["labels"] |= {f"traefik.http.middlewares.m{n}.ipallowlist.sourcerange": text for n, text in enumerate(ranges)}
    result = import_services(wiki=service)
    assert [list(route.allow_from) for route in parse_result(result).service("wiki").all_routes] == [[], ["127.0.0.1/32"]]
    assert "access is blocked" in messages(result)


def test_entry_point_middleware_applies_to_all_routes() -> None:
    traefik = {**OTHER_SERVICES["traefik"], "command": ["--entryPoints.web.http.middlewares=sso@docker"]}
    services = parse_result(import_services(wiki=wiki(""), traefik=traefik, login=OTHER_SERVICES["login"]))
    assert all(route.forward_auth for route in services.service("wiki").all_routes)


def routed(**labels: str) -> dict[str, Any]:
    """Return a service with these `traefik.http` labels, whose names have `_` for a dot."""
    return {"image": "w", "labels": {f"traefik.http.{key.replace('_', '.')}": text for key, text in labels.items()}}


@pytest.mark.parametrize("api_port", [9000, 80])
def test_each_router_keeps_its_port_and_middlewares(api_port: int) -> None:
    service = routed(
        routers_ui_rule="Host(`a.org`)",
        routers_ui_service="ui",
        routers_api_rule="Host(`a.org`) && PathPrefix(`/api`) || Host(`api.org`) && PathPrefix(`/api`)",
        routers_api_service="api@docker",
        routers_api_middlewares="cut,pw",
        services_ui_loadbalancer_server_port="3000",
        services_api_loadbalancer_server_port=str(api_port),
        middlewares_cut_stripprefix_prefixes="/api",
        middlewares_pw_basicauth_users="ann:hash",
    )
    result = import_services(web=service)
    [web] = parse_result(result)
    inside = {None: web.target_port} | {port.host: port.container for port in web.ports}
    assert [(r.domain, r.path, inside[r.port], r.strip, bool(r.basic_auth)) for r in web.all_routes] == [
        ("a.org", "/", 3000, False, False),
        ("a.org", "/api", api_port, True, True),
        ("api.org", "/api", api_port, True, True),
    ]
    assert result.next_steps == ("inv secrets.set WEB_ANN_PASSWORD",)


def test_alternatives_of_a_rule_keep_their_own_paths() -> None:
    service = routed(routers_a_rule="Host(`a.org`) || (Host(`b.org`) && Path(`/hook`))") | {"expose": [3000]}
    [web] = parse_result(import_services(web=service))
    assert [(route.domain, route.path) for route in web.all_routes] == [("a.org", "/"), ("b.org", "/hook")]


def test_disabled_container_gets_no_route() -> None:
    service = routed(routers_a_rule="Host(`a.org`)") | {"expose": [3000]}
    service["labels"]["traefik.enable"] = "false"
    assert parse_result(import_services(web=service)).service("web").domain is None


def with_rule(rule: str, **labels: str) -> dict[str, Any]:
    """Return a service with the router `a`. In the name of a label, `_` stands for a dot."""
    settings = {f"traefik.http.{name.replace('_', '.')}": text for name, text in {"routers_a_rule": rule, **labels}.items()}
    return {"image": "w", "expose": ["80"], "labels": settings}


LAN = {"routers_a_middlewares": "lan", "middlewares_lan_ipallowlist_sourcerange": "10.0.0.0/8"}


def test_route_that_inherits_a_restriction_is_reported() -> None:
    result = import_services(wiki=with_rule("Host(`w.org`)", routers_b_rule="Host(`w.org`) && PathPrefix(`/hooks`)", **LAN))
    assert {route.allow_from for route in parse_result(result).service("wiki").all_routes} == {("10.0.0.0/8",)}
    assert ["w.org/hooks" in note.text for note in result.notes if note.is_required] == [True]


def test_only_the_port_of_a_restricted_route_is_unpublished() -> None:
    service = with_rule("Host(`w.org`)", **LAN) | {"ports": ["10.0.0.1:8080:80", "2222:22"]}
    assert "publish: [2222:22]" in import_services(wiki=service).text.replace('"', "")


def test_login_page_below_its_site_needs_no_login() -> None:
    site = with_rule("Host(`w.org`)", routers_a_middlewares="sso", middlewares_sso_forwardauth_address="http://login/v")
    services = parse_result(import_services(wiki=site, login=with_rule("Host(`w.org`) && PathPrefix(`/auth`)")))
    assert [(route.path, bool(route.forward_auth)) for s in services for route in s.all_routes] == [
        ("/", True),
        ("/auth", False),
    ]


def test_invalid_restricted_route_does_not_open_its_path() -> None:
    header = {"routers_a_middlewares": "lan,h", "middlewares_h_headers_customresponseheaders_X-A": "a\nb"}
    service = with_rule("Host(`w.org`) && PathPrefix(`/admin`)", **LAN | header)
    service["labels"] = {"traefik.http.routers.b.rule": "Host(`w.org`)"} | service["labels"]
    assert all(route.allow_from for route in parse_result(import_services(wiki=service)).service("wiki").all_routes)
