"""Tests of counting requests per service from Caddy's access log.

These cases need a real Caddy. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

from nexus_agents.balancer.traffic import TrafficCounter
from tests.support.caddy.binaries import caddy_binary
from tests.support.caddy.config_reader import SETTINGS
from tests.support.caddy.server import echo_instance, running_balancer
from tests.support.local_servers import wait
from tests.unit.agents.balancer.test_traffic import ROUTES


def test_real_access_log_is_counted_by_service(tmp_path: Path) -> None:
    """Requests that match no service, and redirects to HTTPS, are not counted."""
    caddy_path = caddy_binary("2.6.2", tmp_path)
    with (
        running_balancer(caddy_path, tmp_path / "lb", {**SETTINGS, "internal": True}) as balancer,
        echo_instance() as instance,
    ):
        balancer.publish(ROUTES, instance)
        wait(lambda: (tmp_path / "lb/access.log").exists() or balancer.request("none.test", tls=False))
        counter = TrafficCounter(str(tmp_path / "lb/access.log"), lambda: ROUTES)
        for domain, path in (("a.test", "/"), ("a.test", "/API/x?y=/"), ("a.test", "/apis"), ("b.test", "/api")):
            assert balancer.request(domain, path).status == 200
        balancer.request("a.test", "/", tls=False)
        wait(lambda: sum(entry["codes"]["2xx"] for entry in counter.stats().values()) == 4)
        stats = counter.stats()
    assert {name: entry["codes"] for name, entry in stats.items()} == {
        "web": {"2xx": 2},
        "api": {"2xx": 1},
        "other": {"2xx": 1},
    }
    assert sum(count for _, count in stats["web"]["buckets"]) == 2
