"""Live progress on a real pseudo-terminal, and its replacement in a log."""

from __future__ import annotations

import os
import pty
import select
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr

import pytest
from rich.cells import cell_len

from fabfile.session.console.activity import Activity, print_line
from fabfile.session.console.output import print_message
from tests.support.terminal_recording import final_screen, set_terminal_size


@contextmanager
def terminal(columns: int = 80, lines: int = 24) -> Iterator[Callable[[], str]]:
    """Connect stderr to a terminal, and yield a function that returns everything written so far."""
    reader, writer = pty.openpty()
    set_terminal_size(writer, columns, lines)
    output = bytearray()

    def written() -> str:
        while select.select([reader], [], [], 0.02)[0]:
            output.extend(os.read(reader, 65536))
        return output.decode()

    with open(reader, "rb"), open(writer, "w", encoding="utf-8") as stream, redirect_stderr(stream):
        yield written


@pytest.mark.parametrize(("columns", "lines"), [(120, 50), (80, 24), (20, 5), (5, 3), (2, 2)])
def test_block_fits_the_terminal_and_escapes_host_text(columns: int, lines: int) -> None:
    with terminal(columns, lines) as written, Activity("workers") as activity:
        activity.update({f"w{n}": "\x1b[2J\n" + "界" * 100 for n in range(500)})
        activity.refresh()
        screen = final_screen(written())
    assert 0 < len(screen.splitlines()) < lines
    assert max(map(cell_len, screen.splitlines())) < columns
    assert "\x1b" not in screen


def test_only_messages_remain_after_an_interrupt() -> None:
    def work() -> None:
        with Activity("outer") as outer:
            outer.update({"w1": "uploading"})
            outer.refresh()
            print_message("first")
            outer.refresh()
            with Activity("inner") as inner:
                inner.refresh()
                print_message("second")
                inner.refresh()
                sys.stderr.write("^C")
                raise KeyboardInterrupt

    threads = set(threading.enumerate())
    with terminal() as written:
        with pytest.raises(KeyboardInterrupt):
            work()
        assert "uploading" in written()
        assert final_screen(written()) == "first\nsecond"
    assert set(threading.enumerate()) <= threads


@pytest.mark.parametrize(("name", "value", "absent"), [("TERM", "dumb", "\x1b"), ("NO_COLOR", "1", "\x1b[32m")])
def test_environment_disables_escape_codes(monkeypatch: pytest.MonkeyPatch, name: str, value: str, absent: str) -> None:
    monkeypatch.setenv(name, value)
    with terminal() as written, Activity("workers") as activity:
        activity.refresh()
        print_line("done", success=True)
        assert "✓ done" in written()
        assert absent not in written()


def test_log_gets_a_line_only_after_silence(capsys: pytest.CaptureFixture[str]) -> None:
    for heartbeat in (3600, 0):
        with Activity("workers", heartbeat) as activity:
            activity.update({"w1": "uploading", "w2": "uploading"})
            activity.refresh()
        assert ("w1 uploading and 1 more\n" in capsys.readouterr().err) == (heartbeat == 0)
