"""The counterpart of tests/unit/test_portability.py: the cases that need real processes."""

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
