"""Tests of counting requests per service from Caddy's access log."""

from __future__ import annotations

from pathlib import Path

import pytest

from nexus_agents.balancer import traffic
from nexus_agents.balancer.caddy.config import validate_routes
from nexus_agents.balancer.routes import order_routes
from nexus_agents.balancer.traffic import TrafficCounter
from nexus_agents.protocol.routes import Route
from tests.support.messages import make_route

LINE = '{"request":{"host":"%s","uri":"%s","tls":{}},"duration":%s,"status":%s}\n'


def route(service: str, domain: str, path: str = "/") -> Route:
    return make_route(service, domain=domain, path=path, timeout=30)


ROUTES = [route("web", "a.test"), route("api", "a.test", "/api"), route("other", "b.test")]


def test_plain_http_is_counted_only_for_the_catch_all_service() -> None:
    """Other domains only redirect to HTTPS, and the load balancer serves its health check itself."""
    routes = order_routes(validate_routes([*ROUTES, route("rest", "*"), route("wild", "*.c.test")])[0])
    requests = [("any.org", "/"), ("any.org:80", "/.nexus/health"), ("a.test", "/"), ("b.test", "/x"), ("x.c.test", "/")]
    assert [traffic.match_service(routes, *request, tls=False) for request in requests] == ["rest", None, None, None, None]
    assert [traffic.match_service(routes, *request) for request in requests] == ["rest", None, "web", "other", "wild"]


def test_counter_handles_rotation_and_partial_or_corrupt_lines(tmp_path: Path) -> None:
    """A partial line is counted once it is complete."""
    log = tmp_path / "access.log"
    log.write_text(LINE % ("a.test", "/", 0.2, 200))  # written before the counter starts
    counter = TrafficCounter(str(log), lambda: ROUTES)
    assert counter.stats() == {}
    line = LINE % ("a.test", "/", 0.2, 200)
    with log.open("a") as file:
        file.write(f"{line}{{torn\n{line[:20]}")
    assert counter.stats()["web"]["codes"] == {"2xx": 1}
    with log.open("a") as file:
        file.write(line[20:] + LINE % ("a.test", "/", 99, 0))
    log.rename(tmp_path / "access-old.log")
    log.write_text(LINE % ("a.test", "/", 0.001, 503))
    stats = counter.stats()["web"]
    assert stats["codes"] == {"2xx": 2, "none": 1, "5xx": 1}
    assert (stats["buckets"][0], stats["buckets"][-1]) == ([0.005, 1], [None, 1])


def test_backlog_beyond_the_read_limit_is_extrapolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "access.log"
    log.touch()
    counter = TrafficCounter(str(log), lambda: ROUTES)
    line = LINE % ("a.test", "/", 0.2, 200)
    monkeypatch.setattr(traffic, "MAX_READ_BYTES", 100 * len(line))
    log.write_text(line * 1000)
    assert counter.stats()["web"]["codes"]["2xx"] == pytest.approx(1000, rel=0.02)
    assert counter.stats()["web"]["codes"]["2xx"] == pytest.approx(1000, rel=0.02)


def test_missing_log_is_read_once_it_exists(tmp_path: Path) -> None:
    """Caddy creates the file on its first request."""
    log = tmp_path / "access.log"
    counter = TrafficCounter(str(log), lambda: ROUTES)
    assert counter.stats() == {}
    log.write_text(LINE % ("a.test:8443", "/", 0.2, 200))
    assert counter.stats()["web"]["codes"] == {"2xx": 1}
