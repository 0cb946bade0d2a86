"""Tests for the probes, against the oldest supported Caddy and the default one."""

from __future__ import annotations

import json

import pytest

from nexus_agents.protocol.routes import Route
from nexus_agents.records.probes import has_certificate, responds
from tests.support.caddy.binaries import caddy_binary
from tests.support.caddy.server import running_balancer
from tests.support.local_servers import wait

from .conftest import APP


@pytest.mark.slow
@pytest.mark.parametrize("version", ["2.6.2", "2.11.2"])
def test_probes_observe_caddy_without_being_logged(version: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = tmp_path_factory.mktemp("caddy")
    log = directory / "b1/access.log"
    with running_balancer(caddy_binary(version, directory), log.parent, {"internal": True}) as caddy:
        assert has_certificate(caddy.bind, caddy.https, APP) is False
        caddy.publish([Route(service="web", domain=domain, maintenance=True) for domain in (APP, "*.other.test", "*")])
        assert responds(caddy.bind, caddy.http)
        wait(lambda: all(has_certificate(caddy.bind, caddy.https, domain) for domain in (APP, "*.other.test")))
        assert has_certificate(caddy.bind, caddy.https, "unknown.test") is False
        caddy.request(APP)
        wait(lambda: log.exists() and "GET" in log.read_text())
    assert [json.loads(line)["request"]["method"] for line in log.read_text().splitlines()] == ["GET"]
    assert not responds(caddy.bind, caddy.http)
