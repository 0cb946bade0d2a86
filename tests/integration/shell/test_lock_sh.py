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


@pytest.fixture(autouse=True)
def _deployed_host(tmp_path: Path) -> None:
    state_dir(tmp_path).mkdir(parents=True)


def take(shell: str, root: Path, lock_id: str, seconds: int = 60, operation: str = "deploy") -> ScriptResult:
    return call(shell, LOCK, root, "take", lock_id, seconds, "laptop:boot:7", "ann@laptop", operation)


def renews(shell: str, root: Path, lock_id: str) -> bool:
    result = call(shell, LOCK, root, "renew", lock_id, 600, "laptop:boot:7", "ann@laptop", "deploy")
    assert result.code == 0
    return bool(result.lines)


def stored(root: Path) -> dict[str, str]:
    return dict(line.split(" ", 1) for line in (root / "run/nexus/lock").read_text().splitlines())


def test_lock_is_private_and_needs_no_disk_space(shell: str, tmp_path: Path) -> None:
    assert take(shell, tmp_path, "a").lines == ("taken ",)
    assert (tmp_path / "run/nexus").stat().st_mode & 0o777 == 0o700
    assert list(state_dir(tmp_path).iterdir()) == []


def test_lock_file_records_owner_operation_and_expiry(shell: str, tmp_path: Path) -> None:
    before = int(time.time())
    take(shell, tmp_path, "a", 60, "deploy --hosts all")
    held = stored(tmp_path)
    since = int(held.pop("since"))
    assert before <= since <= int(time.time())
    assert int(held.pop("expires")) == since + 60
    assert held == {"id": "a", "origin": "laptop:boot:7", "operator": "ann@laptop", "command": "deploy --hosts all"}


def test_held_lock_is_shown_and_not_affected_by_another_id(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    before = stored(tmp_path)
    details = tuple(f"held {key} {value}" for key, value in before.items())
    assert take(shell, tmp_path, "b").lines == call(shell, LOCK, tmp_path, "show").lines == details
    assert not renews(shell, tmp_path, "b")
    for verb in ("release", "withdraw", "revoke"):
        assert call(shell, LOCK, tmp_path, verb, "b", 1).code == 0
    assert stored(tmp_path) == before


def test_renewal_changes_only_the_expiry(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 60)
    before = stored(tmp_path)
    assert renews(shell, tmp_path, "a")
    assert int(stored(tmp_path)["expires"]) >= int(before["since"]) + 600
    assert stored(tmp_path) | {"expires": before["expires"]} == before


def test_next_holder_learns_the_previous_one_even_after_a_withdrawn_attempt(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    call(shell, LOCK, tmp_path, "release", "a")
    assert not renews(shell, tmp_path, "a")
    take(shell, tmp_path, "b")
    call(shell, LOCK, tmp_path, "withdraw", "b")
    assert take(shell, tmp_path, "c").lines == take(shell, tmp_path, "c").lines == ("taken a",)


def test_lock_is_renewed_after_a_reboot_or_an_expiry_that_no_command_saw(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 0)
    assert renews(shell, tmp_path, "a")
    shutil.rmtree(tmp_path / "run/nexus")
    assert renews(shell, tmp_path, "a")
    assert "held id a" in take(shell, tmp_path, "b").lines


def test_expired_lock_is_lost_once_a_command_has_relied_on_the_expiry(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 0)
    assert call(shell, LOCK, tmp_path, "show").lines == ()
    assert not renews(shell, tmp_path, "a")
    take(shell, tmp_path, "b", 0)
    assert take(shell, tmp_path, "c").lines == ("taken b",)
    call(shell, LOCK, tmp_path, "release", "c")
    assert not renews(shell, tmp_path, "b")


def test_revoked_lock_blocks_until_it_expires_and_cannot_be_renewed(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a", 10**6)
    call(shell, LOCK, tmp_path, "revoke", "a", 60)
    assert int(stored(tmp_path)["expires"]) <= time.time() + 60
    assert not renews(shell, tmp_path, "a")
    assert "held id a" in take(shell, tmp_path, "b").lines


@pytest.mark.parametrize("text", ["", "id a\n", "expires\n", "id a\nexpires soon\n", "id a\nexp"])
def test_corrupt_lock_file_does_not_block(shell: str, text: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    (tmp_path / "run/nexus/lock").write_text(text)
    take(shell, tmp_path, "b")
    assert stored(tmp_path)["id"] == "b"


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
    winner = stored(tmp_path)["id"]
    assert [lines for lines in outputs if f"held id {winner}" not in lines] == [["taken "]]


def test_release_leaves_nothing_on_a_cleaned_host(shell: str, tmp_path: Path) -> None:
    take(shell, tmp_path, "a")
    state_dir(tmp_path).rmdir()
    assert [call(shell, LOCK, tmp_path, "release", "a").code for _ in range(2)] == [0, 0]
    assert list((tmp_path / "run").iterdir()) == []
