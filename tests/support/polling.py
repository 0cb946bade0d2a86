"""Wait for a condition instead of sleeping."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.platforms import IS_LINUX

TIMEOUT = 60.0  # seconds; reached only by a failing test


def wait_for(condition: Callable[[], object]) -> None:
    """Poll `condition` until it is true. Fails the test after TIMEOUT."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"the condition is still false after {TIMEOUT:.0f} s"
        time.sleep(0.02)


def has_exited(pid: int) -> bool:
    """Return whether process `pid` has exited. A zombie counts as exited."""
    if not IS_LINUX:
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout
        return state.strip()[:1] in ("", "Z")
    try:
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:  # the second if it is reaped between open() and read()
        return True
