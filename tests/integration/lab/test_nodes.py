"""The lab's Compose file, known_hosts, image recipe and apt mirrors.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import compose, keys


def test_key_is_created_once_and_is_private(tmp_path: Path) -> None:
    """A lost public key is derived again."""
    first = keys.ensure_key(tmp_path)
    keys.key_file(tmp_path).with_suffix(".pub").unlink()
    assert keys.ensure_key(tmp_path) == first
    assert first.startswith("ssh-ed25519 ")
    assert keys.key_file(tmp_path).stat().st_mode & 0o777 == 0o600


def test_restore_power_starts_the_container_and_ignores_local_modules(tmp_path: Path) -> None:
    (tmp_path / "random.py").write_text("raise SystemExit(1)")
    (tmp_path / "docker").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/called\n')
    (tmp_path / "docker").chmod(0o755)
    request_file = tmp_path / "m1.json"
    request_file.write_text(json.dumps({"host": "m1", "until": 0}))
    argv = [
        sys.executable,
        "-I",
        str(RESOURCES_DIR / "fabfile/lab/restore_power.py"),
        str(request_file),
        compose.container_name("m1"),
    ]
    subprocess.run(argv, cwd=tmp_path, env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, check=True, timeout=20)
    assert (tmp_path / "called").read_text() == f"start {compose.container_name('m1')}\n"
    assert not request_file.exists()
