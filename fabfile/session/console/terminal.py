"""Sanitize terminal output and detect closed pipes.

Text from a host (an OS name, a service's status, an SSH banner, a log) may contain escape sequences. SanitizingStream
wraps stdout and stderr and prints them as plain text. Colored output goes through `create_console`, which sanitizes
the text before adding its own escape codes.
"""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TextIO, cast

from invoke.exceptions import Exit
from rich.console import Console
from rich.segment import Segment

from ...common.formatting import sanitize

CLOSED_PIPE_EXIT_CODE = 141  # the shell's exit code for a process killed by SIGPIPE


def flush_output() -> None:
    """Flush stdout and stderr.

    Restoring the default action of SIGPIPE is not an option: a lost SSH connection would then kill the process too.

    Raises:
        Exit: The reader closed the pipe.
        OSError: The write failed, for example because the disk is full.
    """
    closed = [_is_reader_gone(stream) for stream in (sys.stdout, sys.stderr) if stream is not None]
    if any(closed):
        raise Exit(code=CLOSED_PIPE_EXIT_CODE) from None


def _is_reader_gone(stream: TextIO) -> bool:
    """Flush the stream and return whether its reader closed the pipe, even if there was nothing to write."""
    try:
        stream.flush()
    except BrokenPipeError:
        discard_stream(stream)
        return True
    except OSError:
        discard_stream(stream)
        raise
    original = sys.__stdout__ if stream is sys.stdout else sys.__stderr__
    poll = select.poll()
    if original is None or original.closed:  # closed before the program started
        return False
    poll.register(original, select.POLLOUT)
    # A pipe without a reader reports POLLERR on Linux, and POLLHUP on macOS.
    if any(event & (select.POLLERR | select.POLLHUP) for _, event in poll.poll(0)):
        discard_stream(original)
        return True
    return False


class SanitizingStream:
    """A text stream wrapper that escapes control characters on write and delegates everything else."""

    def __init__(self, stream: TextIO) -> None:
        self.rich_proxied_file = stream  # rich looks for this attribute and writes its escape codes directly to it

    def write(self, text: str) -> int:
        return self.rich_proxied_file.write(sanitize(text))

    def writelines(self, lines: Iterable[str]) -> None:
        self.rich_proxied_file.writelines(map(sanitize, lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.rich_proxied_file, name)


def install_output_sanitizer() -> None:
    """Wrap stdout and stderr in a SanitizingStream, unless they are closed or already wrapped."""
    sys.stdout, sys.stderr = _wrap_stream(sys.stdout), _wrap_stream(sys.stderr)


@contextmanager
def sanitized_output() -> Iterator[None]:
    """Sanitize stdout and stderr during the block, for commands started by another program such as `fab`."""
    previous = sys.stdout, sys.stderr
    install_output_sanitizer()
    try:
        yield
    finally:
        sys.stdout, sys.stderr = previous


def _wrap_stream(stream: TextIO) -> TextIO:
    if stream is None or isinstance(stream, SanitizingStream):
        return stream
    return cast(TextIO, SanitizingStream(stream))


class _SanitizingConsole(Console):
    def render(self, renderable: Any, options: Any = None) -> Iterator[Segment]:
        for text, style, control in super().render(renderable, options):
            yield Segment(text if control else sanitize(text), style, control)

    def on_broken_pipe(self) -> None:
        discard_stream(self.file)
        raise SystemExit(CLOSED_PIPE_EXIT_CODE)


def create_console(stderr: bool = False) -> Console:
    """Create a rich Console that sanitizes text and exits when the reader closes the pipe."""
    return _SanitizingConsole(stderr=stderr, highlight=False)


def discard_stream(stream: Any) -> None:
    """Redirect the stream to /dev/null. Otherwise Python retries the buffered output at exit and prints an error."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, stream.fileno())
    os.close(devnull)
