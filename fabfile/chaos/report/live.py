"""Show the progress of a running drill on stderr.

Timeline events are printed as permanent lines. On a terminal, two status lines below them show the phase and the request
counts. An output error must never end a drill, which still has a fault to undo, so the view stops printing instead.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from threading import RLock
from types import TracebackType

from rich.console import Console
from rich.live import Live as RichLive
from rich.text import Text

from ...common.formatting import format_count, format_milliseconds, sanitize_line
from ..verdict.record import EventKind

_LOAD_LINE_INTERVAL = 10.0  # seconds between request lines when there are no status lines
_STYLES: dict[EventKind, str] = {
    "phase": "dim",
    "fault": "bold red",
    "detected": "bold magenta",
    "recovered": "bold green",
    "healed": "bold",
    "primary": "cyan",
    "abort": "bold red",
}


class LiveView:
    """A context manager that shows a drill's progress. `show_event` and `show_requests` are thread-safe."""

    def __init__(self, title: str, on_terminal: bool) -> None:
        self.title = sanitize_line(title)
        self.on_terminal = on_terminal
        self._lock = RLock()
        self._rich: RichLive | None = None
        self._phase = "starting"
        self._started_at: float | None = None  # time.monotonic() at the start of the drill, derived from its events
        self._load: tuple[int, int, float | None] | None = None
        self._printed_load: tuple[int, int, float | None] | None = None
        self._load_printed_at = 0.0
        self._stderr_gone = False

    def __enter__(self) -> LiveView:
        if self.on_terminal:
            self._rich = RichLive(
                console=_PipeSafeConsole(stderr=True, highlight=False),
                get_renderable=self._status_lines,
                refresh_per_second=5,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
        self._print(self.title, "bold")
        if self._rich:
            self._try_write(self._rich.start)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        with self._lock:
            if self._rich:
                self._try_write(self._rich.stop)
            if self._load is not None and self._load != self._printed_load:
                self._print(_format_line(self._elapsed, "requests", _format_requests(*self._load)), "")

    def show_event(self, at_s: float, kind: EventKind, text: str) -> None:
        """Print a timeline event. `at_s` is seconds since the drill started. A phase stays visible until the next."""
        with self._lock:
            started_at = time.monotonic() - at_s
            self._started_at = started_at if self._started_at is None else min(self._started_at, started_at)
            if kind == "phase":
                self._phase = sanitize_line(text)
            self._print(_format_line(at_s, kind, sanitize_line(text)), _STYLES.get(kind, ""))

    def show_requests(self, sent: int, failed: int, p50_ms: float | None) -> None:
        """Update the request counts. Without a terminal, print them periodically and at the first failure."""
        with self._lock:
            self._load = (sent, failed, p50_ms)
            first_failure = failed > 0 and (self._printed_load is None or self._printed_load[1] == 0)
            should_print = first_failure or time.monotonic() - self._load_printed_at >= _LOAD_LINE_INTERVAL
            if self._rich or not should_print:
                return
            self._printed_load, self._load_printed_at = self._load, time.monotonic()
            self._print(_format_line(self._elapsed, "requests", _format_requests(*self._load)), "")

    @property
    def _elapsed(self) -> float:
        return 0.0 if self._started_at is None else time.monotonic() - self._started_at

    def _status_lines(self) -> Text:
        """Return at most two lines, truncated because a wrapped line would leave artifacts on the screen."""
        load = "" if self._load is None else f"\n{'':10}requests   {_format_requests(*self._load)}"
        return Text(f"{self._elapsed:7.1f} s {'now':<10} {self._phase}{load}", no_wrap=True, overflow="ellipsis")

    def _print(self, line: str, style: str) -> None:
        with self._lock:
            if self._stderr_gone:
                return
            if self._rich is None:
                self._try_write(lambda: print(line, file=sys.stderr, flush=True))
                return
            console = self._rich.console
            self._try_write(lambda: console.print(Text(line, style=style), soft_wrap=True))

    def _try_write(self, write: Callable[[], None]) -> None:
        try:
            write()
        except OSError, ValueError:  # stderr is closed, or is a broken pipe
            self._stderr_gone = True


class _PipeSafeConsole(Console):
    """A console that goes quiet on a broken pipe. By default, rich exits the program."""

    def on_broken_pipe(self) -> None:
        self.quiet = True


def _format_line(at_s: float, kind: str, text: str) -> str:
    return f"{at_s:7.1f} s {kind:<10} {text}"


def _format_requests(sent: int, failed: int, p50_ms: float | None) -> str:
    median = "" if p50_ms is None else f", median {format_milliseconds(p50_ms)}"
    return f"{format_count(sent)} sent, {format_count(failed)} failed{median}"
