"""Keep-alive connections while instances and agents are added, restarted, frozen and killed."""

from __future__ import annotations

import http.client
import threading
import time
from contextlib import ExitStack

import pytest

from fabfile.chaos.runner.load import ConnectionPool, LoadTarget, make_tls_context
from nexus_agents.balancer.caddy.sources import POLL_INTERVAL
from tests.e2e.support.cluster_state import HELLO
from tests.e2e.support.instances import instances
from tests.e2e.support.lab import MANAGERS, Lab, eventually, service_hosts, services
from tests.e2e.support.workloads import is_serving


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


@pytest.fixture(autouse=True)
def _certificate(services_lab: Lab) -> None:
    eventually(lambda: is_serving(HELLO))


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


def test_no_get_fails_while_the_agents_are_frozen_or_dead(services_lab: Lab) -> None:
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


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_no_get_fails_while_the_dns_server_is_restarted(services_lab: Lab, signal: str) -> None:
    with KeepAliveClients(HELLO, 8, 0.05) as load:
        load.wait_for(50)
        services_lab.run("lb1", f"systemctl kill --signal {signal} nexus-upstreams")
        load.wait_for(200)
    assert load.failures == []


def upstream_addresses(lab: Lab) -> set[str]:
    """Return the addresses of hello in the load balancer's DNS records."""
    return {line.split()[0] for line in lab.run("lb1", "grep '[.]hello-' /run/nexus-balancer/hosts/upstreams").splitlines()}


@pytest.mark.parametrize("fault", ["unreachable", "hung"])
def test_failing_instance_is_withdrawn_while_all_managers_are_down(services_lab: Lab, fault: str) -> None:
    lab, (broken, healthy) = services_lab, instances(services_lab, "hello")
    chain = "add table ip t; add chain ip t c { type filter hook prerouting priority 0; }"
    drop = f"nft '{chain}; add rule ip t c ip saddr {broken.address} drop'"
    signal = "systemctl kill --signal {} 'nexus-svc-hello*'"
    host, inject, undo = (
        ("lb1", drop, "nft delete table ip t")
        if fault == "unreachable"
        else (broken.host, signal.format("STOP"), signal.format("CONT"))
    )
    eventually(lambda: upstream_addresses(lab) == {broken.address, healthy.address})
    with ExitStack() as managers:
        for manager in MANAGERS:
            lab.run(manager, "systemctl kill --signal STOP consul")
            managers.callback(lab.run, manager, "systemctl kill --signal CONT consul")
        lab.run(host, inject)
        try:
            eventually(lambda: upstream_addresses(lab) == {healthy.address})
            time.sleep(2 * POLL_INTERVAL)  # nothing shows Caddy's cache
            with KeepAliveClients(HELLO, 8, 0.01) as load:
                load.wait_for(200)
        finally:
            lab.run(host, undo)
        eventually(lambda: upstream_addresses(lab) == {broken.address, healthy.address})
    assert load.failures == []
    lab.wait_healthy()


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
