"""Turn termination signals into exceptions so that cleanup code runs."""

from __future__ import annotations

import _thread
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

_SIGNAL_MESSAGES = {signal.SIGTERM: "terminated (SIGTERM)", signal.SIGHUP: "the terminal was closed"}
_DEBOUNCE_SECONDS = 1.0  # repeated Ctrl-C within this time counts as one
_DEFERRED_SIGNALS = (signal.SIGINT, *_SIGNAL_MESSAGES)
_RESEND_SECONDS = 0.005
_UNINTERRUPTIBLE_MODULES = ("importlib._bootstrap", "_frozen_importlib", "weakref", "_weakrefset")


class TerminationInterrupt(KeyboardInterrupt):
    """Raised on SIGTERM or SIGHUP. `code` is the shell's exit code for a process killed by that signal."""

    def __init__(self, number: int) -> None:
        super().__init__(_SIGNAL_MESSAGES[signal.Signals(number)])
        self.code = 128 + number


@contextmanager
def raise_on_termination() -> Iterator[None]:
    """Raise TerminationInterrupt on the first SIGTERM or SIGHUP, and ignore later ones so that cleanup can finish.

    An ignored signal (nohup) stays ignored. Has no effect outside the main thread.
    """

    def raise_once(number: int, frame: FrameType | None) -> None:
        if _postpone(number, frame):
            return
        for other in _SIGNAL_MESSAGES:
            if signal.getsignal(other) is raise_once:
                signal.signal(other, lambda *_: None)  # a closed terminal sends more than one
        raise TerminationInterrupt(number)

    with _install_handler(raise_once, *_SIGNAL_MESSAGES):
        yield


@contextmanager
def _install_handler(new_handler: Callable[[int, FrameType | None], None], *numbers: signal.Signals) -> Iterator[None]:
    """Temporarily install a handler for the given signals, except those that are ignored."""
    previous = _current_handlers(*numbers)
    previous = {number: handler for number, handler in previous.items() if handler != signal.SIG_IGN}
    for number in previous:
        signal.signal(number, new_handler)
    try:
        yield
    finally:
        _restore_handlers(previous)


@contextmanager
def raise_on_ctrl_c() -> Iterator[None]:
    """Raise KeyboardInterrupt on Ctrl-C, unless SIGINT is ignored.

    Presses in quick succession count as one, so they do not interrupt cleanup. A later press aborts a cleanup that hangs.
    """
    raised_at = float("-inf")

    def interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal raised_at
        if time.monotonic() - raised_at >= _DEBOUNCE_SECONDS and not _postpone(number, frame):
            raised_at = time.monotonic()
            raise KeyboardInterrupt

    with _install_handler(interrupt, signal.SIGINT):
        yield


@contextmanager
def defer_signals() -> Iterator[None]:
    """Hold back SIGINT, SIGTERM and SIGHUP during the block, then deliver the first one received."""
    received: list[int] = []
    previous = _current_handlers(*_DEFERRED_SIGNALS)
    previous = {number: handler for number, handler in previous.items() if callable(handler)}
    for number in previous:
        signal.signal(number, lambda number, _: received.append(number))
    try:
        yield
    finally:
        _restore_handlers(previous)
        if received:
            signal.raise_signal(received[0])


def _postpone(number: int, frame: FrameType | None) -> bool:
    """Send the signal again shortly if it interrupted an import or a finalizer. Return whether it did.

    Python discards an exception in a finalizer or a weak reference callback, which every import runs, so the command would
    continue.
    """

    def resend(main_thread: int) -> None:
        time.sleep(_RESEND_SECONDS)
        signal.pthread_kill(main_thread, number)

    while frame:
        if frame.f_code.co_name == "__del__" or frame.f_globals.get("__name__") in _UNINTERRUPTIBLE_MODULES:
            # Starting a threading.Thread takes locks that the interrupted code may hold.
            _thread.start_new_thread(resend, (threading.get_ident(),))
            return True
        frame = frame.f_back
    return False


def _current_handlers(*numbers: signal.Signals) -> dict[signal.Signals, Any]:
    if threading.current_thread() is not threading.main_thread():
        return {}
    return {number: signal.getsignal(number) for number in numbers}


def _restore_handlers(handlers: dict[signal.Signals, Any]) -> None:
    for number, handler in handlers.items():
        signal.signal(number, handler)
