"""The operator's side works on macOS, and the hosts' side on Python 3.10. These tests reproduce the differences.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR


@pytest.mark.slow
def test_operator_code_type_checks_for_macos(tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "mypy", "--platform", "darwin", "--cache-dir", str(tmp_path)]
    result = subprocess.run(argv, cwd=RESOURCES_DIR, capture_output=True, text=True, check=False)
    assert "source files" in result.stdout, result.stderr
    errors = [line for line in result.stdout.splitlines() if ": error:" in line]
    assert [line for line in errors if not line.startswith("remote_agents/") or "/protocol/" in line] == []


def test_host_code_type_checks_for_the_oldest_supported_python(tmp_path: Path) -> None:
    """The agents run on the Python of the hosts' distribution, which is older than the one that runs these tests."""
    argv = [sys.executable, "-m", "mypy", "--python-version", "3.10", "--cache-dir", str(tmp_path), "remote_agents"]
    result = subprocess.run(argv, cwd=RESOURCES_DIR, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
