"""Tests for scripts/host/backup-directory.sh."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from fabfile.common.scripts import load_shell_script
from tests.support.hosts.script_host import USER


def prepare(directory: Path, user: str) -> subprocess.CompletedProcess[str]:
    argv = ["sh", "-c", load_shell_script("backup-directory"), "sh", str(directory), user, f"{directory}.record"]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def test_directory_is_private_recorded_once_and_free_of_partial_uploads(tmp_path: Path) -> None:
    directory = tmp_path / "disk/backups"
    assert prepare(directory, USER).returncode == 0
    for name in ("ab", "cd.rest-server-temp123"):
        (directory / name).touch()
    assert prepare(directory, USER).returncode == 0
    assert (directory.stat().st_mode & 0o777, [path.name for path in directory.iterdir()]) == (0o700, ["ab"])
    assert Path(f"{directory}.record").read_text() == f"{directory}\n"


def test_directory_with_other_files_is_not_taken_over(tmp_path: Path) -> None:
    (tmp_path / "disk/photos").mkdir(parents=True)
    result = prepare(tmp_path / "disk", "daemon")
    assert (result.returncode, "contains photos" in result.stderr) == (1, True)
    assert ((tmp_path / "disk").owner(), (tmp_path / "disk").stat().st_mode & 0o777) == (USER, 0o755)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing owners requires root")
def test_copied_repositories_are_adopted_without_following_links(tmp_path: Path) -> None:
    repository = tmp_path / "backups/volume-db"
    (repository / "keys").mkdir(parents=True)
    (repository / "config").touch()
    (repository / "link").symlink_to(tmp_path)
    assert prepare(repository.parent, "daemon").returncode == 0
    assert ((repository / "config").owner(), tmp_path.owner()) == ("daemon", USER)
