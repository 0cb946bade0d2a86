"""Restore lab hosts to their state before the first deploy. This is never part of a measured time."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fabfile.common.errors import NexusError, RefusedError
from fabfile.common.refusals import Refusal
from tests.bench.harness.targets import Target, is_loopback, ssh_argv

_SCRIPT = Path(__file__).parent / "peers" / "wipe.sh"


def wipe(targets: Iterable[Target]) -> None:
    """Wipe hosts in parallel. Raises RefusedError for a non-loopback address, and NexusError if a host fails."""
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(_wipe_one, targets))


def _wipe_one(target: Target) -> None:
    if not is_loopback(target.ssh):
        raise RefusedError(Refusal.NOT_A_LAB, f"refusing to wipe {target.name} ({target.ssh}): it is not a lab host")
    argv = [*ssh_argv(target), *(["sudo", "-n"] if target.sudo else []), "sh", "-s"]
    result = subprocess.run(argv, input=_SCRIPT.read_bytes(), capture_output=True, check=False, timeout=120)
    if result.returncode != 0:
        lines = result.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {result.returncode}"]
        raise NexusError(f"wiping {target.name} failed: {lines[-1]}")
