"""Tests for the built-in `${GIT_COMMIT}` variable, compared with real Git."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.session.workspace.services_file import parse_services_text
from tests.unit.session.workspace.test_git import commit, git


@pytest.fixture(autouse=True)
def _empty_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GIT_COMMIT", raising=False)
    git(tmp_path, "init", "-q")


def version(directory: Path) -> str:
    text = "services: {web: {command: run, env: {VERSION: '${GIT_COMMIT}'}}}"
    [web] = parse_services_text(text, directory / "services.yml")
    return web.env["VERSION"]


def test_worktree_inside_the_checkout_has_its_own_commit(tmp_path: Path) -> None:
    commit(tmp_path, "outer")
    git(tmp_path, "worktree", "add", "-q", "inner")
    commit(tmp_path / "inner", "inner")
    (tmp_path / "inner/deploy").mkdir()
    assert version(tmp_path / "inner/deploy") == git(tmp_path / "inner", "rev-parse", "HEAD") != version(tmp_path)


def test_environment_and_dotenv_override_the_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InputError, match="GIT_COMMIT"):
        version(tmp_path)
    commit(tmp_path, "first")
    (tmp_path / ".env").write_text("GIT_COMMIT=v6")
    assert version(tmp_path) == "v6"
    monkeypatch.setenv("GIT_COMMIT", "v7")
    assert version(tmp_path) == "v7"
