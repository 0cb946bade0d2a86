"""Lend this machine's Python to a Debian 13 container, whose own is too old for the toolkit."""

import sys
from pathlib import Path

import pytest

EXECUTABLE = Path(sys.executable).resolve()


def volume() -> str:
    """Return the Docker volume that provides `EXECUTABLE`. Skips the test if this Python is a part of the system."""
    prefix = Path(sys.base_prefix).resolve()
    if str(prefix) in ("/", "/usr", "/usr/local"):
        pytest.skip("Debian 13's Python is too old, and this machine's cannot be mounted separately from its system")
    return f"{prefix}:{prefix}:ro"
