"""Tests of monitoring the certificates that load balancers serve."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from nexus_agents.alerts import incidents
from nexus_agents.alerts.certificates import (
    Certificate,
    CertificateMonitor,
    ServedCertificates,
    next_check_delay,
    tls_domains,
)
from nexus_agents.alerts.evaluator import Evaluator
from nexus_agents.common.consul import Consul
from nexus_agents.protocol.alerts import NotificationState
from nexus_agents.protocol.routes import RouteTable
from tests.support.alert_receivers import http_receiver
from tests.support.consul.real_api import real_consul
from tests.support.messages import make_route

from .conftest import Clock
from .test_channels import PROGRAM
from .test_evaluator import Cluster


def test_a_restarted_agent_does_not_report_a_renewal(tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The new agent has either not checked yet, or cannot reach the load balancer and has no earlier result."""
    for name in ("GROUP_WAIT", "RESOLVE_DELAY", "MIN_INTERVAL"):
        monkeypatch.setattr(incidents, name, 0.3)
    with real_consul(tmp_path, node_name="m1") as consul, http_receiver() as receiver:
        cluster = Cluster(consul, receiver, clock)
        cluster.elect("m1", 1)

        def tick(served: ServedCertificates) -> None:
            cluster.evaluators["m1"].tick({}, served)

        key, day = "m1 shop.example.org", 86400.0
        expiring = Certificate(int(clock.now() - 80 * day), int(clock.now() + 3600))
        clock.until(cluster.messages, lambda: tick({key: expiring}))
        cluster.evaluators["m1"] = Evaluator(cluster.api.clone(), cluster.settings("m1"), ["m1", "m2", "m3"])
        for served in (None, {key: None}):
            clock.run(1.0, partial(tick, served))
            assert [message.state for message in cluster.messages()] == [NotificationState.FIRING]
        clock.until(lambda: len(cluster.messages()) == 2, lambda: tick({}))  # the domain was removed
        assert cluster.messages()[1].state is NotificationState.RESOLVED


def test_unreachable_balancer_has_unknown_certificates() -> None:
    monitor = CertificateMonitor(Consul(None), {"balancers": {"lb1": "127.0.0.1"}}, PROGRAM)
    assert monitor.certificates is None
    monitor.check({"lb1 a.example": {"address": "127.0.0.1", "port": 1, "domain": "a.example"}})
    assert monitor.certificates == {"lb1 a.example": None}
    assert CertificateMonitor(Consul(None), {"balancers": {}}, PROGRAM).certificates == {}  # there is nothing to wait for


def test_tls_domains_include_wildcards_and_custom_certificates() -> None:
    routes = (
        make_route(domain="*.a.org", custom_certificate="digest"),
        *(make_route(domain=name) for name in ("*.a.org", "b.org", "*")),
    )
    assert tls_domains(RouteTable(routes=routes)) == {"*.a.org": True, "b.org": False}


@pytest.mark.parametrize(("domain", "expected"), [("*.a.org", Certificate(0, 0)), ("192.0.2.1", None)])
def test_rejected_handshake_means_no_certificate_for_a_domain(domain: str, expected: Certificate | None) -> None:
    monitor = CertificateMonitor(Consul(None), {"balancers": {}}, PROGRAM)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(60)
        pool.submit(monitor.check, {"place": {"address": "127.0.0.1", "port": server.getsockname()[1], "domain": domain}})
        with server.accept()[0] as client:
            assert b"*.a.org" not in client.recv(65536)
            client.sendall(bytes.fromhex("15030300020250"))  # TLS alert: internal error
    assert monitor.certificates == {"place": expected}


@pytest.mark.parametrize(
    ("served", "seconds"),
    [
        (Certificate(0, 0), 300),
        (Certificate(1, 150, custom=True), 300),
        (Certificate(1, 900, custom=True), 3600),
        (None, 3600),
    ],
)
def test_missing_or_expiring_certificate_is_rechecked_sooner(served: Certificate | None, seconds: int) -> None:
    assert next_check_delay({"lb1 a.org": served}, warning=100, now=100) == seconds
