"""The operator's side works on macOS. These tests run on Linux too, and reproduce the differences that matter.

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
