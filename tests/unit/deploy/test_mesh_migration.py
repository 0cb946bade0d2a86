"""Tests for the step of the upgrade that redirects the names of old instances."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from fabfile.common.scripts import load_python_script


def test_open_hosts_file_gets_the_service_addresses(tmp_path: Path) -> None:
    """A bind mount, like an open file, would not see a file that replaces it."""
    others = "127.0.0.1\tlocalhost\n10.0.0.9\tdb\t# extra_hosts\n   \n10.0.0.3\tgone gone.service.consul\n"
    path = tmp_path / "web.hosts"
    path.write_text(f"192.168.100.200\tdb db.service.consul\n10.0.0.2\tdb db.service.consul\n{others}")
    program = f"{load_python_script('redirect_hosts_files')}\nmain({str(tmp_path)!r}, {{'db': '10.77.240.1'}})"
    with path.open() as mounted:
        for _ in range(2):
            subprocess.run([sys.executable, "-IS", "-c", program], check=True)
        first, second, rest = mounted.read().split("\n", 2)
    assert first.split() == second.split() == ["10.77.240.1", "db", "db.service.consul"]
    assert rest == others
