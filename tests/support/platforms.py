"""Run the tests without a lab on macOS, where the tests of code that needs Linux are skipped."""

from __future__ import annotations

import os
import platform
import resource
import shutil
import tempfile
import time

import pytest

IS_LINUX = platform.system() == "Linux"
SKIP_REASON = "requires Linux"
TRUE = shutil.which("true") or "/usr/bin/true"  # macOS has no /bin/true


def skip_unless_linux() -> None:
    """Skip the current test, like the `linux` marker. For helpers that run a host's scripts or binaries."""
    if not IS_LINUX:
        pytest.skip(SKIP_REASON)


def prepare_macos() -> None:
    """Remove the differences that would fail otherwise portable tests."""
    # The default directory is behind a symlink, and too long for socket paths, which have at most 104 bytes.
    os.environ["TMPDIR"] = tempfile.tempdir = os.path.realpath("/tmp")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 1024), hard))
    vars(time).setdefault("CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # the agents' clock
