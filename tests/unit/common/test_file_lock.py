"""Tests for the file lock that serializes processes on one machine."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from fabfile.common.file_lock import lock_file


def test_lock_is_mutually_exclusive(tmp_path: Path) -> None:
    count = tmp_path / "count"
    count.write_text("0")

    def increment() -> None:
        for _ in range(20):
            with lock_file(tmp_path / ".lock"):
                number = int(count.read_text())
                count.write_text(str(number + 1))

    threads = [threading.Thread(target=increment) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert count.read_text() == "80"
    assert (tmp_path / ".lock").stat().st_mode & 0o777 == 0o600


def test_waiter_locks_new_file_after_replacement(tmp_path: Path) -> None:
    """This allows locking a file that is itself replaced atomically."""
    path = tmp_path / "f"
    path.write_text("old")
    held, contents = threading.Event(), []

    def read_when_unlocked() -> None:
        held.wait()
        with lock_file(path):
            contents.append(path.read_text())

    waiter = threading.Thread(target=read_when_unlocked)
    waiter.start()
    with lock_file(path):
        held.set()
        waiter.join(0.2)
        (tmp_path / "g").write_text("new")
        os.replace(tmp_path / "g", path)
    waiter.join()
    assert contents == ["new"]


def test_missing_file_is_not_created_when_create_is_false(tmp_path: Path) -> None:
    """A file that the operator deleted must not reappear empty."""
    with pytest.raises(FileNotFoundError), lock_file(tmp_path / "f", create=False):
        pass
    assert not list(tmp_path.iterdir())
