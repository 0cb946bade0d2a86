"""The choice of an instance in a real Caddy, with its DNS server and the agent's checks."""

from __future__ import annotations

import signal
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler
from threading import Event
from typing import Any

import pytest

from nexus_agents.balancer import upstream_dns
from nexus_agents.balancer.instance_checks import Check
from nexus_agents.balancer.upstream_dns import kill_if_hung, render_hosts
from nexus_agents.balancer.upstreams import Instance, Upstreams
from nexus_agents.common.probes import Target
from tests.support.caddy.config_reader import route
from tests.support.caddy.server import Balancer, echo_instance, upstreams_dns
from tests.support.local_servers import wait


class Named(BaseHTTPRequestHandler):
    """Responds with its own address."""

    def status(self) -> int:
        return 200

    def do_GET(self) -> None:
        self.send_response(self.status())
        self.end_headers()
        self.wfile.write(self.connection.getsockname()[0].encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        pass


def listed(balancer: Balancer) -> list[str]:
    """Return the addresses that the DNS server has."""
    return sorted(line.split()[0] for line in (balancer.directory / "hosts/upstreams").read_text().splitlines())


@pytest.mark.parametrize(("method", "sticky"), [("GET", False), ("POST", False), ("GET", True)])
def test_a_busy_instance_gets_no_request_while_another_is_idle(holding: Balancer, method: str, sticky: bool) -> None:
    busy, release = Event(), Event()

    class Stuck(Named):
        def status(self) -> int:
            if not busy.is_set():
                busy.set()
                release.wait()
            return 200

    with ExitStack() as stack:
        first = stack.enter_context(echo_instance(handler=Stuck))
        second = stack.enter_context(echo_instance(handler=Stuck, address=("127.0.0.2", first[1])))
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(release.set)
        holding.publish([route(sticky=sticky)], first, second)
        stuck = pool.submit(holding.request, "web.test")
        wait(busy.is_set)
        # The count of a finished request can drop just after its response, which allows an occasional tie.
        [(idle, count)] = Counter(holding.request("web.test", "/", method).text for _ in range(50)).most_common(1)
        release.set()
        assert (count >= 45, stuck.result().text != idle) == (True, True)


def test_an_instance_that_drops_packets_is_withdrawn_and_fails_no_request(holding: Balancer, instance: Instance) -> None:
    address = ("127.0.0.2", instance[1])
    with socket.create_server(address, backlog=0), socket.create_connection(address), ThreadPoolExecutor(8) as pool:
        holding.publish([route()], instance, address)  # its queue is full, so connections time out
        assert set(pool.map(lambda m: holding.request("web.test", "/", m).status, ("GET", "POST") * 8)) == {200}
        wait(lambda: listed(holding) == [instance[0]])
    with echo_instance(address=address):
        wait(lambda: len(listed(holding)) == 2)


def test_an_instance_that_fails_its_check_is_withdrawn_unless_all_do(balancer: Balancer) -> None:
    unhealthy = {"127.0.0.2"}

    class Checked(Named):
        def status(self) -> int:
            return 500 if self.path == "/up" and self.connection.getsockname()[0] in unhealthy else 200

    with echo_instance(handler=Checked) as first, echo_instance(handler=Checked, address=("127.0.0.2", first[1])) as second:
        checks = {i: Check(Target(address=i[0], port=i[1], timeout=30, path="/up"), 0.1) for i in (first, second)}
        balancer.publish([route()], first, second, checks=checks)
        wait(lambda: {balancer.request("web.test").text for _ in range(20)} == {first[0]})
        unhealthy.add(first[0])
        wait(lambda: len(listed(balancer)) == 2)
        unhealthy.remove(second[0])
        wait(lambda: listed(balancer) == [second[0]])


def test_requests_wait_while_a_hung_dns_server_is_restarted(
    holding: Balancer, instance: Instance, monkeypatch: pytest.MonkeyPatch
) -> None:
    holding.publish([route()], instance)
    arguments = holding.directory / "dnsmasq.pid", holding.publisher._settings["resolver"]
    kill_if_hung(*arguments)
    assert holding.request("web.test").status == 200
    monkeypatch.setattr(upstream_dns, "_QUERY_TIMEOUT", 0.2)
    holding.dns.send_signal(signal.SIGSTOP)
    kill_if_hung(*arguments)
    assert holding.dns.wait(30) == -signal.SIGKILL
    with ThreadPoolExecutor() as pool:
        waiting = [pool.submit(holding.request, "web.test", "/", method) for method in ("GET", "POST")]
        time.sleep(0.3)  # nothing shows that Caddy holds a request
        holding.dns = holding.cleanup.enter_context(upstreams_dns(holding.directory, arguments[1][1]))
        assert [request.result().status for request in waiting] == [200, 200]


@pytest.mark.parametrize("tls", [False, True])
def test_health_depends_on_the_dns_server_but_not_on_services(balancer: Balancer, instance: Instance, tls: bool) -> None:
    def health(method: str = "GET") -> int:
        return balancer.request("web.test", "/.nexus/health", method, tls=tls).status

    balancer.publish([route()], instance)
    balancer.publish([route()])
    assert (balancer.request("web.test").status, health(), health("HEAD")) == (503, 200, 200)
    balancer.dns.kill()
    balancer.dns.wait()
    try:
        wait(lambda: health() == 503)
    finally:
        port = balancer.publisher._settings["resolver"][1]
        balancer.dns = balancer.cleanup.enter_context(upstreams_dns(balancer.directory, port))
    wait(lambda: health() == 200)


def test_the_records_of_a_large_group_fit_in_one_answer(balancer: Balancer, instance: Instance) -> None:
    instances = tuple((f"127.0.1.{number}", instance[1]) for number in range(1, 101))
    assert render_hosts({"web": Upstreams(instances=instances)}, ()).count("\n") == 64
    with ExitStack() as stack:
        for address in instances[:64]:
            stack.enter_context(socket.create_server(address))
        balancer.publish([route("a" * 128, timeout=0.1)], *instances[:64])
        assert balancer.request("web.test").status == 504
