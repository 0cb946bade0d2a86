"""Test that root does not mount a host path through a symlink that a service may have created."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from nexus_agents.__main__ import main
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.worker.exec_command import CommandRunner
from nexus_agents.worker.units.service import AGENTS_COMMAND, render_unit
from nexus_agents.worker.volumes import host_paths
from nexus_agents.worker.volumes.setup_unit import render_volumes_unit
from tests.unit.agents.worker.units.test_service import argv, required_binds, values
from tests.unit.agents.worker.volumes.test_mounts import spec


def can_start(source: Path | str) -> bool:
    """Run the last command of the volumes unit."""
    line = values(render_volumes_unit(spec(VolumeMount(source=str(source), target="/x"))) or "", "ExecStart")[-1]
    return main(argv(line)[len(AGENTS_COMMAND) :]) == 0


def test_symlink_in_host_path_prevents_start(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "real/sub").mkdir(parents=True)
    (tmp_path / "link").symlink_to("real")
    assert [can_start(tmp_path / name) for name in ("real/sub", "link", "link/sub")] == [True, False, False]
    assert f"'{tmp_path}/link' is a symlink" in capsys.readouterr().err
    with pytest.raises(OSError, match="is a symlink"):
        CommandRunner(spec(VolumeMount(source=f"{tmp_path}/link", target="/x"), image="x"), "w1", None, "").run(["true"])


@pytest.mark.parametrize(("directory", "trusted"), [("/dev/disk/by-id", True), ("/dev/shm", False), ("/dev/shm/app", False)])
def test_shared_memory_is_not_a_system_directory(directory: str, trusted: bool) -> None:
    assert bool(host_paths.TRUSTED_DIRS.fullmatch(directory)) is trusted


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create trusted links")
def test_only_root_owned_links_in_system_directories_are_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert can_start("/var/run/docker.sock")
    monkeypatch.setattr(host_paths, "TRUSTED_DIRS", re.compile(re.escape(str(tmp_path))))
    (tmp_path / "data").mkdir()
    links = {"good": "data/../data", "user": "data", "data/bad": "/etc", "via": f"{tmp_path}/good/bad", "loop": "loop"}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    os.lchown(tmp_path / "user", 1000, 1000)
    assert [name for name in links if can_start(tmp_path / name)] == ["good"]


def test_home_path_inside_volume_is_not_mounted_again() -> None:
    text = render_unit(
        spec(VolumeMount(source="/home/a/site", target="/home/a/site"), home_paths=("/home/a/site/src", "/home/a/site2"))
    )
    assert [bind for bind in required_binds(text) if "/home" in bind] == ['"/home/a/site2"']
