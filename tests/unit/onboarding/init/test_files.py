"""Writing a project without overwriting anything."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from fabfile.common.refusals import Refusal
from fabfile.onboarding.init.files import plan_ignore_files, writing
from fabfile.onboarding.init.model import FileChange
from tests.support.refusals import refused


def test_broken_link_is_not_followed_and_earlier_changes_are_undone(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    (tmp_path / "ignore").write_text("old")
    changes = [FileChange("hello/index.html", "x"), FileChange("ignore", "x", append=True), FileChange("link", "x")]
    with refused(Refusal.FILE_EXISTS, naming="link"), writing(tmp_path, changes):
        pass
    assert {path.name for path in tmp_path.iterdir()} == {"link", "ignore"}
    assert (tmp_path / "ignore").read_text() == "old"


def test_interrupt_removes_the_files(tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt), writing(tmp_path, [FileChange("hosts.yml", "x")]):
        raise KeyboardInterrupt
    assert not list(tmp_path.iterdir())


def test_linked_ignore_file_is_left_to_the_operator(tmp_path: Path) -> None:
    (tmp_path / "shared").write_text("old")
    (tmp_path / ".gitignore").symlink_to("shared")
    changes, [step] = plan_ignore_files(tmp_path, {".gitignore": [".nexus/"]})
    assert not changes
    assert ".nexus/" in step
    with pytest.raises(OSError, match="symbolic link"), writing(tmp_path, [FileChange(".gitignore", "x", append=True)]):
        pass
    assert (tmp_path / "shared").read_text() == "old"


@pytest.mark.parametrize(("text", "count"), [("/.nexus\r\n", 0), (".*\n", 0), ("# .nexus\n", 1), (".nexus\n!.nexus\n", 1)])
def test_pattern_is_added_unless_it_is_in_effect(tmp_path: Path, text: str, count: int) -> None:
    (tmp_path / ".dockerignore").write_text(text)
    assert len(plan_ignore_files(tmp_path, {".dockerignore": [".nexus"]})[0]) == count


@pytest.mark.parametrize("text", [".env/", ".env/*", "./.env", " .env", "/.env", ".env*"])
def test_git_ignores_dotenv_afterwards(tmp_path: Path, text: str) -> None:
    (tmp_path / ".gitignore").write_text(text)
    (tmp_path / ".env").touch()
    patterns = {".gitignore": [".nexus/", ".env"]}
    with writing(tmp_path, plan_ignore_files(tmp_path, patterns)[0]):
        subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
        subprocess.run(["git", "check-ignore", "-q", ".env"], cwd=tmp_path, check=True)
    assert plan_ignore_files(tmp_path, patterns) == ([], [])
