"""Test that root does not mount a host path through a symlink that a service may have created.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.worker.exec_command import CommandRunner
from tests.unit.agents.worker.volumes.test_mounts import spec


@pytest.mark.linux
def test_one_off_container_does_not_start_without_shared_mount(tmp_path: Path) -> None:
    (tmp_path / "share").mkdir()
    container = spec(VolumeMount(source=f"{tmp_path}/share", target="/x", shared=True), image="x")
    with pytest.raises(OSError, match="share is not mounted on this host"):
        CommandRunner(container, "w1", None, "").run(["true"])
