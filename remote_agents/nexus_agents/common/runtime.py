"""Provide clocks, threads and signals to the agents.

The agents import these only from here, so that the simulation can run them on virtual time by replacing this module.
"""

from __future__ import annotations

import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from signal import SIGKILL, SIGTERM
from threading import Event, Lock, Thread
from time import sleep

__all__ = [
    "SIGKILL",
    "SIGTERM",
    "Event",
    "Lock",
    "Thread",
    "exit_on_thread_failure",
    "format_file_time",
    "format_utc",
    "now",
    "on_stop_signal",
    "on_wake_signal",
    "send_stop_signal",
    "send_wake_signal",
    "sleep",
    "suspended_time",
    "wall_time",
]


def now() -> float:
    """Return the seconds since boot. Use it for all durations: it is monotonic and keeps counting during suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def suspended_time() -> float:
    """Return the seconds that `now` has counted during suspend, and systemd's monotonic timestamps have not."""
    return round(now() - time.monotonic(), 3)


def wall_time() -> float:
    """Return the Unix time in seconds, for display and for values that other hosts read. It can jump."""
    return time.time()


def format_utc(at: float) -> str:
    """Format a Unix time like `2026-01-31 23:59:59 UTC`."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))


def format_file_time(at: float) -> str:
    """Format a Unix time like `20260131T235959Z`."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(at))


def on_wake_signal(wake: Callable[[], None]) -> None:
    """Call `wake` in the main thread when another process calls `send_wake_signal`."""
    signal.signal(signal.SIGWINCH, lambda *_: wake())


def send_wake_signal(pid: int) -> None:
    """Send the wake signal to an agent. Raises ProcessLookupError.

    Other processes ignore this signal by default, so an outdated PID is harmless.
    """
    os.kill(pid, signal.SIGWINCH)


def on_stop_signal(stop: Callable[[], None]) -> None:
    """Call `stop` in the main thread when systemd stops the process."""
    signal.signal(signal.SIGTERM, lambda *_: stop())


def send_stop_signal() -> None:
    """Interrupt the main thread with the signal that `on_stop_signal` handles."""
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def exit_on_thread_failure() -> None:
    """Exit on an uncaught exception in any thread, so that systemd restarts the agent instead of leaving it incomplete."""

    def exit_process(args: threading.ExceptHookArgs) -> None:
        traceback.print_exception(args.exc_type, args.exc_value, args.exc_traceback)
        os._exit(1)

    threading.excepthook = exit_process
