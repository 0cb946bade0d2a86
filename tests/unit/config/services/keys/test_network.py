"""Tests for networks and DNS names in services.yml, and for their warnings."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InvalidFile
from fabfile.config.model.service import Services
from fabfile.config.model.service_diff import diff_services
from fabfile.config.model.versions import find_rollback_blocker
from fabfile.config.services.network_warnings import find_network_warnings
from tests.support.samples.cluster import as_published

from ..test_parser import cluster, parse

NETWORKS = {"front": None, "back": {"internal": True}}
HOST = {"network": "host"}
ADMIN = {"port": 80, "domain": "a.org", "allow_from": ["192.0.2.0/24"]}
Settings = dict[str, Any]


def containers(**services: Settings) -> Services:
    return parse(json.dumps({"networks": NETWORKS, "services": {k: {"image": "x", **v} for k, v in services.items()}}))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ("cluster", ("default",), False)),
        ({"networks": ["back"]}, ("cluster", ("back",), True)),
        ({"networks": ["front", "back"]}, ("cluster", ("back", "front"), False)),
        (HOST, ("host", (), False)),
        ({"network": "none"}, ("none", (), False)),
    ],
)
def test_spec_has_mode_and_networks(settings: Settings, expected: Any) -> None:
    spec = containers(web=settings).service("web").spec()
    assert (spec.network, spec.networks, spec.internal) == expected


def test_default_network_can_be_internal() -> None:
    services = parse("networks: {default: {internal: true}}\nservices: {a: {command: x}, b: [x]}")
    assert [(service.network, service.internal) for service in services] == [("cluster", True), ("host", False)]


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({"network": "back"}, ("network",)),
        ({"networks": []}, ("networks",)),
        ({"networks": {"back": None}}, ("networks",)),
        ({"networks": ["front", "bakc"]}, ("networks", 1)),
        ({"networks": [["back"]]}, ("networks", 0)),
        ({"networks": ["back"], "publish": [1]}, ("publish",)),
        (HOST | {"networks": ["back"]}, ("networks",)),
        ({"network": "none", "port": 1}, ("port",)),
        ({"network": "none", "publish": [1]}, ("publish",)),
        ({"network": "none", "check": "/up"}, ("check",)),
        ({"network": "none", "aliases": ["a"]}, ("aliases",)),
        ({"hostname": "pg"}, ("hostname",)),
        ({"hostname": "a." * 32 + "a"}, ("hostname",)),
        *(
            ({"aliases": ["fine", name]}, ("aliases", 1))
            for name in ("db", "PG", "host", "db.nexus.internal", "a.service.consul", "host.docker.internal", "1.2", "a\n")
        ),
    ],
)
def test_contradiction_is_refused_at_its_key(settings: Settings, path: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidFile) as caught:
        containers(db={"aliases": ["pg"], "hostname": "db"}, web=settings)
    assert [error.path for error in caught.value.validation_errors] == [("services", "web", *path)]


@pytest.mark.parametrize("networks", ["[a]", "", "{A B: {}}", "{a: 1}", "{a: {internal: 1}}", "{a: {driver: bridge}}"])
def test_invalid_declaration_is_refused(networks: str) -> None:
    with pytest.raises(InvalidFile) as caught:
        parse(f"networks: {networks}\nservices: {{a: {{image: x}}}}")
    assert [error.path[0] for error in caught.value.validation_errors] == ["networks"]


def test_diff_states_new_names_and_lost_isolation() -> None:
    before = as_published(containers(web={}))
    assert diff_services(before, containers(web={"aliases": ["www"]})) == ("~ web (DNS names); changed: aliases",)
    assert "no isolation" in diff_services(before, containers(web=HOST))[0]


def test_rollback_cannot_change_isolation() -> None:
    plain, isolated = (service.spec() for service in containers(a={}, b={"networks": ["back"]}))
    assert find_rollback_blocker(isolated, plain)
    assert not find_rollback_blocker(plain, replace(plain, aliases=("old",)))


@pytest.mark.parametrize(
    ("web", "other", "key"),
    [
        ({"env": {"A": "http://localhost:81/"}}, {"port": 81}, "env.A"),
        (HOST | {"args": ["--to=127.0.0.1:81"]}, {"port": 81}, "args"),
        (HOST | {"env": {"A": "localhost:81"}}, HOST | {"port": 81}, None),
        ({"port": 81, "env": {"A": "http://localhost:81"}}, {"port": 81}, None),
        ({"env": {"A": "postgres://a:${secret:B}@localhost/a"}}, {}, "env.A"),
        ({"env": {"DB_HOST": "localhost", "ALLOWED_HOSTS": "localhost"}}, {}, "env.DB_HOST"),
        (ADMIN, {}, "domain"),
        (ADMIN | {"networks": ["back"]}, HOST, "domain"),
        (ADMIN | {"networks": ["back"]}, {}, None),
        (ADMIN | {"networks": ["back"]}, {"networks": ["back"]}, None),
        ({"hostname": "a.org", "domain": "a.org", "port": 80}, {}, "hostname"),
        ({"publish": [{"port": 25, "via": "loadbalancers"}]}, {}, "publish"),
    ],
)
def test_unexpected_reachability_produces_warning(web: Settings, other: Settings, key: str | None) -> None:
    services = containers(web=web, other=other)
    warnings = find_network_warnings(services.service("web"), services, cluster(w1={}))
    assert [".".join(path) for path, _ in warnings] == ([key] if key else [])


@pytest.mark.parametrize("mode", ["host", "none"])
def test_mode_in_networks_suggests_the_network_key(mode: str) -> None:
    with pytest.raises(InvalidFile, match=f"network: {mode}"):
        containers(web={"networks": [mode]})
