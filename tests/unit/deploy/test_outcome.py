"""Which request checks a service's route, and which of its answers fail a deploy."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.service import Service
from fabfile.deploy.outcome import is_failure, with_route_check
from fabfile.health.url_checks import UrlFinding, UrlProblem, UrlTarget
from nexus_agents.protocol.spec import RouteCheck
from tests.support.samples.plans import parse_application

BEHIND_LOGIN = {"forward_auth": {"service": "login", "uri": "/"}}


def web(**settings: Any) -> Service:
    entry = {"command": "run", "port": 8000}
    return parse_application("", web={**entry, "domain": "a.test", **settings}, login=entry).service("web")


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({}, "/"),
        ({"path": "/a"}, "/a"),
        ({"check": {"start_period": "5m"}}, "/"),
        ({"check": "/health"}, "/"),
        ({"check": {"exec": "true"}}, "/"),
        ({"check": "tcp"}, None),
        ({"check": {"tcp": True, "route": "/b"}}, "/b"),
        ({"check": {"route": False}}, None),
        ({"check": {"route": "/a/b?c=1"}, "path": "/a", "strip": True}, "/b?c=1"),
        ({"scheme": "h2c"}, None),
        (BEHIND_LOGIN, None),
        ({**BEHIND_LOGIN, "check": {"route": "/b"}}, "/b"),
    ],
)
def test_request_follows_the_settings_and_is_not_part_of_the_revision(settings: dict[str, Any], path: str | None) -> None:
    service = web(**settings)
    assert service.route_check == (path and RouteCheck(path=path, port=8000, host="a.test"))
    assert replace(service, route_path="").revision == service.revision


@pytest.mark.parametrize("route", [True, "a", "/ab", "/"])
def test_path_that_no_visitor_reaches_is_refused(route: object) -> None:
    with pytest.raises(InputError, match=r"check\.route"):
        web(path="/a", check={"route": route})


@pytest.mark.parametrize("updated", [(), ("web",)])
@pytest.mark.parametrize(
    ("check", "fails"), [("/up", True), ({"route": "/b"}, True), ({"route": False}, False), ("tcp", False)]
)
def test_outage_of_the_checked_url_fails_every_deploy(check: object, fails: bool, updated: tuple[str, ...]) -> None:
    service = web(check=check)
    plan: Any = SimpleNamespace(services=[service], updated_services=updated)
    (route,) = service.route_entries()
    target = with_route_check(UrlTarget(route=route, balancer=""), [service])
    assert target.path == (service.route_path or "/")
    failing = {problem for problem in UrlProblem if is_failure(plan, UrlFinding(target, problem))}
    assert failing == ({UrlProblem.SERVER_ERROR, UrlProblem.UNAVAILABLE, UrlProblem.NO_RESPONSE} if fails else set())
    other = with_route_check(UrlTarget(route=replace(route, path="/other"), balancer=""), [service])
    assert not is_failure(plan, UrlFinding(other, UrlProblem.UNAVAILABLE))
