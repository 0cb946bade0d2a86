"""Retries and instance failures in a real Caddy."""

from __future__ import annotations

import json
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from itertools import takewhile
from threading import Event
from typing import Any

import pytest

from nexus_agents.protocol.routes import ForwardAuth
from tests.support.caddy.binaries import count_listeners, free_ports
from tests.support.caddy.config_reader import route
from tests.support.caddy.server import Balancer, echo_instance
from tests.support.local_servers import wait

Instance = tuple[str, int]


class Dropping(BaseHTTPRequestHandler):
    """Closes the connection without a response if the path contains `drop`."""

    def do_GET(self) -> None:
        if "drop" not in self.path:
            self.send_response(204)
            self.end_headers()

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.mark.parametrize("strip", [False, True])
def test_a_retry_stays_on_its_route(balancer: Balancer, instance: Instance, strip: bool) -> None:
    routes = [route("adm", allow_from=("10.9.9.9/32",)), route("pub", path="/pub", timeout=0.05, strip=strip)]
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        balancer.publish(routes, instance, pub=[hanging.getsockname()])
        assert balancer.request("web.test", "/x").status == 403
        assert balancer.request("web.test", "/pub/x").status == 504


ACCOUNTS = {"accounts": {"alice": "$2b$04$" + "a" * 53}}
FORWARD_AUTH = {"forward_auth": ForwardAuth(service="login", uri="/")}


@pytest.mark.parametrize(("check", "refusal"), [(ACCOUNTS, 401), (FORWARD_AUTH, 503)], ids=["basic_auth", "forward_auth"])
def test_a_retry_does_not_bypass_authentication(
    balancer: Balancer, instance: Instance, check: dict[str, Any], refusal: int
) -> None:
    routes = [route("adm", **check), route("pub", path="/pub", timeout=0.05)]
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        balancer.publish(routes, instance, pub=[hanging.getsockname()])
        assert balancer.request("web.test", "/x").status == refusal
        assert balancer.request("web.test", "/pub/x").status == 504


def test_public_path_cannot_reach_restricted_paths_of_the_service(balancer: Balancer, instance: Instance) -> None:
    balancer.publish([route(**ACCOUNTS), route(path="/pub")], instance)
    paths = ("/secret/../pub/x", "/secret/..%2fpub", "/pub/..;/secret", "/pub/..%5csecret")
    assert [balancer.request("web.test", path).status for path in paths] == [400] * len(paths)
    assert [balancer.request("web.test", path).status for path in ("/pub/x", "/secret")] == [200, 401]


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_failed_requests_do_not_eject_instances(balancer: Balancer, method: str) -> None:
    with echo_instance(handler=Dropping) as first, echo_instance(handler=Dropping) as second:
        balancer.publish([route()], first, second)
        dropped = [balancer.request("web.test", "/drop", method).status for _ in range(2)]
        assert [balancer.request("web.test", "/", "POST").status for _ in range(4)] == [204] * 4
        assert dropped == [502, 502]


def test_a_get_avoids_a_dead_instance_while_the_other_is_busy(balancer: Balancer) -> None:
    busy, release = Event(), Event()

    class Busy(Dropping):
        def do_GET(self) -> None:
            if self.path == "/slow":
                busy.set()
                release.wait()
            super().do_GET()

    with echo_instance(handler=Busy) as alive, ThreadPoolExecutor() as pool:
        balancer.publish([route()], alive, ("127.0.0.1", 1))
        slow = pool.submit(balancer.request, "web.test", "/slow")
        try:
            wait(busy.is_set)
            assert [balancer.request("web.test").status for _ in range(2)] == [204, 204]
        finally:
            release.set()
        assert slow.result().status == 204


DEAD = ("127.0.0.1", 1)


def recording() -> tuple[type[Dropping], list[tuple[str, int]], set[int]]:
    """Return a handler with keep-alive, the (path, client port) of its requests, and the ports of its open connections.

    /reset aborts the connection.
    """
    requests, connections = list[tuple[str, int]](), set[int]()

    class Recording(Dropping):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            connections.add(self.client_address[1])
            with suppress(OSError):
                super().handle()
            connections.discard(self.client_address[1])

        def do_GET(self) -> None:
            requests.append((self.path, self.client_address[1]))
            if self.path == "/hang":
                self.rfile.read()
            elif self.path == "/reset":
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.connection.close()
            if self.path in ("/drop", "/hang", "/reset"):
                self.close_connection = True
            else:
                self.send_response(204)
                self.send_header("X-Port", str(self.connection.getsockname()[1]))
                self.end_headers()

    return Recording, requests, connections


