"""Test TCP, HTTP and HTTPS checks against real sockets."""

from __future__ import annotations

import itertools
import socket
import ssl
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.session.workspace.vault import pki
from nexus_agents.common.probes import MAX_REQUESTS, CheckResult, Target, probe
from nexus_agents.protocol.spec import CheckKind, HealthCheck, NetworkMode
from nexus_agents.worker.health.checks import HealthChecks, build_check, next_delay
from nexus_agents.worker.lifecycle import Unit
from tests.unit.agents.worker.test_agent import at_address, spec

OK = b"HTTP/1.1 200 OK\r\n\r\n"


@contextmanager
def serving(*responses: Iterable[bytes], tls: ssl.SSLContext | None = None) -> Iterator[tuple[Target, list[str]]]:
    """Answer one connection with each response. Yield the target and the requests received."""
    requests: list[str] = []

    def serve() -> None:
        for chunks in responses:
            with suppress(OSError):
                plain = server.accept()[0]
                with tls.wrap_socket(plain, server_side=True) if tls else plain as sock:
                    requests.append(sock.recv(4096).decode())
                    for chunk in chunks:
                        sock.sendall(chunk)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield (
            Target(address="127.0.0.1", port=server.getsockname()[1], timeout=60, path="/health", https=bool(tls)),
            requests,
        )


def redirect(location: str) -> list[bytes]:
    return [f"HTTP/1.1 302 Found\r\nlocation: {location}\r\n\r\n".encode()]


@pytest.mark.parametrize(
    ("response", "error"),
    [
        ([OK], ""),
        ([b"HTTP/1.0 204\n\n"], ""),
        ([b"HTTP/1.1 103 Early Hints\r\n\r\n", OK], ""),
        (itertools.repeat(OK * 1000), ""),
        ([b"HTTP/1.1 429 Too Many Requests\r\n\r\nsecret"], "429 Too Many Requests"),
        ([b"HTTP/1.1 302 Found\r\n\r\n"], "302 Found"),
        ([b"secret\r\n\r\n"], "invalid HTTP response"),
        (redirect("http://127.0.0.1:secret/"), "invalid HTTP response"),
        ([], "connection closed without a complete response"),
        (itertools.repeat(b"HTTP/1.1 100 Continue\r\n\r\n"), "the response header is too large"),
    ],
)
def test_http_check_passes_only_with_2xx(response: Iterable[bytes], error: str) -> None:
    with serving(response) as (target, _):
        assert probe(target) == CheckResult(not error, error and f"HTTP GET {target.url}: {error}")


def test_passing_check_keeps_a_databases_whole_remark() -> None:
    remark = "unsafe: ALTER ROLE reporting IN DATABASE shop_production SET synchronous_commit = 'off'"
    with serving([f"HTTP/1.1 200 {remark}\r\n\r\n".encode()]) as (target, _):
        assert probe(target).remark == remark


def test_timeout_covers_a_response_that_trickles() -> None:
    def trickle() -> Iterator[bytes]:
        while True:
            time.sleep(0.01)
            yield b"x"

    with serving(trickle()) as (target, _):
        assert probe(replace(target, timeout=0.2)).output.endswith("timed out after 0.2 s")


@pytest.mark.parametrize("location", ["/next?a=1", "next?a=1", "https://web.test/next?a=1"])
def test_redirect_to_the_instance_is_followed_with_the_same_headers(location: str) -> None:
    with serving(redirect(location), [b"HTTP/1.1 500 Error\r\n\r\n"]) as (target, requests):
        assert probe(replace(target, host="web.test")).output.endswith("500 Error")
    assert requests[1].startswith("GET /next?a=1 HTTP/1.1\r\nHost: web.test\r\nX-Forwarded-Proto: https\r\n")


def test_redirect_elsewhere_is_not_followed_and_a_loop_fails() -> None:
    with serving(redirect("http://127.0.0.2:1/"), *[redirect("/")] * MAX_REQUESTS) as (target, _):
        assert probe(target).passed
        assert probe(target).output.endswith("redirects")


def test_https_check_sends_the_server_name_and_accepts_any_certificate(tmp_path: Path) -> None:
    pair, names = pki.issue_certificate(pki.create_authority("test"), ("other.test",)), []
    (tmp_path / "pem").write_text(pair.cert + pair.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    context.sni_callback = lambda _sock, name, _context: names.append(name)
    with serving([OK], tls=context) as (target, _):
        assert probe(replace(target, host="web.test")).passed
    assert names == ["web.test"]


def test_tcp_check_passes_while_the_port_listens() -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        target = Target(address="127.0.0.1", port=server.getsockname()[1], timeout=60)
        assert probe(target) == CheckResult(False, f"TCP connect 127.0.0.1:{target.port}: connection refused")
        server.listen()
        assert probe(target).passed


def test_target_depends_on_the_network_mode() -> None:
    specs = (
        at_address(2, target_port=80),
        spec(network=NetworkMode.HOST, https_ports=(8080,)),
    )
    urls = [target.url for service in specs if (target := build_check(service, "198.19.1.1").target)]
    assert urls == ["http://198.19.1.2:80/health", "https://198.19.1.1:8080/health"]


def test_probes_are_frequent_only_at_the_start() -> None:
    check = build_check(spec(), "198.19.1.1")
    assert [next_delay(check, False, age) for age in (0, 15, 600, None)] == [0.05, 0.5, 2, 2]


def test_hung_instance_does_not_delay_the_first_pass_of_another(tmp_path: Path) -> None:
    changed, check = threading.Event(), HealthCheck(kind=CheckKind.HTTP, path="/", interval=3600, timeout=3600)
    checks = HealthChecks(tmp_path / "checks.json", "127.0.0.1", changed.set)
    with serving() as (hung, _), serving([], [OK]) as (web, _):
        specs = {"hung": spec("hung", port=hung.port, check=check), "web": spec(port=web.port, check=check)}
        checks.sync(specs, dict.fromkeys(specs, Unit("r1", "active", pid=1)))
        try:
            assert changed.wait(60)
            assert (checks.is_passing("web", "r1"), checks.pending()) == (True, {"hung"})
        finally:
            checks.sync({}, {})
