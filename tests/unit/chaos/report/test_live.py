"""The live view of a running drill, on a pipe and on a terminal."""

from __future__ import annotations

import io
import sys
import threading

import pytest

from fabfile.chaos.report import live
from fabfile.chaos.report.live import LiveView


def test_pipe_gets_plain_timestamped_lines_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveView("kill-service on api on w1", on_terminal=False) as view:
        view.show_event(0.0, "phase", "steady state")
        view.show_event(6.14, "fault", "kill-service")
    out, err = capsys.readouterr()
    assert out == ""
    assert err.splitlines() == [
        "kill-service on api on w1",
        "    0.0 s phase      steady state",
        "    6.1 s fault      kill-service",
    ]


def test_requests_are_logged_every_10_s_at_first_failure_and_at_end(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [1000.0]
    monkeypatch.setattr(live.time, "monotonic", lambda: now[0])
    with LiveView("x", on_terminal=False) as view:
        view.show_event(0.0, "phase", "steady state")
        for number in range(1, 251):
            now[0] += 0.125
            view.show_requests(number, max(0, number - 150), None if number < 3 else 12.0)
    assert [line for line in capsys.readouterr().err.splitlines() if "requests" in line] == [
        "    0.1 s requests   1 sent, 0 failed",
        "   10.1 s requests   81 sent, 0 failed, median 12 ms",
        "   18.9 s requests   151 sent, 1 failed, median 12 ms",
        "   28.9 s requests   231 sent, 81 failed, median 12 ms",
        "   31.2 s requests   250 sent, 100 failed, median 12 ms",
    ]


def test_control_characters_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveView("a\x1b[2Jb", on_terminal=False) as view:
        view.show_event(1.0, "note", "x\x1b]0;title\x07\ny")
    err = capsys.readouterr().err
    assert "\x1b" not in err
    assert err.count("\n") == 2


class BrokenPipe(io.StringIO):
    """A pipe whose reader has exited."""

    def write(self, _: str) -> int:
        raise BrokenPipeError


@pytest.mark.parametrize("on_terminal", [False, True])
def test_unwritable_stderr_does_not_abort_drill(monkeypatch: pytest.MonkeyPatch, on_terminal: bool) -> None:
    """The drill must continue, because it still has to undo its fault."""
    closed = io.StringIO()
    closed.close()
    for stream in (BrokenPipe(), closed):
        monkeypatch.setattr(sys, "stderr", stream)
        with LiveView("x", on_terminal=on_terminal) as view:
            view.show_event(0.0, "phase", "steady state")
            view.show_requests(1, 1, None)
            view.show_event(1.0, "fault", "x")


def test_exception_propagates_through_view(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(KeyboardInterrupt), LiveView("x", on_terminal=False):
        raise KeyboardInterrupt


def test_concurrent_output_is_not_interleaved(capsys: pytest.CaptureFixture[str]) -> None:
    """The prober and the load generator report from different threads."""
    with LiveView("x", on_terminal=False) as view:

        def work(name: str) -> None:
            for number in range(200):
                view.show_event(float(number), "event", name * 50)
                view.show_requests(number, 0, 1.0)

        threads = [threading.Thread(target=work, args=(name,)) for name in "abcd"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    messages = [line.split()[-1] for line in capsys.readouterr().err.splitlines() if " event " in line]
    assert sorted(messages) == sorted([name * 50 for name in "abcd"] * 200)