def test_only_gets_reuse_connections_and_idle_ones_are_closed(holding: Balancer) -> None:
    handler, requests, connections = recording()
    with echo_instance(handler=handler) as address:
        holding.publish([route()], address)
        for method in ("GET", "POST") * 10:
            assert holding.request("web.test", f"/{method}", method).status == 204
        gets, posts = ({port for path, port in requests if path == name} for name in ("/GET", "/POST"))
        assert len(gets) < len(posts) == 10
        wait(lambda: not connections)


def test_a_dropped_get_reaches_at_most_three_instances_despite_kept_connections(holding: Balancer) -> None:
    recorders = [recording() for _ in range(6)]
    with ExitStack() as stack, ThreadPoolExecutor(12) as pool:
        holding.publish([route()], *(stack.enter_context(echo_instance(handler=handler)) for handler, *_ in recorders))
        assert set(pool.map(lambda _: holding.request("web.test").status, range(60))) == {204}
        assert holding.request("web.test", "/drop").status == 502
    assert 1 <= sum("/drop" in dict(requests) for _, requests, _ in recorders) <= 3


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "deliveries"),
    [
        ("GET", "/hang", None, 504, 1),
        ("GET", "/drop", None, 502, 3),
        ("GET", "/reset", None, 502, 3),
        ("GET", "/reset", b"x", 502, 1),
        ("POST", "/reset", None, 502, 1),
        ("POST", "/drop", b"x", 502, 1),
    ],
)
def test_deliveries_of_a_failing_request(
    balancer: Balancer, method: str, path: str, body: bytes | None, status: int, deliveries: int
) -> None:
    handler, requests, _ = recording()
    with echo_instance(handler=handler) as first, echo_instance(handler=handler) as second:
        balancer.publish([route(timeout=0.5 if path == "/hang" else 30)], first, second)
        assert balancer.request("web.test", path, method, body=body).status == status
        wait(lambda: requests)
        assert len(requests) == deliveries


def test_a_get_that_crashes_its_instances_is_sent_at_most_three_times(balancer: Balancer) -> None:
    (port,) = free_ports(1)
    program = f"import socket, sys\ns = socket.create_server((sys.argv[1], {port}))\nwhile not s.accept()[0].recv(1): pass"
    addresses = [f"127.0.0.{number}" for number in range(2, 7)]
    with ExitStack() as stack:
        instances = [stack.enter_context(subprocess.Popen([sys.executable, "-c", program, a])) for a in addresses]
        for process in instances:
            stack.callback(process.kill)
        wait(lambda: all(count_listeners(port, address) for address in addresses))
        balancer.publish([route()], *((address, port) for address in addresses))
        assert balancer.request("web.test").status == 502
        assert sum(count_listeners(port, address) for address in addresses) >= 2


def test_a_get_survives_the_death_of_its_instance(balancer: Balancer, instance: Instance) -> None:
    """The upstreams do not change, as when the agent or all managers are down."""
    (port,) = free_ports(1)
    program = (
        f"import os, socket; s = socket.create_server(('127.0.0.1', {port})); c = s.accept(); c[0].recv(9999); os._exit(0)"
    )
    with subprocess.Popen([sys.executable, "-c", program]) as dying:
        try:
            wait(lambda: count_listeners(port))
            balancer.publish([route()], instance, ("127.0.0.1", port))
            while dying.poll() is None:
                assert balancer.request("web.test").status == 200
        finally:
            dying.kill()


@pytest.mark.parametrize("size", [100, 100_000])
def test_an_undelivered_post_goes_to_another_instance(holding: Balancer, instance: Instance, size: int) -> None:
    holding.publish([route()], DEAD, instance)
    assert {holding.request("web.test", "/", "POST", body=b"x" * size).echoed["size"] for _ in range(16)} == {size}


