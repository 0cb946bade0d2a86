"""Test that a worker starts each job run at most once and reports its result until it is unassigned.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.worker.units.service import render_unit
from tests.support.systemd import verify_unit
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.agents.worker.test_jobs import job_spec


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not installed")
@pytest.mark.parametrize("image", [None, "r.test/job:1"])
def test_systemd_accepts_job_unit(image: str | None, tmp_path: Path) -> None:
    """systemd rejects a oneshot unit that has Restart=always."""
    text = render_unit(replace(job_spec(), image=image, command=("/bin/true",)))
    assert "Restart=no" in text.splitlines()[-4:]
    stderr = verify_unit(tmp_path, text)
    assert "Restart=" not in stderr
    assert "oneshot" not in stderr
