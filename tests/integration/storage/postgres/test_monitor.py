"""remote_agents/postgres/member_monitor.py, in a process of its own because it reads the environment when it is imported."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from fabfile.common.resources import REMOTE_DIR

_IMPORT = "import sys; sys.modules['psycopg2'] = object(); from member_monitor import *"  # only the image has the driver
_VARIABLES = ("NEXUS_SERVICE", "NEXUS_PG_NAME", "NEXUS_PG_GENERATION", "NEXUS_PG_ADMIN_PASSWORD")


@pytest.mark.parametrize(
    ("seed", "status", "remains"),
    [
        ("single", "role='leader', is_ready=True, is_paused=True", True),
        ("single", "role='waiting'", True),
        ("single", "role='leader', is_ready=True", False),
        ("single", "role='standby', is_ready=True, is_paused=True", False),
        ("7", "role='leader', is_ready=True", True),
    ],
)
def test_seed_of_a_shrink_ends_when_replication_continues(seed: str, status: str, remains: bool, tmp_path: Path) -> None:
    (file := tmp_path / ".nexus-seed").write_text(f"{seed}\n")
    env = {**dict.fromkeys(_VARIABLES, "1"), "NEXUS_PG_VOLUME": str(tmp_path)}
    argv = [sys.executable, "-B", "-c", f"{_IMPORT}; Monitor().report(Status({status}))"]
    subprocess.run(argv, cwd=REMOTE_DIR / "postgres", env=env, check=True)
    assert file.exists() == remains
