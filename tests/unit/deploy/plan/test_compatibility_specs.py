"""Tests that a service is not published to older agents that would ignore some of its fields."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.model.service import desired_services
from fabfile.config.services.parser import parse_services
from fabfile.deploy.plan import compatibility
from fabfile.deploy.plan.compatibility import SPEC_FORMAT, check_agent_compatibility, check_balancers, supported_spec_format
from fabfile.facts.paths import IDENTITY_FILE
from nexus_agents.protocol.routes import ForwardAuth, Route
from nexus_agents.protocol.spec import ContainerOptions, FileMount, Schedule, ServiceSpec
from tests.support.messages import make_route, make_spec
from tests.support.refusals import refused
from tests.support.samples import cluster

PLAIN = {"command": ["run"], "port": 8080, "check": "/", "domain": "a.example", "labels": {"a": "b"}, "memory": "1G"}


def specs(**services: object) -> dict[str, ServiceSpec]:
    """Return the specs as release 0.2.0 publishes them, without a network."""
    parsed = desired_services(parse_services(json.dumps({"services": services}), Path("services.yml"))).services
    return {name: replace(spec, network=None, networks=()) for name, spec in parsed.items()}


def ignored(error: RefusedError) -> str:
    """Return the features that the refusal lists."""
    return error.message.partition(" ignore ")[2]


def test_spec_format_is_read_from_host_identity() -> None:
    """An identity file from the previous release, or a corrupt one, means format 1."""
    identity = next(f for f in cluster.desired_manifest("w1").files if f.path == IDENTITY_FILE).content or b""
    assert supported_spec_format(identity) == SPEC_FORMAT
    old = {key: value for key, value in json.loads(identity).items() if key != "specs"}
    assert {supported_spec_format(content) for content in (json.dumps(old).encode(), b"[]", b"{", None)} == {1}


def test_new_features_are_refused_for_older_agents() -> None:
    """The error names the hosts, features and services."""
    check_agent_compatibility(specs(web=PLAIN), {"w2": 1}, "")
    url = {"URL": "x://${secret:X}@db"}
    new = specs(web=PLAIN, db={"image": "x", "volumes": ["d:/d"], "env": url}, job={"command": "x", "check": {"exec": "y"}})
    check_agent_compatibility(new, {}, "")
    check_agent_compatibility(new, {"w2": SPEC_FORMAT}, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="m1, w2") as caught:
        check_agent_compatibility(new, {"w2": 1, "m1": 1, "m2": SPEC_FORMAT}, "all first")
    assert (ignored(caught.value), caught.value.hint) == ("secrets in env, volumes of db; the check of job", "all first")
    with refused(Refusal.AGENTS_OUTDATED, naming=("m1", "secrets in env, volumes")):
        check_agent_compatibility(new, {"m1": 1, "m2": SPEC_FORMAT}, "")


@pytest.mark.parametrize(
    ("fields", "feature"),
    [
        ({"options": ContainerOptions(dns=("192.0.2.1",))}, "options"),
        ({"schedule": Schedule(text="@daily")}, "schedule"),
        ({"source_sha256": "ab", "source_target": "/app"}, "source"),
    ],
)
def test_each_new_spec_field_is_refused_for_older_agents(fields: dict[str, object], feature: str) -> None:
    new = {"web": make_spec(**fields)}
    check_agent_compatibility(new, {"w1": SPEC_FORMAT}, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="w1") as caught:
        check_agent_compatibility(new, {"w1": 1}, "")
    assert ignored(caught.value) == f"{feature} of web"


def test_balancer_check_covers_only_routing_features() -> None:
    """An older load balancer would send HTTP to an HTTPS port. Volumes do not affect it."""
    new = specs(web={**PLAIN, "scheme": "https"}, db={"image": "x", "volumes": ["d:/d"]})
    check_balancers(specs(db={"image": "x", "volumes": ["d:/d"]}), (), {"lb": 1}, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="lb") as caught:
        check_balancers(new, (), {"lb": 1}, "")
    assert ignored(caught.value) == "scheme of web"
    wildcard_routes = (make_route("web", aliases=("*.a.example",)), make_route("db"))
    with refused(Refusal.AGENTS_OUTDATED, naming="lb") as caught:
        check_balancers({"web": make_spec(), "db": make_spec("db")}, wildcard_routes, {"lb": 1}, "")
    assert ignored(caught.value) == "wildcard domains of web"


@pytest.mark.parametrize(
    ("route", "key"),
    [
        (make_route(accounts={"a": "b"}), "basic_auth"),
        (make_route(forward_auth=ForwardAuth(service="login", uri="/")), "forward_auth"),
        (make_route(allow_from=("192.0.2.0/24",)), "allow_from"),
    ],
)
def test_access_control_is_refused_for_older_balancers(route: Route, key: str) -> None:
    check_balancers({"web": make_spec()}, [route], {"lb": SPEC_FORMAT}, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="lb") as caught:
        check_balancers({"web": make_spec()}, [route], {"lb": 1}, "")
    assert ignored(caught.value) == f"{key} of web"


@pytest.mark.parametrize(("key", "value"), [("pids_limit", 50), ("shm_size", "128M")])
def test_newer_spec_key_is_refused_only_where_it_is_used(key: str, value: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(compatibility.SPEC_KEY_FORMATS, key, SPEC_FORMAT + 1)
    formats = {"w1": SPEC_FORMAT, "w2": SPEC_FORMAT + 1}
    database = {"image": "x", "volumes": ["d:/d"]}
    check_agent_compatibility(specs(db=database), formats, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="w1") as caught:
        check_agent_compatibility(specs(db={**database, key: value}), formats, "")
    assert ignored(caught.value) == f"{key} of db"


def test_newer_route_key_is_refused_only_where_it_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(compatibility.ROUTE_KEY_FORMATS, "max_body", SPEC_FORMAT + 1)
    formats = {"lb1": SPEC_FORMAT, "lb2": SPEC_FORMAT + 1}
    check_balancers({"web": make_spec()}, [Route(service="web", domain="*.example.org")], formats, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="lb1") as caught:
        check_balancers({"web": make_spec()}, [Route(service="web", domain="*.example.org", max_body=1024)], formats, "")
    assert ignored(caught.value) == "max_body of web"


@pytest.mark.parametrize(
    "fields",
    [
        {"secret_paths": {"db-pass": "DB"}},
        {"files": (FileMount(source="a", target="/a", executable=True),)},
        {"command": ("sh", "-c", "a\nb")},
    ],
)
def test_scripts_and_secret_file_names_need_newer_agents_than_0_2(fields: dict[str, Any]) -> None:
    specs = {"web": replace(make_spec(), **fields)}
    check_agent_compatibility(specs, {"w1": SPEC_FORMAT}, "")
    with refused(Refusal.AGENTS_OUTDATED, naming="w1"):
        check_agent_compatibility(specs, {"w1": 5}, "")


@pytest.mark.parametrize("settings", [{}, {"network": "host"}, {"network": "none"}])
def test_every_new_spec_is_refused_for_agents_without_a_router(settings: dict[str, str]) -> None:
    [service] = parse_services(json.dumps({"services": {"web": {"image": "x", **settings}}}), Path("services.yml"))
    with refused(Refusal.AGENTS_OUTDATED, naming=("w2", "network")):
        check_agent_compatibility({"web": service.spec()}, {"w2": 6}, "")


def test_host_network_option_of_release_0_2_needs_no_newer_agents() -> None:
    check_agent_compatibility({"web": make_spec(image="x", options=ContainerOptions(network="host"))}, {"w2": 5}, "")
