"""Attach the local terminal to a program that runs on a host.

Input and output travel as frames; nexus_agents.worker has the host's side. If stdin and stdout are both terminals, the
program gets a terminal too and controls the local one, as with ssh. Otherwise, output to a terminal is sanitized.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from threading import Event, main_thread

from invoke.exceptions import Exit

from nexus_agents.protocol.call_rows import Stream
from nexus_agents.protocol.frames import END, RESIZE, STDERR, STDIN, TERMINAL_SIZE, FrameDecoder, encode_frame

from ...common.errors import HostError
from ..ssh.host_call import stream_call
from ..ssh.remote import Remote
from .output import print_message

_POLL_INTERVAL = 0.2  # seconds between checks of the terminal size
_KEEPALIVE_INTERVAL = 1.0  # idle seconds before an empty frame checks that the program is still running
_CHUNK_SIZE = 1 << 15
_ESCAPE_SEQUENCE = b"\r~."  # as in ssh: Enter, ~ and . disconnect from an unresponsive host
DETACHED_EXIT_CODE = 255  # same as ssh


class AttachedTerminal:
    """The local side of an attached session. Pass it to `run_attached`.

    Attributes:
        output_closed: The reader of stdout or stderr closed the pipe.
        detached: The operator typed the escape sequence, which interrupts the main thread.
    """

    def __init__(self) -> None:
        self.has_terminal = os.isatty(0) and os.isatty(1)
        self._finished, self._frames = Event(), FrameDecoder()
        self._recent_input = b"\r"  # the escape sequence may span several reads
        self.output_closed = False
        self.detached = False

    @property
    def arguments(self) -> tuple[str, str]:
        """The terminal size (ROWSxCOLUMNS, or "-" without a terminal) and type, as arguments for the host's side."""
        if not self.has_terminal:
            return "-", ""
        size = os.get_terminal_size(1)
        return f"{size.lines}x{size.columns}", os.environ.get("TERM", "")

    @contextmanager
    def raw_mode(self) -> Iterator[None]:
        """Put the terminal in raw mode, so that every key reaches the program, including Ctrl-C."""
        saved_mode = termios.tcgetattr(0) if self.has_terminal else None
        try:
            if saved_mode:
                tty.setraw(0)
            yield
        finally:
            self._finished.set()
            if saved_mode:
                termios.tcsetattr(0, termios.TCSADRAIN, saved_mode)

    def input_frames(self) -> Iterator[bytes]:
        """Yield frames for stdin, terminal resizes and keepalives until the program ends."""
        size, stdin_open, idle = self.arguments[0], True, 0.0
        while not self._finished.is_set():
            if (current_size := self.arguments[0]) != size:
                size = current_size
                yield encode_frame(RESIZE, TERMINAL_SIZE.pack(*map(int, size.split("x"))))
            if not (select.select([0], [], [], _POLL_INTERVAL)[0] if stdin_open else self._finished.wait(_POLL_INTERVAL)):
                idle += _POLL_INTERVAL
                if idle >= _KEEPALIVE_INTERVAL:
                    idle = 0.0
                    yield encode_frame(STDIN)
            elif stdin_open:
                data = os.read(0, _CHUNK_SIZE)
                stdin_open = bool(data)
                if self._detect_escape(data):
                    return
                yield encode_frame(STDIN, data) if data else encode_frame(END)

    def _detect_escape(self, data: bytes) -> bool:
        self._recent_input = self._recent_input[1 - len(_ESCAPE_SEQUENCE) :] + data
        if self.has_terminal and _ESCAPE_SEQUENCE in self._recent_input:
            self.detached = True
            signal.pthread_kill(main_thread().ident or 0, signal.SIGINT)
        return self.detached

    def handle_output(self, chunk: bytes) -> None:
        """Decode a chunk of frames and write the program's output to stdout and stderr."""
        for kind, content in self._frames.feed(chunk):
            if kind == END:
                self._finished.set()
            elif not self.output_closed:
                self._write(2 if kind == STDERR else 1, content)

    def _write(self, fd: int, content: bytes) -> None:
        stream = sys.stderr if fd == 2 else sys.stdout
        try:
            if os.isatty(fd) and not self.has_terminal:
                stream.write(content.decode("utf-8", "replace"))
                stream.flush()
                return
            while content:
                content = content[os.write(fd, content) :]
        except BrokenPipeError:
            self.output_closed = True
            self._finished.set()  # ending the input notifies the program


def run_attached[Request](
    terminal: AttachedTerminal,
    remote: Remote,
    row: Stream[Request],
    request: Request,
    retry_hint: str,
    preamble: bytes = b"",
) -> None:
    """Run a program on a host, attached to the local stdin, stdout and stderr.

    Args:
        row: The call that starts the host's side, which reads frames from stdin.
        retry_hint: The hint to show if the connection is lost.
        preamble: Bytes to send before the first frame.

    Raises:
        Exit: With the program's exit code, unless it is 0.
        HostError: The connection was lost.
    """
    name = remote.host.name
    try:
        with terminal.raw_mode():
            frames = chain([preamble], terminal.input_frames())
            result = stream_call(remote, row, request, data=frames, on_chunk=terminal.handle_output)
    except KeyboardInterrupt:
        if not terminal.detached:
            raise
        print_message(f"detached from {name}")
        raise Exit(code=DETACHED_EXIT_CODE) from None
    if result.connection_lost:
        raise HostError(name, "the connection was lost", retry_hint)
    for line in result.stderr.splitlines():
        print_message(f"error: {line}")
    if result.code or terminal.output_closed:
        raise Exit(code=result.code if result.code > 0 else 1)
