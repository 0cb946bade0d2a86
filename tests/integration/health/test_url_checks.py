"""The URLs of a deploy are requested, and each kind of failure is distinguished."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import pytest

from fabfile.health import url_checks
from fabfile.health.url_checks import UrlProblem, UrlTarget, check_urls, find_working_urls, url_targets
from nexus_agents.protocol.routes import ForwardAuth, Route
from nexus_agents.protocol.spec import Replicas
from tests.support.local_servers import free_ports
from tests.support.messages import make_route, make_spec
from tests.support.samples.cluster import CLUSTER

LOCAL, OTHER = "127.0.0.1", "198.18.0.9"
SITE = Route(service="web", domain="example.org")


class Handler(BaseHTTPRequestHandler):
    """Responds to `/STATUS`, and redirects from `/302/PATH` to `/PATH` and from `/301` to itself."""

    def do_GET(self) -> None:
        time.sleep(1.5 if self.path.endswith("/slow") else 0)
        is_rejected = self.path == "/200/session" and self.headers["Cookie"] != "a=b"
        self.send_response(400 if is_rejected else int(self.path[1:4]))
        self.send_header("Set-Cookie", "a=b; HttpOnly")
        self.send_header("Location", self.path[4:] or self.path)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def target(monkeypatch: pytest.MonkeyPatch) -> Iterator[UrlTarget]:
    """A server without TLS."""
    monkeypatch.setattr(url_checks, "_SETTLE_WAIT", 0)
    with ThreadingHTTPServer((LOCAL, 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        route = Route(service="web", domain="*", path="/500")
        yield UrlTarget(route=route, balancer=LOCAL, addresses=frozenset([LOCAL]), port=server.server_port)
        server.shutdown()


def problems(target: UrlTarget, *records: str) -> list[UrlProblem]:
    findings = check_urls([target], lambda _: list(records))
    assert all(finding.line.startswith("http") for finding in findings)
    return [finding.problem for finding in findings]


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        ({"path": "/200"}, []),
        ({"path": "/401"}, []),
        ({"path": "/403", "allow_from": ("10.0.0.0/8",)}, []),
        ({"path": "/503", "maintenance": True}, []),
        ({"path": "/400"}, [UrlProblem.REJECTED]),
        ({"path": "/404"}, [UrlProblem.NOT_FOUND]),
        ({"path": "/503"}, [UrlProblem.UNAVAILABLE]),
        ({"path": "/302/500"}, [UrlProblem.SERVER_ERROR]),
        ({"path": "/302/200/session"}, []),
        ({"path": "/301"}, [UrlProblem.REDIRECT_LOOP]),
    ],
)
def test_status_is_evaluated(target: UrlTarget, route: dict[str, Any], expected: list[UrlProblem]) -> None:
    assert problems(replace(target, route=replace(target.route, **route))) == expected


def test_page_is_requested_at_the_load_balancer_without_a_correct_record(target: UrlTarget) -> None:
    target = replace(target, uses_dns=True)
    assert problems(target) == [UrlProblem.NO_RECORD, UrlProblem.SERVER_ERROR]
    assert problems(target, OTHER) == [UrlProblem.WRONG_RECORD, UrlProblem.SERVER_ERROR]
    assert problems(replace(target, balancer=OTHER, addresses=frozenset(), has_proxy=True), LOCAL) == [
        UrlProblem.SERVER_ERROR
    ]


def test_record_of_a_dead_load_balancer_is_not_requested(target: UrlTarget) -> None:
    records = ("127.0.0.2", LOCAL)
    assert problems(replace(target, uses_dns=True, addresses=frozenset(records)), *records) == [UrlProblem.SERVER_ERROR]


def test_certificate_is_expected_only_with_a_correct_record(target: UrlTarget) -> None:
    target = replace(target, route=SITE, uses_dns=True, has_public_ca=True)
    assert problems(target, LOCAL) == [UrlProblem.NO_CERTIFICATE]
    assert problems(target) == [UrlProblem.NO_RECORD]
    assert problems(replace(target, port=free_ports(1)[0]), LOCAL) == [UrlProblem.CLOSED_PORT]


@pytest.mark.parametrize(("address", "uses_dns"), [("127.0.7.6", False), (OTHER, False), ("192.0.2.1", True)])
def test_names_of_a_lab_are_not_resolved(address: str, uses_dns: bool) -> None:
    cluster = replace(CLUSTER, hosts=tuple(replace(host, ssh=address) for host in CLUSTER.hosts))
    [target] = url_targets(cluster, {}, [SITE], [])
    assert (target.balancer, target.uses_dns, target.is_new) == (address, uses_dns, True)


@pytest.mark.parametrize(("stopped", "served"), [((), ["web", "login"]), (("web",), ["login"]), (("db",), [])])
def test_routes_that_need_a_stopped_service_are_not_requested(stopped: tuple[str, ...], served: list[str]) -> None:
    specs = {"login": make_spec("login", depends_on=("db",)), "idle": make_spec("idle", replicas=Replicas(min=0, max=0))}
    routes = [make_route(forward_auth=ForwardAuth(service="login", uri="/")), *map(make_route, specs)]
    assert [route.service for route in url_checks.served_routes(routes, specs, stopped)] == served


def test_response_may_take_longer_than_a_connection(
    target: UrlTarget, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(url_checks, "_TIMEOUT", 1)
    monkeypatch.setattr(url_checks, "_PROGRESS_INTERVAL", 0)
    slow = replace(target, route=replace(target.route, path="/200/slow"))
    assert problems(slow) == []
    assert slow.url in capsys.readouterr().err


def test_one_slow_server_error_is_retried(target: UrlTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = [500, 200]
    monkeypatch.setattr(url_checks, "_SETTLE_WAIT", 1)
    monkeypatch.setattr(Handler, "send_response", lambda self, _: self.send_response_only(statuses.pop(0)))
    assert not problems(replace(target, route=replace(target.route, path="/500/slow")))


def test_checked_url_may_be_unavailable_for_its_start_period(target: UrlTarget, monkeypatch: pytest.MonkeyPatch) -> None:
    assert problems(replace(target, check_path="/503", start_period=1)) == [UrlProblem.UNAVAILABLE]
    statuses = [503, 504, 503, 200]
    monkeypatch.setattr(Handler, "send_response", lambda self, _: self.send_response_only(statuses.pop(0)))
    assert not problems(replace(target, start_period=60))


def test_only_urls_that_pass_in_time_count_as_working(target: UrlTarget) -> None:
    paths = ("/200", "/503", "/200/slow")
    targets = [replace(target, route=replace(target.route, path=path), start_period=600) for path in paths]
    assert find_working_urls(targets, seconds=1.0) == targets[:1]
