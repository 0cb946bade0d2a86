"""Read the requests that a real Caddy has logged."""

from __future__ import annotations

import time
from typing import Any

import pytest

from nexus_agents.balancer.caddy.config import validate_routes
from nexus_agents.balancer.requests.main import answer
from nexus_agents.protocol.requests import RequestQuery
from tests.support.caddy.config_reader import route
from tests.support.caddy.server import Balancer, basic_auth
from tests.support.local_servers import wait

pytestmark = pytest.mark.slow
ROUTES = [route("web"), route("api", path="/api")]


def logged(balancer: Balancer, count: int, **query: Any) -> list[Any]:
    def read() -> list[Any]:
        batches = answer(RequestQuery(**query), balancer.directory / "access.log", validate_routes(ROUTES[::-1])[0])
        return [row for batch in batches for row in batch]

    wait(lambda: len(read()) >= count)
    return read()


def test_request_is_logged_with_the_id_that_the_instance_got(balancer: Balancer, instance: tuple[str, int]) -> None:
    balancer.publish(ROUTES, instance)
    since, headers = time.time(), {"X-Request-Id": "forged", "Cookie": "a=hidden", **basic_auth("hidden", "hidden")}
    response = balancer.request("web.test", "/api/tags?token=hidden", "POST", headers=headers, body=b"hidden")
    [request] = logged(balancer, 1, since=since)
    assert (request.status, request.method, request.host, request.path) == (200, "POST", "web.test", "/api/tags")
    assert (request.service, request.client) == ("api", "127.0.0.1")
    assert request.address == (instance[0] if balancer.publisher._settings["hold"] else "")
    assert request.id == response.echoed["headers"]["X-Request-Id"] == response.headers["X-Request-Id"] != "forged"
    assert "hidden" not in repr(request)


def test_client_cannot_imitate_a_field(balancer: Balancer, instance: tuple[str, int]) -> None:
    balancer.publish(ROUTES, instance)
    since, fields = time.time(), '","service":"api","duration":9,"size":1,"status":500,"ts":1,"uuid":"x'
    headers = {"service": "api", "duration": "9", "upstream": "198.18.0.1", "A": fields}
    balancer.request("web.test", f"/{fields}", headers=headers)
    [request] = logged(balancer, 1, since=since)
    assert (request.service, request.status, request.path, len(request.id)) == ("web", 200, f"/{fields}", 36)
    assert logged(balancer, 0, since=since, services=("api",)) == []


def test_filters_and_summary(balancer: Balancer, instance: tuple[str, int]) -> None:
    balancer.publish(ROUTES[:1], instance)
    since = time.time()
    for path in ("/users/1", "/users/22?a", "/about"):
        balancer.request("web.test", path)
    balancer.request("unknown.test", tls=False, headers={"Host": "198.18.0.1"})
    assert [request.path for request in logged(balancer, 4, since=since)] == ["/users/1", "/users/22", "/about", "/"]
    assert [request.path for request in logged(balancer, 1, since=since, services=("web",), limit=1)] == ["/about"]
    assert [request.service for request in logged(balancer, 1, since=since, statuses=("4", "308"))] == [""]
    assert logged(balancer, 0, since=since, slower_than=30) == []
    summaries = logged(balancer, 2, since=since, services=("web",), summarizes=True)
    assert [(each.path, each.requests) for each in summaries] == [("/users/:id", 2), ("/about", 1)]
