"""Tests for scripts/generation.sh, run on a temporary root."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.script_host import SCRIPTS, SHELLS, call, state_dir

pytestmark = [
    pytest.mark.parametrize("shell", SHELLS),
    pytest.mark.skipif(shutil.which("flock") is None, reason="flock is not installed"),
]
SCRIPT = SCRIPTS / "generation.sh"


@pytest.mark.parametrize(
    ("links", "lines"),
    [
        ({}, ("current -",)),
        ({"current": "a1"}, ("current a1",)),
        ({"current": "a1", "pending": "b2"}, ("current a1", "pending b2")),
    ],
)
def test_current_and_pending_generations_are_reported(
    shell: str, tmp_path: Path, links: dict[str, str], lines: tuple[str, ...]
) -> None:
    state_dir(tmp_path).mkdir(parents=True)
    for name, generation_id in links.items():
        (state_dir(tmp_path) / name).symlink_to(f"generations/{generation_id}")
    assert call(shell, SCRIPT, tmp_path, 1).lines == lines


def test_running_apply_is_reported_after_timeout(shell: str, tmp_path: Path) -> None:
    state_dir(tmp_path).mkdir(parents=True)
    lock = state_dir(tmp_path) / ".apply.lock"
    with subprocess.Popen(["flock", str(lock), "sleep", "60"]) as apply:
        try:
            while subprocess.run(["flock", "-n", str(lock), "true"], check=False).returncode == 0:
                pass
            assert call(shell, SCRIPT, tmp_path, 0).lines == ("running yes",)
        finally:
            apply.terminate()