@pytest.mark.parametrize("options", [{}, {"path": "/app", "strip": True, "compress": True, "max_body": 500_000}])
def test_an_immediate_streamed_response_does_not_interrupt_a_small_post(balancer: Balancer, options: dict[str, Any]) -> None:
    class Streaming(Dropping):
        def do_POST(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b">")
            self.wfile.write(self.rfile.read(500_000)[::50_000])

    def slow_body() -> Iterator[bytes]:
        for character in b"{env.HOME}":
            time.sleep(0.03)
            yield bytes([character]) * 50_000

    with echo_instance(handler=Streaming) as address:
        balancer.publish([route(**options)], address)
        response = balancer.request("web.test", "/app", "POST", body=slow_body(), headers={"Content-Length": "500000"})
        assert response.text == ">{env.HOME}"


@pytest.mark.parametrize("options", [{}, {"compress": True, "max_body": 5_000_000}])
@pytest.mark.parametrize("is_chunked", [False, True])
def test_a_response_that_starts_early_does_not_interrupt_a_streamed_post(
    balancer: Balancer, options: dict[str, Any], is_chunked: bool
) -> None:
    started = Event()

    class Streaming(Dropping):
        def do_POST(self) -> None:
            first = self.rfile.read(1_900_000)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b">" * 10_000)
            started.set()
            rest = b"".join(takewhile(b"0\r\n".__ne__, self.rfile)) if is_chunked else self.rfile.read(100_000)
            self.rfile.read(2 * is_chunked)
            self.wfile.write(str((first + rest).count(b"x")).encode())

    def body() -> Iterator[bytes]:
        yield b"x" * 1_950_000
        started.wait(30)
        for _ in range(10):
            time.sleep(0.02)  # nothing shows that Caddy has forwarded the response's headers
            yield b"x" * 5_000

    with echo_instance(handler=Streaming) as address:
        balancer.publish([route(**options)], address)
        headers = {} if is_chunked else {"Content-Length": "2000000"}
        assert balancer.request("web.test", "/", "POST", body=body(), headers=headers).text.lstrip(">") == "2000000"


@pytest.mark.parametrize(("method", "body"), [("GET", None), ("POST", b""), ("POST", b"x" * 999_999)], ids=range(3))
def test_a_connection_stays_open_without_a_streamed_body(
    holding: Balancer, instance: Instance, method: str, body: bytes | None
) -> None:
    holding.publish([route()], instance)
    assert "Connection" not in holding.request("web.test", "/", method, body=body).headers


@pytest.mark.parametrize("new_route", [False, True])
def test_requests_are_held_between_two_instances(holding: Balancer, instance: Instance, new_route: bool) -> None:
    routes = [route(path="/a", strip=True, allow_from=("127.0.0.0/8",))]
    holding.publish(routes, ("127.0.0.9", instance[1]))
    holding.publish(routes, assigned={"web"})
    with ThreadPoolExecutor() as pool:
        held = [pool.submit(holding.request, "web.test", "/a/a/b", m, body=b) for m, b in (("GET", None), ("POST", b"abc"))]
        time.sleep(0.6)  # nothing shows that Caddy holds a request
        if new_route:
            assert holding.publish([*routes, route("other", domain="other.test")], assigned={"web"}) is None
            time.sleep(0.3)
        assert not any(request.done() for request in held)
        holding.publish(routes, instance)
        assert [(r.result().echoed["path"], r.result().echoed["size"]) for r in held] == [("/a/b", 0), ("/a/b", 3)]


@pytest.mark.parametrize(("instances", "status"), [([DEAD], 502), ([], 503)], ids=["refusing", "gap"])
def test_a_held_request_fails_at_the_timeout(balancer: Balancer, instances: list[Instance], status: int) -> None:
    balancer.publish([route(timeout=0.3)], DEAD)
    balancer.publish([route(timeout=0.3)], *instances, assigned={"web"})
    response = balancer.request("web.test")
    assert (response.status, response.headers["Retry-After"]) == (status, "5")


def test_no_request_fails_while_the_upstreams_change(balancer: Balancer, instance: Instance) -> None:
    with echo_instance(address=("127.0.0.2", instance[1])) as other, ThreadPoolExecutor(4) as pool:
        balancer.publish([route()], instance)
        requests = [pool.submit(balancer.request, "web.test", "/", method) for method in ("GET", "POST") * 40]
        while not requests[-1].done():
            balancer.publish([route()], other)
            balancer.publish([route()], instance)
        assert {request.result().status for request in requests} == {200}


