"""Test a service's unit and environment file by parsing them as systemd and Docker do. No value may be interpreted.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from nexus_agents.worker.units.service import render_unit
from tests.support.systemd import verify_unit
from tests.unit.agents.worker.units.test_service import spec


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not installed")
@pytest.mark.parametrize("path", ["/home/a b/c", "/home/a:b:/c", "/home/100%d/%h", "/home/$HOME/é;#"])
def test_systemd_parses_home_path_literally(path: str, tmp_path: Path) -> None:
    """systemd prints a path that it rejects, so prefixing the path with `x` reveals how it was parsed."""
    text = render_unit(spec(command=("/bin/true",), home_paths=(path,), working_dir="/home/a", user="root:root"))
    assert verify_unit(tmp_path, text) == ""
    assert f"path is not absolute, ignoring: x{path}\n" in verify_unit(tmp_path, text.replace('Paths="', 'Paths="x'))
