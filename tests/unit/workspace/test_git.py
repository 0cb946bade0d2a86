"""Test reading the Git commit of the directory that contains hosts.yml."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.config.model.record import Commit
from fabfile.workspace.git import read_commit


def test_commit_is_marked_if_a_listed_file_is_modified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other files are ignored. Without a commit, the result is None."""
    monkeypatch.setattr("fabfile.workspace.git._GIT_TIMEOUT", 60)

    def git(*args: str) -> str:
        argv = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@b", *args]
        return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()

    assert read_commit(tmp_path, ("hosts.yml",)) is None
    git("init", "-q")
    assert read_commit(tmp_path, ("hosts.yml",)) is None
    for name in ("hosts.yml", "other"):
        (tmp_path / name).write_text("a")
    git("add", ".")
    git("commit", "-qm", "a")
    (tmp_path / "other").write_text("b")
    head = git("rev-parse", "--short=12", "HEAD")
    assert read_commit(tmp_path, ("hosts.yml", "services.yml")) == Commit(id=head)
    (tmp_path / "hosts.yml").write_text("b")
    assert read_commit(tmp_path, ("hosts.yml", "services.yml")) == Commit(id=head, is_dirty=True)
