"""The Debian release of the lab's nodes: options, mirror selection, images and the Compose file.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fabfile.lab import apt, node_image
from fabfile.lab.engine import Engine


@pytest.mark.parametrize("exit_code", [0, 1])
def test_nodes_are_debian_on_ubuntu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exit_code: int) -> None:
    """If mmdebstrap fails, Docker builds the image."""
    calls = tmp_path / "calls"
    for name, body in {"mmdebstrap": f'echo "$*" >>{calls}; exit {exit_code}', "docker": f"cat >>{calls}"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(apt, "read_os_release", lambda: {"ID": "ubuntu", "VERSION_CODENAME": "noble"})
    monkeypatch.setattr(node_image, "_DEBIAN_KEYRING", tmp_path)
    node_image.ensure_node_image(Engine(os.environ, "x86_64"), tmp_path, print)
    assert " bookworm -\n" in calls.read_text()
    assert ("FROM debian:12\n" in calls.read_text()) == bool(exit_code)
