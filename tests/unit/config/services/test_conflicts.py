"""Tests for conflicts between applications."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.config.model.service import Published, Services, desired_routes, desired_services
from fabfile.config.services.conflicts import find_conflicts, find_identity_conflict
from fabfile.config.services.parser import parse_services


def parse(app: str, keys: str, name: str = "web", environment: str = "") -> Services:
    top = "networks: {shop_default: , bus: {shared: true}}\nenvironments: {staging: }\n"
    text = f"{f'app: {app}' if app else ''}\n{top}services:\n  {name}: {{image: x, port: 8000, {keys}}}\n"
    return parse_services(text, Path("services.yml"), environment=environment)


def publish(services: Services) -> Published:
    return Published(services=desired_services(services).services, routes=desired_routes(services).routes)


def conflicts(services: Services, other: Services) -> list[str]:
    return [error.render("services.yml") for error in find_conflicts(services, publish(other), {})]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("domain: a.example", "domain: A.example"),
        ("domain: a.example", "domain: a.example, path: /api"),
        ("domain: [a.example, b.example], redirect: true", "routes: [{domain: b.example}]"),
        ("domain: '*.a.example'", "domain: x.a.example"),
        ("domain: '*'", "domain: '*', path: /x"),
        ("domain: '*'", "domain: a.example, path: /x"),
        ("publish: [6000-6010]", "publish: ['127.0.0.1:6005:80']"),
        ("publish: [8000]", "network: host"),
        ("publish: [{port: 53/udp, via: loadbalancers}]", "network: host, ports: [53/udp]"),
        ("volumes: [/srv/a:/a]", "volumes: [/srv/a/:/b]"),
        ("volumes: [/srv/a:/a]", "volumes: [/srv/a/b:/b:ro]"),
        ("volumes: [data:/a]", "volumes: [/var/lib/nexus-volumes/shop_data:/b:ro]"),
        ("volumes: [data:/a]", "volumes: [/var/lib/nexus-volumes/shop_data/x:/b]"),
    ],
)
def test_conflict_is_refused_in_either_order_and_names_the_owner(first: str, second: str) -> None:
    shop, blog = parse("shop", first), parse("blog", second)
    for services, other in ((shop, blog), (blog, shop)):
        [error] = conflicts(services, other)
        assert error.startswith("services.yml:5: services.web.")
        assert f"the application {other.app}" in error
        assert conflicts(services, services) == []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("volumes: [data:/a], aliases: [db], networks: [bus]", "volumes: [data:/a], aliases: [db], networks: [bus]"),
        ("domain: '*'", "domain: a.example"),
        ("domain: '*.a.example'", "domain: [a.example, x.y.a.example]"),
        ("publish: [53]", "publish: [53/udp]"),
        ("publish: ['192.0.2.1:53:53']", "publish: ['192.0.2.2:53:53']"),
        ("volumes: [/srv/media:/a]", "volumes: [/srv/media:/a:ro]"),
        ("volumes: [/srv/a:/a, /run/x.sock:/x]", "volumes: [/srv/ab:/a, /run/x.sock:/x]"),
        ("volumes: [data:/a, /srv/a:/b]", "volumes: ['/:/host:ro']"),
    ],
)
def test_independent_applications_do_not_conflict(first: str, second: str) -> None:
    shop, blog = parse("shop", first), parse("blog", second)
    assert conflicts(shop, blog) == conflicts(blog, shop) == []


@pytest.mark.parametrize(
    ("name", "keys"), [("shop_web", ""), ("a", "volumes: [shop_data:/a]"), ("a", "networks: [shop_default]")]
)
def test_plain_name_cannot_equal_a_qualified_one(name: str, keys: str) -> None:
    shop, default = parse("shop", "volumes: [data:/a]"), parse("", keys, name)
    assert [len(conflicts(shop, default)), len(conflicts(default, shop))] == [1, 1]


def test_retained_volume_still_belongs_to_its_application() -> None:
    owners = {"shop_data": "shop"}
    assert find_conflicts(parse("shop", "volumes: [data:/a]"), Published(), owners) == []
    for source in ("shop_data", "/var/lib/nexus-volumes/shop_data", "/var/lib/nexus-volumes"):
        [error] = find_conflicts(parse("", f"volumes: [{source}:/a]"), Published(), owners)
        assert "the application shop" in error.message


@pytest.mark.parametrize("directory", ["", "/var/lib/nexus-volumes/"])
@pytest.mark.parametrize("reason", ["moved", "replaced", "failed"])
def test_old_copy_belongs_to_the_application_of_its_volume(directory: str, reason: str) -> None:
    services = parse("", f"volumes: [{directory}shop_data.{reason}-20261123T201504Z:/a]")
    assert find_conflicts(services, Published(), {"shop_data": services.app}) == []
    [error] = find_conflicts(services, Published(), {"shop_data": "shop"})
    assert "the application shop" in error.message


def test_service_with_an_unreadable_spec_keeps_its_domain() -> None:
    shop = parse("shop", "domain: a.example")
    published = replace(publish(shop), services={}, unreadable={"shop_web": "shop"})
    assert find_conflicts(shop, published, {}) == []
    renamed = replace(shop, entries=tuple(replace(service, name="shop_site") for service in shop))
    assert find_conflicts(renamed, published, {}) == []
    [error] = find_conflicts(parse("blog", "domain: a.example"), published, {})
    assert "the application shop" in error.message


def test_environment_cannot_replace_an_application_with_the_same_name() -> None:
    staging, separate = parse("shop", "", environment="staging"), parse("shop-staging", "")
    assert find_identity_conflict(staging, staging) == []
    assert "the environment staging of shop" in find_identity_conflict(separate, staging)[0].message
    assert find_identity_conflict(staging, separate)[0].line == 1


def test_commands_of_two_applications_cannot_share_an_account() -> None:
    def command(app: str, user: str) -> Services:
        return parse_services(f"app: {app}\nservices: {{web: {{command: x, user: '{user}'}}}}", Path("services.yml"))

    [error] = conflicts(command("blog", "deploy:www-data"), command("shop", "deploy"))
    assert "services.web.user: the application shop" in error
    assert conflicts(command("blog", "blog"), command("shop", "deploy")) == []
    assert conflicts(parse("blog", "user: deploy"), command("shop", "deploy")) == []
