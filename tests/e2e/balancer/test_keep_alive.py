"""Keep-alive connections, WebSockets and downloads while instances are added, restarted, removed and killed.

The load is real TLS traffic at full speed.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from fabfile.artifacts.model import parse_version
from fabfile.chaos.runner.load import ConnectionPool, LoadTarget, fetch, make_tls_context
from tests.e2e.support.lab import MANAGERS, Lab, eventually, service_hosts, services
from tests.support.websocket_service import PACE, PROGRAM, EchoSocket, SlowDownload

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
ECHO = LoadTarget("127.0.7.6", "echo.lab.test")
LATE = LoadTarget("127.0.7.6", "late.lab.test")
STREAMS_SINCE = (2, 7, 0)  # the first Caddy version that can keep WebSockets open across a reload
GRACE = 10.0  # seconds for which Caddy's old configuration may finish requests in flight


class KeepAliveClients:
    """`count` clients with one keep-alive connection each. A client waits `pause` seconds between requests."""

    def __init__(self, target: LoadTarget, count: int, pause: float = 0.0) -> None:
        self.sent, self.failures, self._pause = 0, [], pause  # type: ignore[var-annotated]
        self._target, self._stopping, self._lock = target, threading.Event(), threading.Lock()
        self._threads = [threading.Thread(target=self._send_requests, daemon=True) for _ in range(count)]

    def __enter__(self) -> KeepAliveClients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(20)

    def wait_for(self, count: int) -> None:
        """Wait until `count` more requests have ended."""
        total = self.sent + count
        eventually(lambda: self.sent >= total)

    def _send_requests(self) -> None:
        connection = ConnectionPool(self._target, make_tls_context(self._target))
        while not self._stopping.is_set():
            try:
                status, _ = connection.fetch()
                failure = "" if status == 200 else f"status {status}"
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
            with self._lock:
                self.sent += 1
                if failure:
                    self.failures.append((round(time.time(), 2), failure))
            time.sleep(self._pause)
        connection.close()


def caddy_reloads(lab: Lab) -> int:
    """Count the reloads in the balancer agent's log."""
    return int(lab.run("lb1", "journalctl -u nexus-balancer -o cat | grep -c 'loaded a new config'", check=False))


def change_instances(lab: Lab) -> None:
    """Scale hello up, restart it, and scale it down again."""
    lab.inv_ok("service.scale", "hello", "3", "--yes")
    eventually(lambda: len(service_hosts(lab, "hello")) == 3)
    lab.inv_ok("service.restart", "hello", "--yes")
    lab.inv_ok("service.scale", "hello", "2", "--yes")
    eventually(lambda: services(lab)["hello"]["passing"] == 2)


def test_instance_changes_need_no_reload_and_fail_no_request(services_lab: Lab) -> None:
    before = caddy_reloads(services_lab)
    with KeepAliveClients(HELLO, 16, 0.05) as load:
        change_instances(services_lab)
        load.wait_for(100)
    assert (load.failures, caddy_reloads(services_lab)) == ([], before)


def test_no_get_fails_while_the_dns_server_and_the_agents_are_frozen_or_dead(services_lab: Lab) -> None:
    units = "nexus-dns nexus-balancer nexus-router"
    with KeepAliveClients(HELLO, 8, 0.05) as load:
        try:
            for command in ("kill --signal STOP", "kill --signal KILL", "stop"):
                services_lab.run("lb1", f"systemctl {command} {units}")
                load.wait_for(200)
        finally:
            services_lab.run("lb1", f"systemctl restart {units}")
        load.wait_for(200)
    assert load.failures == []


def test_no_get_fails_when_an_instance_dies_while_all_managers_are_down(services_lab: Lab) -> None:
    worker = service_hosts(services_lab, "hello")[0]
    try:
        for manager in MANAGERS:
            services_lab.run(manager, "systemctl kill --signal STOP consul")
        with KeepAliveClients(HELLO, 8, 0.01) as load:
            load.wait_for(100)
            services_lab.run(worker, "kill -KILL $(systemctl show -P MainPID 'nexus-svc-hello*' | grep '^[1-9]')")
            load.wait_for(600)
    finally:
        for manager in MANAGERS:
            services_lab.run(manager, "systemctl kill --signal CONT consul")
    assert load.failures == []
    services_lab.wait_healthy()


@pytest.fixture
def echo_lab(services_lab: Lab) -> Iterator[Lab]:
    """The lab with echo.lab.test, a service that offers WebSockets and slow downloads."""
    file = services_lab.inventory.parent / "services.yml"
    before = file.read_text()
    try:
        add_service(services_lab, "echo", 8094, ECHO)
        eventually(lambda: is_serving(ECHO))
        yield services_lab
    finally:
        file.write_text(before)
        services_lab.inv_ok("service.deploy", "--yes")


def add_service(lab: Lab, name: str, port: int, target: LoadTarget) -> None:
    """Deploy one instance of the echo program under the target's domain."""
    definition = {
        "command": ["python3", "-c", f"exec({PROGRAM!r})"],
        "port": port,
        "domain": target.domain,
        "check": {"http": "/", "interval": "1s", "timeout": "1s"},
    }
    file = lab.inventory.parent / "services.yml"
    file.write_text(f"{file.read_text()}\n  {name}: {json.dumps(definition)}\n")
    lab.inv_ok("service.deploy", "--yes")


def is_serving(target: LoadTarget) -> bool:
    try:
        return fetch(target, make_tls_context(target)) == (200, b"ok\n")
    except (OSError, http.client.HTTPException):
        return False


def test_websockets_and_downloads_survive_reloads(echo_lab: Lab) -> None:
    """An active WebSocket, an idle one and a download survive changes to other services, and Caddy's grace period.

    Before Caddy 2.7, a reload closes every WebSocket, so only the download is checked there.
    """
    keeps_streams = parse_version(echo_lab.run("lb1", "/usr/local/bin/caddy version").strip()) >= STREAMS_SINCE
    before = caddy_reloads(echo_lab)
    download_length = round(600 / PACE)  # outlasts the test
    with (
        closing(EchoSocket(ECHO)) as active,
        closing(EchoSocket(ECHO)) as idle,
        SlowDownload(ECHO, download_length) as download,
    ):

        def assert_still_open(after: str) -> None:
            assert not keeps_streams or active.echoes(after), f"the WebSocket was closed after {after}"
            assert download.is_progressing(), f"the download stopped after {after}: {download.error}"

        assert_still_open("the start")
        echo_lab.inv_ok("service.scale", "hello", "3", "--yes")
        eventually(lambda: len(service_hosts(echo_lab, "hello")) == 3)
        assert_still_open("a scale up")
        echo_lab.inv_ok("service.restart", "hello", "--yes")
        eventually(lambda: services(echo_lab)["hello"]["passing"] == 3)
        assert_still_open("a restart")
        add_service(echo_lab, "late", 8095, LATE)
        eventually(lambda: is_serving(LATE))
        assert_still_open("a new route")
        time.sleep(GRACE + 2)
        assert_still_open("the end of the grace period")
        assert not keeps_streams or idle.echoes("still here"), "the idle WebSocket was closed"
    assert caddy_reloads(echo_lab) - before >= 1, "Caddy was never reloaded"
