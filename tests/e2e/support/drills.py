"""Run drills and power off hosts."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from typing import Any

from fabfile.lab import compose
from tests.e2e.support.lab import Lab


def run_drill(lab: Lab, name: str, *args: str, code: int = 0) -> dict[str, Any]:
    """Run `inv chaos.NAME`, check its exit code (0 means PASS), and return the drill's record."""
    result = lab.inv(f"chaos.{name}", "--yes", "--json", *args, timeout=400)
    assert result.returncode == code, result.stderr + result.stdout[:2000]
    return dict(json.loads(result.stdout))


def power_off(lab: Lab, host: str) -> Callable[[], object]:
    """Kill the host's container. Returns a function that starts it again."""
    subprocess.run(["docker", "kill", compose.container_name(host)], check=True, capture_output=True)
    return lambda: subprocess.run(["docker", "start", compose.container_name(host)], check=True, capture_output=True)
