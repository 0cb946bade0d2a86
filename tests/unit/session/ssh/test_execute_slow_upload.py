"""Test that a command that prints nothing does not time out while it receives a slow upload."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fabfile.session.ssh import execute
from fabfile.session.ssh.execute import CommandLimits


def test_accepted_input_counts_as_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(execute, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(execute._StdoutReader, "has_started", True)
    monkeypatch.setattr(execute, "COMMAND_START_TIMEOUT", 7200.0)
    output = execute._StdoutReader(CommandLimits(idle_timeout=180, total_timeout=7200), None, Mock(), None)

    def recv(_: int) -> bytes:
        """Time out after 180 s. During the first three of these waits the host accepts a chunk."""
        now[0] += 90
        if now[0] < 3 * 180:
            execute._write_stdin(channel, [b"chunk"], output.record_input)
        now[0] += 90
        raise TimeoutError

    channel = Mock(recv=recv)
    with pytest.raises(TimeoutError):
        output.read(channel)
    assert now[0] == 4 * 180
