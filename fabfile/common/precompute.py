"""Compute a value on another CPU core while the command continues. A thread would compete for the interpreter."""

from __future__ import annotations

import os
import pickle
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar, cast

T = TypeVar("T")


@contextmanager
def precomputed(function: Callable[[], T]) -> Iterator[Callable[[], T]]:
    """Start `function` in a child process, and yield a function that waits for its result.

    If the child fails, `function` runs again in this process, so that its exception is raised normally. It must therefore
    be safe to repeat, and must not print. The child is killed when the block ends.
    """
    if threading.active_count() > 1:  # the child would inherit the locks that other threads hold
        yield function
        return
    read_fd, write_fd = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.close(read_fd)
            with open(write_fd, "wb") as out:
                out.write(pickle.dumps(function()))
        finally:
            os._exit(0)

    def result() -> T:
        with suppress(EOFError, pickle.UnpicklingError):
            return cast(T, pickle.load(pipe))  # noqa: S301  written by the child above
        return function()

    try:
        os.close(write_fd)
        with open(read_fd, "rb") as pipe:
            yield result
    finally:
        with suppress(ProcessLookupError, ChildProcessError):  # the caller's environment ignores SIGCHLD
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
