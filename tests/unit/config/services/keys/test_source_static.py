"""Tests for `static` in services.yml: files served next to a program, or a whole static site."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Service, Services, desired_routes
from fabfile.config.model.service_diff import diff_services
from fabfile.config.services import parser
from fabfile.config.services.warnings import find_service_warnings
from fabfile.deploy.delivery.model import with_source_digests
from nexus_agents.protocol.versions import version_digest, with_current_settings
from tests.support.samples.cluster import CLUSTER, as_published

STATIC = "static: ./public, domain: a.example"


def parse(entry: str) -> Services:
    return parser.parse_services(f"services: {{web: {{{entry}}}}}", Path("services.yml"))


def service(entry: str) -> Service:
    return parse(entry).service("web")


@pytest.mark.parametrize(
    ("entry", "build", "image"),
    [
        (f"{STATIC}, build: npm run build", ("npm", "run", "build"), None),
        (f"{STATIC}, build: [make]", ("make",), None),
        (f"{STATIC}, command: run, port: 1, build: [make]", ("make",), None),
        (f"{STATIC}, source: ./dist, command: ./run, port: 1, build: make", ("make",), None),
        (f"{STATIC}, port: 1, build: .", (), "web"),
    ],
)
def test_build_applies_to_static_files_source_or_image(entry: str, build: tuple[str, ...], image: str | None) -> None:
    parsed = service(entry)
    assert (parsed.source_build, parsed.image, parsed.static) == (build, image, "public")


def test_static_site_has_no_instances() -> None:
    """The route is marked as having no backend."""
    site, app = service(STATIC), service(f"{STATIC}, command: run, port: 1, routes: [{{domain: b.test}}]")
    assert (site.is_static_site, site.replicas.max, site.route_entries()[0].static_only) == (True, 0, True)
    assert (app.is_static_site, app.replicas.max) == (False, 1)
    assert [route.static_sha256 is not None for route in app.route_entries()] == [True, False]


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("static: ./public", ["static: requires domain"]),
        ("static: /srv/public, domain: a.example", ["static: /srv/public must be relative"]),
        (f"{STATIC}, replicas: 2", ["replicas: does not apply to a static site"]),
        (f"{STATIC}, command: run", ["domain: requires port"]),
        (f"{STATIC}, source: ./dist", ["domain: requires port", "requires command or image"]),
        (f"{STATIC}, command: run, port: 80, spa: true", ["spa: applies only to a static site"]),
        (f"{STATIC}, build: []", ["build: is empty"]),
        (f"{STATIC}, document_root: x", ["document_root: unknown key; use static"]),
    ],
)
def test_invalid_static_setting_is_refused(entry: str, expected: list[str]) -> None:
    with pytest.raises(InputError) as caught:
        parse(entry)
    errors = sorted(error.removeprefix("services.yml:1: services.web").lstrip(".: ") for error in caught.value.problems)
    assert [error.startswith(prefix) for error, prefix in zip(errors, expected, strict=True)] == [True] * len(expected)


def test_new_static_files_appear_in_diff_but_keep_revision() -> None:
    """Rolling back the program keeps the current files."""
    services = parse(f"{STATIC}, command: run, port: 1")
    one, two = (with_source_digests(services, {}, {"web": version * 64}) for version in "ab")
    assert one.service("web").revision == two.service("web").revision == services.service("web").revision
    lines = diff_services(as_published(one, routes=desired_routes(one).routes), two)
    assert lines == ("~ web (new static files); changed: static", "~ route a.example/ of web: static changed")
    assert desired_routes(two).routes[0].static_sha256 == "b" * 64
    before, now = one.service("web").spec(), two.service("web").spec()
    assert (version_digest(before), with_current_settings(before, now).static_sha256) == (version_digest(now), "b" * 64)


def test_static_site_needs_load_balancer_but_no_worker() -> None:
    without_workers = replace(CLUSTER, hosts=tuple(host for host in CLUSTER.hosts if not host.has_role("worker")))
    without_balancers = replace(CLUSTER, hosts=tuple(host for host in CLUSTER.hosts if not host.has_role("loadbalancer")))
    assert find_service_warnings(parse(STATIC), without_workers) == ()
    (warning,) = find_service_warnings(parse(STATIC), without_balancers)
    assert warning.endswith("so these files are not served")
