"""The live view of a running drill, on a pipe and on a terminal.

These cases need the real clock. The others are in tests/unit.
"""

from __future__ import annotations

import os
import pty
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest

from fabfile.chaos.report.live import LiveView
from tests.support.local_servers import wait

WaitFor = Callable[[str], None]  # blocks until the terminal has received the text


def capture_terminal(action: Callable[[WaitFor], None], monkeypatch: pytest.MonkeyPatch) -> str:
    """Run `action` with stderr on a 60-column pseudo-terminal and return the output."""
    master_fd, terminal_fd = pty.openpty()
    chunks: list[bytes] = []

    def read() -> None:
        with suppress(OSError):
            while chunk := os.read(master_fd, 65536):
                chunks.append(chunk)

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    for name, value in {"COLUMNS": "60", "LINES": "24", "TERM": "xterm"}.items():
        monkeypatch.setenv(name, value)
    with os.fdopen(terminal_fd, "w") as terminal:
        monkeypatch.setattr(sys, "stderr", terminal)
        action(lambda text: wait(lambda: text.encode() in b"".join(chunks)))
    reader.join(60)
    os.close(master_fd)
    return b"".join(chunks).decode()


def test_terminal_shows_phase_and_requests_and_restores_cursor(monkeypatch: pytest.MonkeyPatch) -> None:

    def action(wait_for: WaitFor) -> None:
        with LiveView("kill-service", on_terminal=True) as view:
            view.show_event(0.0, "phase", "steady state")
            view.show_requests(120, 3, 11.0)
            wait_for("120 sent")
            view.show_event(0.5, "fault", "x" * 100)

    text = capture_terminal(action, monkeypatch)
    assert "steady state" in text
    assert "120 sent, 3 failed, median 11 ms" in text
    assert text.rindex("\x1b[?25h") > text.rindex("\x1b[?25l")
    assert text.split("\x1b[?25h")[-1].count("120 sent") == 1


def test_long_status_line_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wrapped line could not be erased completely."""

    def action(wait_for: WaitFor) -> None:
        with LiveView("x", on_terminal=True) as view:
            view.show_event(0.0, "phase", "y" * 300)
            wait_for("y…")

    status_lines = [
        part for part in capture_terminal(action, monkeypatch).replace("\r", "\n").split("\n") if " now " in part
    ]
    assert status_lines
    assert all(part.count("y") < 60 for part in status_lines)
