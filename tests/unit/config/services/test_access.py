"""Tests of how routes inherit access restrictions, judged by the routes that the load balancers get."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from random import Random
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.routes import restrictions
from fabfile.config.model.service import Published, Services, desired_routes, desired_services
from fabfile.config.model.service_diff import diff_services
from nexus_agents.balancer.routes import Route, domain_matches, normalize_route, order_routes
from nexus_agents.protocol.shared_paths import path_contains
from tests.support.samples.access import ADMIN, EVERYONE, LOGIN, OFFICE, STAFF, VPN, random_route, site

Keys = dict[str, Any]
NAMES = ["a.test", "www.a.test"]
KINDS = [{"allow_from": OFFICE}, {"basic_auth": STAFF}, {"forward_auth": LOGIN}]
OPENINGS = {"allow_from": EVERYONE, "basic_auth": False, "forward_auth": False}


def table(services: Services) -> list[Route]:
    return order_routes(map(normalize_route, desired_routes(services).routes))


def match(routes: list[Route], url: str) -> Route | None:
    name, _, path = url.partition("/")
    matching = (r for r in routes if path_contains(r.path, f"/{path}") and any(domain_matches(d, name) for d in r.domains))
    return next(matching, None)


def route_at(services: Services, url: str) -> Route:
    route = match(table(services), url)
    assert route
    return route


def required(services: Services, *urls: str) -> list[str]:
    return ["+".join(restrictions(route_at(services, url))) for url in urls]


def refusal(**services: Keys) -> str:
    with pytest.raises(InputError) as caught:
        site(**services)
    return "\n".join(caught.value.problems)


def at(path: str, domain: str | list[str] = "a.test", **keys: Any) -> Keys:
    return {"domain": domain, "path": path, **keys}


@pytest.mark.parametrize("keys", KINDS)
def test_restriction_covers_the_paths_below_it(keys: Keys) -> None:
    services = site(
        web=at("/App/", **keys, routes=[at("/app/upload", max_body="200M"), at("/app/ws", port=9000), at("/apple")]),
        api=at("/APP/api", strip=True),
        docs=at("/app/docs", static="docs"),
    )
    urls = [f"a.test/app/{path}" for path in ("upload/x", "ws", "api", "docs")]
    assert required(services, *urls, "a.test/apple") == [*keys] * 4 + [""]
    assert route_at(services, urls[0]).max_body == 200 << 20


@pytest.mark.parametrize("keys", KINDS)
def test_restricted_path_covers_the_sites_other_names(keys: Keys) -> None:
    routes = [at("/admin", **keys), at("/", "b.test", max_body=1), at("/", "*.c.test"), at("/", "ws.test", port=9000)]
    services = site(web={"domain": NAMES, "routes": routes}, other={"domain": "other.test"})
    assert required(services, "www.a.test/admin", "b.test/Admin/x", "x.c.test/admin") == [*keys] * 3
    assert required(services, "www.a.test/", "b.test/administrator", "ws.test/admin", "other.test/admin") == [""] * 4
    assert route_at(services, "b.test/admin").max_body == 1 << 20


def test_two_ports_with_one_target_are_one_site() -> None:
    web = at("/", allow_from=OFFICE, ports=["81:80"], routes=[at("/", "b.test", port=81)])
    assert required(site(web=web), "b.test/") == ["allow_from"]


def test_static_site_is_covered_under_its_other_names() -> None:
    services = site(docs={"static": "docs", "domain": NAMES}, internal=at("/team", static="docs", basic_auth=STAFF))
    assert required(services, "www.a.test/", "www.a.test/team") == ["", "basic_auth"]
    assert route_at(services, "www.a.test/team").static_only


def test_wildcard_covers_its_names_but_the_catch_all_covers_only_its_service() -> None:
    assert required(site(web=at("/", "*.a.test", basic_auth=STAFF), api=at("/", "x.a.test")), "x.a.test/") == ["basic_auth"]
    services = site(web=at("/", "*", allow_from=OFFICE, routes=[at("/", "b.test", port=9000)]), api=at("/"))
    assert required(services, "b.test/", "a.test/") == ["allow_from", ""]


def test_alias_that_redirects_keeps_redirecting_and_covers_its_paths() -> None:
    web = {"domain": NAMES, "redirect": True, "allow_from": OFFICE, "routes": [at("/admin", basic_auth=ADMIN)]}
    services = site(web=web, api=at("/api", "www.a.test"))
    assert route_at(services, "www.a.test/admin").redirect_target == "a.test"
    assert required(services, "www.a.test/api") == ["allow_from"]


def test_each_kind_is_inherited_separately_and_the_nearest_value_applies() -> None:
    routes = [at("/admin", basic_auth=ADMIN), at("/admin/upload", NAMES), at("/admin/vpn", allow_from=VPN)]
    services = site(web={"domain": NAMES, "allow_from": OFFICE, "basic_auth": STAFF, "routes": routes})
    for name, (path, networks) in itertools.product(NAMES, {"": OFFICE, "/upload": OFFICE, "/vpn": VPN}.items()):
        route = route_at(services, f"{name}/admin{path}")
        assert ([*route.accounts], [*route.allow_from]) == (["admin"], networks)


@pytest.mark.parametrize("kind", OPENINGS)
def test_opening_lifts_one_kind_for_the_names_that_it_lists(kind: str) -> None:
    routes = [at("/hook", **{kind: OPENINGS[kind]}), at("/hook/large", NAMES, max_body=9)]
    services = site(web={"domain": NAMES, **KINDS[0], **KINDS[1], **KINDS[2], "routes": routes})
    rest, every = "+".join(key for key in OPENINGS if key != kind), "+".join(OPENINGS)
    assert required(services, "a.test/hook", "a.test/hook/large") == [rest, rest]
    assert required(services, "a.test/", "www.a.test/hook", "www.a.test/hook/large") == [every] * 3


def test_site_with_a_restricted_name_is_public_only_if_the_file_says_so() -> None:
    web = at("/", routes=[at("/", "admin.test", basic_auth=ADMIN)])
    assert required(site(web=web), "a.test/") == ["basic_auth"]
    services = site(web=web | {"basic_auth": False}, api=at("/api", ["a.test", "api.test"]))
    assert required(services, "a.test/", "a.test/api", "api.test/api", "admin.test/") == ["", "", "", "basic_auth"]


def test_another_service_cannot_loosen_a_sites_other_names() -> None:
    services = site(web={"domain": NAMES, "allow_from": VPN}, status=at("/status", allow_from=OFFICE))
    assert [[*route_at(services, f"{name}/status").allow_from] for name in NAMES] == [OFFICE, VPN]


def test_restriction_that_cannot_be_inherited_is_refused() -> None:
    routes = [at("/", "b.test", basic_auth=ADMIN), at("/", "c.test")]
    assert "web.routes[1]: c.test/ would inherit different" in refusal(web=at("/", basic_auth=STAFF, routes=routes))
    web = {"domain": ["a.test", "*"], "routes": [at("/admin", basic_auth=ADMIN)]}
    assert "web.domain: */admin inherits basic_auth" in refusal(web=web)
    web["routes"] = [*web["routes"], at("/admin", "*", basic_auth=False, allow_from=VPN)]
    assert required(site(web=web), "b.test/admin") == ["allow_from"]


def test_login_service_below_its_site_must_be_opened() -> None:
    web = at("/", forward_auth=LOGIN)
    assert "login.domain: a.test/oauth2 inherits forward_auth" in refusal(web=web, login=at("/oauth2"))
    assert required(site(web=web, login=at("/oauth2", forward_auth=False)), "a.test/oauth2") == [""]


@pytest.mark.parametrize(
    ("routes", "exposed"),
    [
        ([at("/api", strip=True)], "a.test/api/admin"),
        ([at("/api", "b.test", strip=True)], "b.test/api/admin"),
        ([at("/api", strip=True, basic_auth=STAFF)], "a.test/api/admin"),
        ([at("/api")], ""),
        ([at("/api", strip=True, port=9000)], ""),
        ([at("/api", strip=True, allow_from=OFFICE)], ""),
        ([at("/api", strip=True, allow_from=EVERYONE)], ""),
        ([at("/api", strip=True), at("/api/admin", allow_from=OFFICE)], ""),
    ],
)
def test_strip_must_not_expose_a_restricted_path(routes: list[Keys], exposed: str) -> None:
    web = at("/", routes=[at("/admin", allow_from=OFFICE), *routes])
    if exposed:
        assert f"routes[1].strip: a.test/admin has allow_from, but because of strip, {exposed} " in refusal(web=web)
    else:
        assert required(site(web=web), "a.test/admin") == ["allow_from"]


def test_restricted_route_with_strip_must_not_be_open_at_the_root() -> None:
    web = at("/", routes=[at("/admin", strip=True, basic_auth=ADMIN)])
    assert "because of strip, a.test/ serves" in refusal(web=web)
    assert required(site(web=web | {"basic_auth": False}), "a.test/", "a.test/admin") == ["", "basic_auth"]


@pytest.mark.parametrize("entry", ["81:80", "203.0.113.1:81:80", "0.0.0.0:81:80", {"port": "81:80", "via": "loadbalancers"}])
def test_open_publish_of_a_restricted_port_is_refused(entry: object) -> None:
    assert "web.publish: port 81 " in refusal(web=at("/", publish=[entry], routes=[at("/admin", basic_auth=ADMIN)]))
    assert "api.publish: port 81 " in refusal(web=at("/", basic_auth=ADMIN), api=at("/api", publish=[entry]))


@pytest.mark.parametrize(
    "entry", ["127.0.0.1:81:80", "10.0.0.1:81:80", "81:80/udp", 83, {"port": "81:80", "allow_from": VPN}]
)
def test_other_published_ports_are_accepted(entry: object) -> None:
    assert [p.public for p in site(web=at("/", basic_auth=ADMIN, publish=[entry])).service("web").ports] == [False, True]


def test_neither_inheriting_nor_opening_restarts_a_service() -> None:
    meant = [{"port": "81:80", "allow_from": EVERYONE}]
    web = site(web={"domain": NAMES, "publish": meant, "routes": [at("/admin", basic_auth=ADMIN)]}).service("web")
    assert web.spec() == site(web={"domain": NAMES, "publish": ["81:80"]}).service("web").spec()


def test_too_many_derived_paths_are_refused() -> None:
    web = at("/", [f"d{n}.test" for n in range(101)], routes=[at(f"/p{n}", "d0.test", allow_from=VPN) for n in range(51)])
    assert "more than 5000 paths" in refusal(web=web)


def test_plan_shows_the_paths_that_close() -> None:
    web = {"domain": NAMES, "routes": [at("/admin", allow_from=VPN), at("/admin/upload", max_body=9)]}
    after = site(web=web)
    upload = at("/admin/upload", max_body=9, allow_from=EVERYONE)
    old = site(web=web | {"routes": [at("/admin", allow_from=VPN), upload]})
    routes = tuple(route for route in desired_routes(old).routes if route.domain == "a.test")
    assert diff_services(Published(services=desired_services(after).services, routes=routes), after) == (
        "~ route a.test/admin/upload of web: allow_from added; restricted like a.test/admin",
        "+ route www.a.test/admin of web, with allow_from; restricted like a.test/admin",
    )


URLS = [
    name + path
    for name in ("a.test", "www.a.test", "x.a.test", "y.a.test", "b.test", "c.test")
    for path in ("/", "/admin", "/ADMIN/x", "/admin/users", "/administrator", "/api", "/api/admin", "/api/admin/users")
]
ADDRESSES = [ip_address(text) for text in ("192.0.2.1", "192.0.2.99", "198.51.100.1", "203.0.113.1")]
CLIENTS = list(itertools.product(ADDRESSES, ("", "staff", "admin"), (False, True)))


def admitted(route: Route) -> set[object]:
    networks = [ip_network(text) for text in route.allow_from]
    return {
        (address, user, has_session)
        for address, user, has_session in CLIENTS
        if not networks or any(address in network for network in networks)
        if (not route.accounts or user in route.accounts) and (has_session or not route.forward_auth)
    }


def growing_sites(random: Random) -> Iterator[tuple[list[Route], list[Route], object]]:
    """Yield the routes before and after a valid file gains a route that does not mention access, and that file."""
    routes: dict[str, list[Keys]] = {"web": [], "api": []}
    before: list[Route] = []
    for step in range(12):
        name, with_access = random.choice(("web", "web", "api")), step < 5
        grown = routes | {name: [*routes[name], random_route(random, with_access=with_access)]}
        try:
            after = table(site(**{name: {"routes": entries} for name, entries in grown.items()}))
        except InputError:
            continue
        if not with_access:
            yield before, after, grown
        routes, before = grown, after


@pytest.mark.parametrize("seed", range(4))
def test_route_that_does_not_mention_access_admits_no_new_client(seed: int) -> None:
    random, refusals = Random(seed), 0  # noqa: S311  a seed must replay its files
    for before, after, grown in (step for _ in range(12) for step in growing_sites(random)):
        for url in URLS:
            old, new = match(before, url), match(after, url)
            if not (old and new and old.is_restricted) or old.redirect_target or new.redirect_target:
                continue
            if old.domain == "*" and old.service != new.service:  # the catch-all is not a site of other services
                continue
            refusals += 1
            assert admitted(new) <= admitted(old), (url, grown)
    assert refusals > 50
