"""Check unit files with this machine's systemd."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def verify_unit(directory: Path, text: str) -> str:
    """Return the messages of `systemd-analyze verify` about the unit, or "" if it is valid."""
    unit = directory / "nexus-svc-web.service"
    unit.write_text(text)
    scope = "--user" if os.geteuid() else "--system"  # the system manager may have to create /run/systemd
    argv = ["systemd-analyze", scope, "verify", "--man=no", str(unit)]
    env = {**os.environ, "LC_ALL": "C.UTF-8", "XDG_RUNTIME_DIR": str(directory)}
    stderr = subprocess.run(argv, capture_output=True, text=True, check=False, env=env).stderr
    return "".join(line for line in stderr.splitlines(keepends=True) if unit.name in line)
