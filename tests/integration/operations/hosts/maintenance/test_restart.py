"""Tests for `host.restart`: one host at a time, under the cluster lock, with quorum and health checks.

These cases need a real Caddy. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

from fabfile.session.ssh.host_call import call
from nexus_agents.protocol import calls
from nexus_agents.protocol.call_messages import LocalSocket
from tests.support.caddy.binaries import newest_in_cache
from tests.support.caddy.server import running_balancer
from tests.support.hosts.local_calls import local_remote
from tests.support.messages import make_route


def test_caddy_check_passes_only_with_agent_routes(tmp_path: Path) -> None:
    """A real Caddy starts with a configuration that lacks them."""

    def has_routes() -> bool:
        return call(local_remote(), calls.CHECK_CADDY_ROUTES, LocalSocket(str(tmp_path / "admin.sock")))

    assert has_routes() is False
    (tmp_path / "bin").mkdir()  # Caddy stores its certificates in a directory named like its binary
    with running_balancer(newest_in_cache(tmp_path / "bin"), tmp_path, {"email": None, "internal": True}) as balancer:
        assert has_routes() is False
        balancer.publish([make_route(domain="web.test")], ("127.0.0.1", 9))
        assert has_routes() is True
