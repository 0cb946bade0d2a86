"""Test the translation of container options to `docker run` flags.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.unit.agents.worker.units.test_docker_flags import CASES


@pytest.mark.skipif(not shutil.which("docker"), reason="the Docker client is not installed")
def test_docker_run_help_lists_every_flag() -> None:
    """This needs only the client, not a running daemon."""
    help_text = subprocess.run(["docker", "run", "--help"], capture_output=True, text=True, check=False).stdout.split()
    used = {arg for _, flags in CASES.values() for arg in flags if arg.startswith("--")}
    assert {flag for flag in used if flag not in help_text} == set()
