"""Test the preparation of the backup server's directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nexus_agents.__main__ import main
from tests.support.hosts.script_host import USER


def prepare(directory: Path, user: str) -> int:
    return main(["backup-directory", str(directory), user, f"{directory}.record"])


def test_directory_is_private_recorded_once_and_free_of_partial_uploads(tmp_path: Path) -> None:
    directory = tmp_path / "disk/backups"
    assert prepare(directory, USER) == 0
    for name in ("ab", "cd.rest-server-temp123"):
        (directory / name).touch()
    assert prepare(directory, USER) == 0
    assert (directory.stat().st_mode & 0o777, [path.name for path in directory.iterdir()]) == (0o700, ["ab"])
    assert Path(f"{directory}.record").read_text() == f"{directory}\n"


def test_directory_with_other_files_is_not_taken_over(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "disk/photos").mkdir(parents=True)
    result = prepare(tmp_path / "disk", "daemon")
    assert (result, "contains photos" in capsys.readouterr().err) == (1, True)
    assert ((tmp_path / "disk").owner(), (tmp_path / "disk").stat().st_mode & 0o777) == (USER, 0o755)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing owners requires root")
def test_copied_repositories_are_adopted_without_following_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")  # no program of the host is involved
    repository = tmp_path / "backups/volume-db"
    (repository / "keys").mkdir(parents=True)
    (repository / "config").touch()
    (repository / "link").symlink_to(tmp_path)
    assert prepare(repository.parent, "daemon") == 0
    assert ((repository / "config").owner(), tmp_path.owner()) == ("daemon", USER)
