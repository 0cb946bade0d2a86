"""Test how scripts/network.sh passes the private key to `wg`."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.fake_programs import script_file


@pytest.mark.parametrize("key", ["secret\n", "", None])
def test_key_reaches_wg_only_through_a_pipe_and_only_if_present(tmp_path: Path, key: str | None) -> None:
    """AppArmor's profile of `wg` denies the key's file, even if it is reopened as /dev/stdin."""
    received = tmp_path / "received"
    (tmp_path / "mesh.peers").touch()
    if key is not None:
        (tmp_path / "secret-mesh-key").write_text(key)
    (tmp_path / "wg").write_text(f'#!/bin/sh\n[ "$1" = show ] || {{ [ -p /dev/stdin ] && cat "$4" >{received}; }}\n')
    (tmp_path / "wg").chmod(0o755)
    argv = ["sh", str(script_file("network", tmp_path, tmp_path)), "reload", "10.77.1.1", "10.77.0.0/16", "w1"]
    result = subprocess.run(argv, env={"CONFIGURATION_DIRECTORY": str(tmp_path)}, capture_output=True, check=False)
    assert (result.returncode == 0, received.read_text() if received.exists() else None) == (bool(key), key or None)
