"""Tests for scripts/lock.sh, run on a temporary root."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.hosts.script_host import SCRIPTS, SHELLS, ScriptResult, call, state_dir

pytestmark = [
    pytest.mark.parametrize("shell", SHELLS),
    pytest.mark.skipif(shutil.which("flock") is None, reason="flock is not installed"),
]
LOCK = SCRIPTS / "lock.sh"


def take(shell: str, root: Path, lock_id: str, seconds: int = 60, operation: str = "deploy") -> ScriptResult:
    return call(shell, LOCK, root, "take", lock_id, seconds, "laptop:boot:7", "ann@laptop", operation)


def release(shell: str, root: Path, lock_id: str) -> ScriptResult:
    return call(shell, LOCK, root, "release", lock_id)


def test_free_lock_is_taken_in_private_state_directory(shell: str, tmp_path: Path) -> None:
    assert take(shell, tmp_path, "a").lines == ("taken a",)
    assert state_dir(tmp_path).stat().st_mode & 0o777 == 0o700


def test_lock_file_records_owner_operation_and_expiry(shell: str, tmp_path: Path) -> None:
    before = int(time.time())
    take(shell, tmp_path, "a", 60, "deploy --hosts all")
    held = dict(line.split(" ", 1) for line in (state_dir(tmp_path) / "lock").read_text().splitlines())
    since = int(held.pop("since"))
    assert before <= since <= int(time.time())
    assert int(held.pop("expires")) == since + 60
    assert held == {"id": "a", "origin": "laptop:boot:7", "operator": "ann@laptop", "command": "deploy --hosts all"}


def test_held_lock_is_refused_with_its_details(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    before = (state_dir(tmp_path) / "lock").read_text()
    refused = take(shell, tmp_path, "b")
    assert refused.lines == tuple(f"held {line}" for line in before.splitlines())
    assert (state_dir(tmp_path) / "lock").read_text() == before


def test_holder_can_renew_lock(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 60)
    assert take(shell, tmp_path, "a", 600).lines == ("taken a",)
    assert "expires" in (state_dir(tmp_path) / "lock").read_text()
    assert [x for x in take(shell, tmp_path, "b").lines if x.startswith("held id")] == ["held id a"]


def test_released_lock_can_be_taken(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    assert release(shell, tmp_path, "a").lines == ("released a",)
    assert take(shell, tmp_path, "b").lines == ("taken b",)


def test_release_with_another_id_leaves_lock_held(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    assert "held id a" in release(shell, tmp_path, "b").lines
    assert "held id a" in take(shell, tmp_path, "b").lines


def test_release_of_free_lock_succeeds(shell: str, tmp_path: Path) -> None:
    assert release(shell, tmp_path, "a").code == 0
    assert release(shell, tmp_path, "a").lines == ("released a",)


def test_expired_lock_can_be_taken(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 0)
    assert take(shell, tmp_path, "b").lines == ("taken b",)


@pytest.mark.parametrize("text", ["", "id a\n", "expires\n", "id a\nexpires soon\n", "id a\nexp"])
def test_corrupt_lock_file_does_not_block(shell: str, text: str, tmp_path: Path) -> None:
    state_dir(tmp_path).mkdir(parents=True)
    (state_dir(tmp_path) / "lock").write_text(text)
    assert take(shell, tmp_path, "b").lines == ("taken b",)


@pytest.mark.parametrize("operation", ["$(touch x) `y`", '50% of \\n it\'s "all"', "-n", "tab\tin", "* ?"])
def test_operation_with_shell_metacharacters_is_stored_verbatim(shell: str, operation: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 60, operation)
    assert f"held command {operation}" in take(shell, tmp_path, "b").lines


def test_exactly_one_concurrent_caller_gets_lock(shell: str, tmp_path: Path) -> None:
    args = ["60", "laptop:boot:7", "ann@laptop", "deploy"]
    processes = [
        subprocess.Popen([shell, LOCK, tmp_path, "take", f"id{n}", *args], stdout=subprocess.PIPE, text=True)
        for n in range(20)
    ]
    outputs = [process.communicate(timeout=30)[0].splitlines() for process in processes]
    winners = [lines[0].removeprefix("taken ") for lines in outputs if lines[0].startswith("taken ")]
    assert len(winners) == 1
    assert [lines for lines in outputs if f"held id {winners[0]}" not in lines] == [[f"taken {winners[0]}"]]


def test_release_does_not_recreate_state_directory(shell: str, tmp_path: Path) -> None:
    """The lock is also released after a host has been cleaned."""
    assert release(shell, tmp_path, "a").lines == ("released a",)
    assert list(tmp_path.iterdir()) == []
