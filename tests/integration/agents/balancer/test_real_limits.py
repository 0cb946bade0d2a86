"""Requests that newer Caddy releases treat differently, with the settings that a deploy writes for each."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from fabfile.deploy.plan.caddy_changes import describe_caddy_changes
from tests.integration.agents.balancer.test_real_caddy import balancer_settings
from tests.support.caddy.binaries import CURRENT, OLDEST, caddy_binary, caddy_version
from tests.support.caddy.config_reader import route
from tests.support.caddy.server import Balancer, running_balancer


@pytest.fixture(scope="module", params=[OLDEST, CURRENT])
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def site(version: str, instance: tuple[str, int], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Balancer]:
    directory = tmp_path_factory.mktemp("caddy")
    settings = balancer_settings(version, directory, handover=False, internal=True)
    with running_balancer(caddy_binary(version, directory), directory / "lb", settings) as running:
        running.publish([route()], instance)
        yield running


def test_large_headers_reach_the_service(site: Balancer) -> None:
    cookie = "session=" + "a" * 60_000
    assert site.request("web.test", headers={"Cookie": cookie}).echoed["headers"]["Cookie"] == cookie


@pytest.mark.parametrize(("name", "topic"), [("X_auth_token", "an underscore"), ("X.custom", "a dot")])
def test_upgrade_warns_exactly_if_a_header_is_dropped(site: Balancer, version: str, name: str, topic: str) -> None:
    received = site.request("web.test", headers={name: "1"}).echoed["headers"]
    warnings = describe_caddy_changes(OLDEST, caddy_version(version))
    assert (name not in received) == any(topic in warning for warning in warnings)


def test_incremental_request_is_streamed(site: Balancer) -> None:
    """Caddy 2.11.7 refuses to buffer it. The closed connection shows that an older one has not done so either."""
    response = site.request("web.test", method="POST", headers={"Incremental": "?1"}, body=b"abc")
    assert (response.status, response.echoed["size"], response.headers.get("Connection")) == (200, 3, "close")
