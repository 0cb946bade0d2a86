"""Tests for the file lock that serializes processes on one machine.

These cases need the real clock. The others are in tests/unit.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common import file_lock
from fabfile.common.errors import LockBusyError
from fabfile.common.file_lock import lock_file


def test_waiting_for_held_lock_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped process must not block others forever."""
    monkeypatch.setattr(file_lock, "LOCK_TIMEOUT", 0.1)
    with (
        lock_file(tmp_path / "f"),
        pytest.raises(LockBusyError),
        lock_file(tmp_path / "f"),
    ):
        pass
    with lock_file(tmp_path / "f"):
        pass