def test_a_session_stays_on_its_instance_until_that_is_gone(balancer: Balancer) -> None:
    def visit(cookie: str, method: str = "GET") -> tuple[int, str]:
        headers = balancer.request("web.test", "/", method, headers={"Cookie": cookie}).headers
        return int(headers["X-Port"]), headers.get("Set-Cookie", "").partition(";")[0]

    routes, handler = [route(sticky=True)], recording()[0]
    handler.protocol_version = "HTTP/1.0"  # a kept connection would outlive its server
    with echo_instance(handler=handler) as second:
        with echo_instance(handler=handler) as first:
            balancer.publish(routes, first)
            _, cookie = visit("")
            assert visit(cookie.partition("=")[0] + "=../web/00") == (first[1], cookie)
            balancer.publish(routes, first, second)
            assert {visit(cookie, method) for method in ("GET", "POST") * 8} == {(first[1], "")}
        port, renewed = visit(cookie)
        assert (port, visit(renewed)) == (second[1], (second[1], ""))
        balancer.publish(routes, second)
        assert visit(cookie) == (second[1], renewed)


def test_a_retried_authentication_does_not_repeat_the_request(balancer: Balancer, instance: Instance) -> None:
    handler, requests, _ = recording()
    with echo_instance(handler=handler) as address:
        balancer.publish([route(forward_auth=ForwardAuth(service="login", uri="/"))], address, login=[DEAD, instance])
        assert [balancer.request("web.test", path, "POST").status for path in ("/", "/drop") * 8] == [204, 502] * 8
        assert len(requests) == 16


@pytest.mark.parametrize(("version", "size"), [("--http1.1", 3), ("--http2", 0)])
def test_a_body_never_enters_a_kept_connection(holding: Balancer, instance: Instance, version: str, size: int) -> None:
    """The GET has a body of undeclared length."""
    holding.publish([route()], instance)
    target = ["--resolve", f"web.test:{holding.https}:127.0.0.1", f"https://web.test:{holding.https}/"]
    argv = ["curl", "-ksS", "--noproxy", "*", version, "-H", "Expect:", "-X", "GET", "-T", "-", *target]
    # A server that responds before the body ends resets the stream (RFC 9113, 8.1), and curl may then drop the response.
    reset_codes = (18, 92) if version == "--http2" else ()
    attempts = (subprocess.run(argv, input=b"abc", capture_output=True, check=False) for _ in range(10))
    result = next(attempt for attempt in attempts if attempt.returncode not in reset_codes)
    result.check_returncode()
    echoed = json.loads(result.stdout)
    assert (echoed["size"], echoed["headers"].get("Connection")) == (size, "close" if size else None)


def test_a_new_session_gets_its_cookie_after_a_retry(balancer: Balancer, instance: Instance) -> None:
    balancer.publish([route(sticky=True)], instance)
    cookie = balancer.request("web.test").headers["Set-Cookie"]
    balancer.publish([route(sticky=True)], instance, DEAD)
    assert {balancer.request("web.test").headers.get("Set-Cookie") for _ in range(16)} == {cookie}


def test_a_chunked_body_survives_retries_of_authentication_and_delivery(holding: Balancer, instance: Instance) -> None:
    holding.publish(
        [route(forward_auth=ForwardAuth(service="login", uri="/verify"))], DEAD, instance, login=[DEAD, instance]
    )
    responses = [holding.request("web.test", "/", method, body=iter([b"x" * 1000] * 30)) for method in ("GET", "POST") * 12]
    assert {response.echoed["size"] for response in responses} == {30_000}


def test_a_post_reaches_an_instance_that_is_slow_to_accept_it(balancer: Balancer) -> None:
    """The listener's queue is full for longer than the usual connection timeout."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, ThreadPoolExecutor(1) as pool:
        balancer.publish([route()], listener.getsockname())
        with socket.create_connection(listener.getsockname()):
            response = pool.submit(balancer.request, "web.test", "/", "POST", body=b"order")
            time.sleep(2.5)
        listener.listen(16)
        listener.settimeout(0.1)
        while not response.done():
            with suppress(TimeoutError), listener.accept()[0] as connection, connection.makefile("rb") as request:
                if list(takewhile(bytes.strip, request)):  # the load balancer's probes send nothing
                    connection.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\n" + request.read(5))
    assert (response.result().status, response.result().text) == (200, "order")
