"""The test of names and service addresses: the probe against real sockets and dnsmasq, and its evaluation."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.health.problems import ProblemKind
from fabfile.health.reachability import passing_endpoints
from fabfile.health.routing import find_probe_problems, service_targets
from nexus_agents.protocol.call_messages import Listeners, RoutingProbe
from remote_agents.scripts.python import check_routing
from tests.support.local_servers import free_ports
from tests.support.samples.network import SERVICE_ADDRESS
from tests.unit.health.test_instances import read

NETWORK = read().network
ANSWERS = {"web.nexus.internal": SERVICE_ADDRESS, "www.nexus.internal": SERVICE_ADDRESS, "host.nexus.internal": "198.19.1.1"}


@pytest.mark.parametrize(
    ("fields", "kinds", "connects"),
    [
        ({}, [], True),
        ({"missing_tables": ("inet nexus-router",), "dns_error": "timed out"}, [ProblemKind.RULES_MISSING], True),
        ({"dns_error": "timed out"}, [ProblemKind.DNS_FAILING], True),
        ({"answers": ANSWERS | {"www.nexus.internal": "198.19.15.1"}}, [ProblemKind.DNS_FAILING], True),
        ({"listeners": {"198.19.1.3": Listeners(loopback=(8080,))}}, [ProblemKind.LOOPBACK_ONLY], False),
        ({"listeners": {"198.19.1.3": Listeners(loopback=(80, 8080), reachable=(8080,))}}, [], True),
        ({"listeners": {"198.19.1.3": Listeners()}}, [], False),  # a UDP service
    ],
)
def test_probe_is_evaluated(fields: dict[str, Any], kinds: list[ProblemKind], connects: bool) -> None:
    probes = {"w1": replace(RoutingProbe(answers=ANSWERS), **fields)}
    assert [problem.kind for problem in find_probe_problems(NETWORK, probes)] == kinds
    assert [(t.address, t.port) for t in service_targets(NETWORK, probes)] == ([(SERVICE_ADDRESS, 80)] if connects else [])


def test_instances_are_probed_at_their_own_address_and_target_port() -> None:
    endpoints = passing_endpoints(read(health="@w1").network, ["web", "site"])
    assert [(e.host, e.address, e.port) for e in endpoints] == [("w1", "198.19.1.2", 8080), ("w1", "198.19.1.3", 8080)]


@pytest.mark.linux
def test_loopback_listeners_are_told_from_others() -> None:
    with socket.create_server(("127.0.0.1", 0)) as local, socket.create_server(("", 0)) as public:
        ports = check_routing.listening_ports(Path(f"/proc/{os.getpid()}"))
        assert local.getsockname()[1] in set(ports["loopback"]) - set(ports["reachable"])
        assert public.getsockname()[1] in ports["reachable"]


@pytest.mark.skipif(not shutil.which("dnsmasq"), reason="dnsmasq is not installed")
def test_resolver_reads_answers_and_detects_a_frozen_server(monkeypatch: pytest.MonkeyPatch) -> None:
    server = ("127.0.0.1", free_ports(1)[0])
    options = (
        f"--no-daemon --conf-file=/dev/null --no-resolv --bind-interfaces --listen-address=127.0.0.1 --port={server[1]}"
    )
    with subprocess.Popen(
        ["dnsmasq", *options.split(), "--host-record=web.test,198.19.15.9"], stderr=subprocess.PIPE
    ) as dns:
        try:
            assert dns.stderr
            assert b"started" in dns.stderr.readline()
            assert [check_routing.resolve(server, name) for name in ("web.test", "db.test")] == ["198.19.15.9", ""]
            dns.send_signal(signal.SIGSTOP)
            threading.Timer(3.5, dns.send_signal, [signal.SIGCONT]).start()  # as on a busy host
            assert check_routing.resolve(server, "web.test") == "198.19.15.9"
            dns.send_signal(signal.SIGSTOP)
            os.waitpid(dns.pid, os.WUNTRACED)
            monkeypatch.setattr(check_routing, "TIMEOUT", 0.01)
            with pytest.raises(OSError, match="timed out"):
                check_routing.resolve(server, "web.test")
        finally:
            dns.kill()
