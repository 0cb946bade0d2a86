"""Tests of HTTPS upstreams with both supported Caddy versions."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fabfile.config.services.parser import parse_services
from fabfile.session.workspace.vault import pki
from nexus_agents.protocol.routes import Route
from tests.support.caddy.binaries import free_ports
from tests.support.caddy.config_reader import deployed_routes
from tests.support.caddy.server import Balancer, echo_instance

NAMES = ("a.test", "b.test")


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a certificate for an unrelated name, issued by an untrusted CA."""
    pair, path = (
        pki.issue_certificate(pki.create_authority("own"), ("elsewhere.test",)),
        tmp_path_factory.mktemp("own") / "own.pem",
    )
    path.write_text(f"{pair.cert}\n{pair.key}")
    return path


def make_routes(**keys: Any) -> list[Route]:
    service = {"command": "run", "port": 1, "scheme": "https", "check": "/up", "domain": list(NAMES), **keys}
    return deployed_routes(parse_services(json.dumps({"services": {"web": service}}), Path("services.yml")))


def test_upstream_receives_the_requested_domain_as_sni_and_host(balancer: Balancer, certificate: Path) -> None:
    with echo_instance(certificate, NAMES) as upstream:
        balancer.publish(make_routes(), upstream)
        for name in NAMES:
            for method in ("GET", "POST"):
                echoed = balancer.request(name, "/x?y", method, headers={"Host": f"{name}:8443"}).echoed
                assert (echoed["asked_for"], echoed["headers"]["Host"], echoed["path"]) == (name, f"{name}:8443", "/x?y")
                assert echoed["headers"]["X-Forwarded-Proto"] == "https"


def test_dead_instance_fails_no_request(balancer: Balancer, certificate: Path) -> None:
    dead = ("127.0.0.1", free_ports(1)[0])
    with echo_instance(certificate) as healthy:
        balancer.publish(make_routes(), healthy, dead)
        assert {balancer.request("a.test").status for _ in range(12)} == {200}


def test_https_scheme_of_a_route_applies_only_to_its_port(balancer: Balancer, certificate: Path) -> None:
    with echo_instance(certificate) as secured, echo_instance() as plain:
        port = secured[1]
        routes = make_routes(scheme="http", ports=[port], routes=[{"domain": "own.test", "port": port, "scheme": "https"}])
        balancer.publish(routes, plain)
        assert balancer.request("own.test").echoed["asked_for"] == "own.test"
        assert balancer.request("a.test").echoed["asked_for"] is None
