"""The backups that `init` schedules. Each generated file is parsed as a deploy would parse it.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.onboarding.init.databases import REDIS


@pytest.mark.parametrize(("status", "code"), [("ok", 0), ("err", 1)])
def test_redis_restore_requires_a_successful_rewrite(tmp_path: Path, status: str, code: int) -> None:
    client = f"client() {{ echo aof_rewrite_in_progress:0; echo aof_last_bgrewrite_status:{status}; }}\n"
    *shell, script = REDIS.keys["restore"]
    script = client + script.replace("redis-cli", "client").replace("/data/", "")
    assert subprocess.run([*shell, script], cwd=tmp_path, input=b"", check=False).returncode == code
