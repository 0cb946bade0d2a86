"""Test reading the Git commit of a project, and comparing it with the deployed one."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.config.model.ancestry import Ancestry
from fabfile.session.workspace.git import compare_commits, read_commit, read_label
from nexus_agents.protocol.application_record import Commit


@pytest.fixture(autouse=True)
def _long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fabfile.session.workspace.git._GIT_TIMEOUT", 60)


def git(directory: Path, *args: str) -> str:
    argv = ["git", "-C", str(directory), "-c", "user.name=a", "-c", "user.email=a@b", *args]
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()


def head_of(directory: Path) -> Commit:
    found = read_commit(directory)
    assert found
    return found


def commit(directory: Path, message: str) -> Commit:
    (directory / f"{message}.txt").write_text(message)
    git(directory, "add", "--all")
    git(directory, "commit", "-q", "-m", message)
    return head_of(directory)


def clone(origin: Path, name: str, *options: str) -> Path:
    git(origin.parent, "clone", "-q", *options, origin.as_uri(), name)
    return origin.parent / name


def compare(directory: Path, deployed: Commit | None) -> Ancestry:
    return compare_commits(directory, read_commit(directory), deployed)


@pytest.fixture
def origin(tmp_path: Path) -> Path:
    git(tmp_path, "init", "-q", "origin")
    for message in "ab":
        commit(tmp_path / "origin", message)
    return tmp_path / "origin"


def test_commit_is_marked_if_a_listed_file_is_modified(tmp_path: Path) -> None:
    """Other files are ignored. Without a commit, the result is None."""
    assert (read_commit(tmp_path), read_label(tmp_path)) == (None, "")
    git(tmp_path, "init", "-q")
    assert (read_commit(tmp_path), read_label(tmp_path)) == (None, "")
    for name in ("hosts.yml", "other"):
        (tmp_path / name).write_text("a")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-qm", "a")
    (tmp_path / "other").write_text("b")
    head = git(tmp_path, "rev-parse", "--short=12", "HEAD")
    assert read_label(tmp_path, ("hosts.yml",)) == head
    (tmp_path / "hosts.yml").write_text("b")
    assert read_label(tmp_path, ("hosts.yml",)) == f"{head}+"


def test_checkout_is_behind_whether_or_not_it_has_fetched(origin: Path) -> None:
    old, deployed = clone(origin, "old"), commit(origin, "c")
    assert compare(old, deployed) is Ancestry.BEHIND
    git(old, "fetch", "-q")
    assert compare(old, replace(deployed, ancestors=())) is Ancestry.BEHIND  # more commits than a record lists
    git(old, "merge", "-q", "--ff-only")
    assert compare(old, deployed) is Ancestry.CURRENT
    ahead = commit(old, "d")
    assert compare(old, deployed) is compare_commits(old, replace(ahead, ancestors=()), deployed) is Ancestry.CURRENT


def test_checkout_with_other_commits_has_diverged(origin: Path) -> None:
    other, deployed = clone(origin, "other"), commit(origin, "c")
    commit(other, "d")
    assert compare(other, deployed) is Ancestry.DIVERGED
    git(other, "fetch", "-q")
    assert compare(other, deployed) is Ancestry.DIVERGED


def test_another_repository_is_unrelated(origin: Path) -> None:
    other, deployed = clone(origin, "other"), head_of(origin)
    git(other, "checkout", "-q", "--orphan", "other")
    commit(other, "c")
    assert compare(other, deployed) is Ancestry.UNRELATED
    assert compare(other, head_of(clone(origin, "ci", "--depth=1")).following(deployed)) is Ancestry.UNRELATED


def test_shallow_clones_know_the_order_of_earlier_deploys(origin: Path) -> None:
    """CI may run the job of an older commit again."""
    jobs, deployed = list[Path](), None
    for name in "cde":
        commit(origin, name)
        jobs.append(clone(origin, name, "--depth=1"))
        assert not compare(jobs[-1], deployed).is_outdated
        deployed = head_of(jobs[-1]).following(deployed)
    assert [compare(job, deployed) for job in jobs] == [Ancestry.BEHIND, Ancestry.BEHIND, Ancestry.CURRENT]
    reverted = head_of(jobs[1]).following(deployed)  # the operator accepted the risk
    assert [compare(job, reverted) for job in jobs] == [Ancestry.BEHIND, Ancestry.CURRENT, Ancestry.CURRENT]
    assert head_of(origin).following(reverted) == head_of(origin)


def test_shallow_clone_of_the_previous_commit_is_behind(origin: Path) -> None:
    """CI may finish the job of the newer commit first."""
    slow = clone(origin, "slow", "--depth=1")
    commit(origin, "c")
    assert compare(slow, head_of(clone(origin, "fast", "--depth=1"))) is Ancestry.BEHIND


def test_nothing_is_known_without_git(origin: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deployed = head_of(origin)
    assert compare(origin, None) is Ancestry.UNKNOWN
    monkeypatch.setenv("PATH", "")
    assert (read_commit(origin), compare(origin, deployed)) == (None, Ancestry.UNKNOWN)


@pytest.mark.parametrize("hostile", ["--help", "HEAD@{1}", "a\0", "abc\n", ""])
def test_deployed_id_that_is_not_hexadecimal_is_ignored(origin: Path, hostile: str) -> None:
    assert compare(origin, Commit(id=hostile, ancestors=(head_of(origin).id,))) is Ancestry.UNKNOWN
