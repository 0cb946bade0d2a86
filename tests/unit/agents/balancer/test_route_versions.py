"""Test that a route's port, scheme and static files follow the version that serves."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from nexus_agents.balancer.route_versions import can_serve, record_routes, serving_route
from nexus_agents.orchestrator.network_table import make_endpoint
from nexus_agents.protocol.network import Endpoint
from nexus_agents.protocol.routes import Route, Scheme
from nexus_agents.protocol.spec import NetworkMode, PortMapping
from tests.support.messages import make_spec


def endpoint(port: int, **fields: Any) -> Endpoint:
    ports = (PortMapping(host=port, container=port),)
    spec = make_spec("web", port=80, ports=ports, network=NetworkMode.CLUSTER, routed=True, **fields)
    return make_endpoint("w1", "web", spec, "198.19.1.2")


OLD, NEW = endpoint(81, static_sha256="old"), endpoint(82, static_sha256="new", https_ports=(82,))
OLD_ROUTE = Route(service="web", domain="example.org", port=81, static_sha256="old")
NEW_ROUTE = replace(OLD_ROUTE, port=82, scheme=Scheme.HTTPS, static_sha256="new")
HISTORY = record_routes({}, [OLD_ROUTE])


def test_only_restrictions_apply_before_the_new_version_is_healthy() -> None:
    restricted = replace(NEW_ROUTE, allow_from=("198.18.0.0/24",))
    for old_passes in (True, False):
        route = serving_route(restricted, [(NEW, False), (OLD, old_passes)], HISTORY)
        assert route == replace(OLD_ROUTE, allow_from=restricted.allow_from)


def test_route_switches_with_the_first_healthy_instance() -> None:
    assert serving_route(NEW_ROUTE, [(OLD, True), (NEW, True)], HISTORY) == NEW_ROUTE
    assert (can_serve(OLD, NEW_ROUTE), can_serve(NEW, NEW_ROUTE)) == (False, True)


def test_revert_after_the_switch_restores_the_route() -> None:
    assert serving_route(NEW_ROUTE, [(OLD, True), (NEW, False)], record_routes(HISTORY, [NEW_ROUTE])) == OLD_ROUTE


def test_unverified_spec_does_not_change_a_route() -> None:
    assert serving_route(NEW_ROUTE, [(endpoint(81, unverified=True), True)], HISTORY) == NEW_ROUTE


def test_route_never_exposes_another_port() -> None:
    restricted = record_routes({}, [replace(OLD_ROUTE, allow_from=("198.18.0.0/24",))])
    assert serving_route(NEW_ROUTE, [(OLD, True)], restricted) == serving_route(NEW_ROUTE, [(OLD, True)], {}) == NEW_ROUTE
    with_password = replace(NEW_ROUTE, accounts={"ann": "hash"})
    assert serving_route(with_password, [(OLD, True)], restricted) == with_password
