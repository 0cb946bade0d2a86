"""Connect a program's input, output and terminal to an operator over SSH.

Input, output and terminal size changes travel as frames over stdin and stdout. The pseudo-terminal is allocated here
and not by SSH, because sudo may need to read a password from the same stdin first. When the connection is lost, stdin
closes and the program receives SIGHUP.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from ..common.runtime import Lock, Thread, now, sleep
from ..protocol.frames import END, HEADER, RESIZE, STDERR, STDIN, STDOUT, TERMINAL_SIZE, encode_frame

_SIGHUP = 1
_OUTPUT_GRACE = 1.0  # seconds to wait for more output after the program exits and leaves background processes
_CHUNK_SIZE = 1 << 16
EXIT_CANNOT_RUN, EXIT_NOT_FOUND = 126, 127  # the exit codes that a shell uses


class AttachedProcess:
    """One program that is attached to an operator's session.

    Args:
        size: The rows and columns of the operator's terminal, or None if there is no terminal.
    """

    def __init__(self, size: tuple[int, int] | None) -> None:
        self._size, self._write_lock = size, Lock()
        self._reading: dict[int, float] = {}  # output descriptor -> when the current read began
        self._child: subprocess.Popen[bytes]
        self._finished = False
        self.is_disconnected = False  # whether the operator left while the program ran
        self._hangup_read, self._hangup_write = os.pipe()  # becomes readable when the operator disconnects

    def run(
        self, argv: Sequence[str], env: Mapping[str, str] | None = None, enter: Callable[[], None] = lambda: None
    ) -> int:
        """Run the program and return its exit code, or 128 + N if signal N killed it.

        Args:
            enter: Called in the child process before the program is executed.
        """
        try:
            input_fd, outputs = self._start(argv, env, enter)
        except (OSError, subprocess.SubprocessError) as error:
            print(f"{argv[0]}: {getattr(error, 'strerror', None) or error}", file=sys.stderr)
            return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_CANNOT_RUN
        readers = [Thread(target=self._forward_output, args=output, daemon=True) for output in outputs]
        for thread in (*readers, Thread(target=self._forward_input, args=(input_fd,), daemon=True)):
            thread.start()
        code = self._child.wait()
        while any(thread.is_alive() for thread in readers) and any(
            now() - since < _OUTPUT_GRACE for since in self._reading.values()
        ):
            sleep(0.01)
        self._finished = True
        with contextlib.suppress(OSError), self._write_lock:
            _write(1, encode_frame(END))
        return code if code >= 0 else 128 - code

    def _start(
        self, argv: Sequence[str], env: Mapping[str, str] | None, enter: Callable[[], None]
    ) -> tuple[int, list[tuple[int, bytes]]]:
        """Start the program. Return its input descriptor, and (descriptor, frame kind) for each output."""
        if self._size is None:
            pipe = subprocess.PIPE
            child = self._child = subprocess.Popen(
                argv, bufsize=0, stdin=pipe, stdout=pipe, stderr=pipe, env=env, start_new_session=True, preexec_fn=enter
            )
            outputs = [(file.fileno(), kind) for file, kind in ((child.stdout, STDOUT), (child.stderr, STDERR)) if file]
            return child.stdin.fileno() if child.stdin else -1, outputs
        master, slave = os.openpty()
        _resize(master, *self._size)

        def set_up_child() -> None:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
            enter()

        try:
            self._child = subprocess.Popen(
                argv, stdin=slave, stdout=slave, stderr=slave, env=env, start_new_session=True, preexec_fn=set_up_child
            )
        finally:
            os.close(slave)
        return master, [(master, STDOUT)]

    def _forward_output(self, source: int, kind: bytes) -> None:
        while True:
            self._reading[source] = now()
            if self._size and self._hangup_read in select.select([source, self._hangup_read], [], [])[0]:
                os.close(source)  # a program that ignores SIGHUP loses its terminal
                chunk = b""
            else:
                chunk = self._read_chunk(source)
            if not chunk:
                self._reading.pop(source)
                return
            self._reading[source] = float("inf")  # a slow client must not use up the grace period
            try:
                with self._write_lock:
                    _write(1, encode_frame(kind, chunk))
            except OSError:
                self._hang_up()
                return

    def _read_chunk(self, source: int) -> bytes:
        try:
            return os.read(source, _CHUNK_SIZE)
        except OSError:  # the last process has closed the terminal
            return b""

    def _forward_input(self, input_fd: int) -> None:
        while True:
            header = _read(HEADER.size)
            if len(header) < HEADER.size:
                return self._hang_up()
            kind, length = HEADER.unpack(header)
            content = _read(length)
            with contextlib.suppress(OSError):  # the program has closed its input
                if kind == STDIN:
                    _write(input_fd, content)
                elif kind == END and self._child.stdin:
                    self._child.stdin.close()
                elif kind == RESIZE and self._size:
                    _resize(input_fd, *TERMINAL_SIZE.unpack(content))

    def _hang_up(self) -> None:
        """Send SIGHUP to the program's process group, as a terminal does. Does nothing after the program has finished."""
        with contextlib.suppress(OSError):
            if not self._finished:
                self.is_disconnected = True
                os.killpg(self._child.pid, _SIGHUP)
                os.write(self._hangup_write, b"x")


def hang_up_in_container(variable: str) -> None:
    """Send SIGHUP to the process group that `docker exec` started with `NAME=value`. Docker forwards no signal to it."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has exited
            if variable.encode() in (process / "environ").read_bytes().split(b"\0"):
                parent = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])
                # Only the command itself has a parent outside the container. Daemons that it has started continue.
                if Path(f"/proc/{parent}/ns/mnt").readlink() != (process / "ns/mnt").readlink():
                    os.killpg(int(process.name), _SIGHUP)


def read_frame() -> bytes:
    """Return the content of the next frame on stdin."""
    return _read(HEADER.unpack(_read(HEADER.size))[1])


def _resize(terminal: int, rows: int, columns: int) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))


def _read(length: int) -> bytes:
    """Read `length` bytes from stdin, or fewer at EOF."""
    data = b""
    while len(data) < length and (chunk := os.read(0, length - len(data))):
        data += chunk
    return data


def _write(fd: int, content: bytes) -> None:
    while content:
        content = content[os.write(fd, content) :]
