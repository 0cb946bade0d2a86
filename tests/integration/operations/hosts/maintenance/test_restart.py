"""Tests for `host.restart`: one host at a time, under the cluster lock, with quorum and health checks.

These cases need a real Caddy. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from fabfile.common.scripts import load_python_script
from tests.support.caddy.binaries import newest_in_cache
from tests.support.caddy.server import running_balancer
from tests.support.messages import make_route


def test_caddy_check_passes_only_with_agent_routes(tmp_path: Path) -> None:
    """A real Caddy starts with a configuration that lacks them."""

    def has_routes() -> str:
        text = f"{load_python_script('check_caddy_routes')}\nmain({str(tmp_path / 'admin.sock')!r})\n"
        return subprocess.run([sys.executable, "-I", "-"], input=text, text=True, capture_output=True, check=True).stdout

    assert has_routes() == "no\n"
    (tmp_path / "bin").mkdir()  # Caddy stores its certificates in a directory named like its binary
    with running_balancer(newest_in_cache(tmp_path / "bin"), tmp_path, {"email": None, "internal": True}) as balancer:
        assert has_routes() == "no\n"
        balancer.publish([make_route(domain="web.test")], ("127.0.0.1", 9))
        assert has_routes() == "yes\n"
