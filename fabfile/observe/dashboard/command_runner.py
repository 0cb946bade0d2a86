"""Run a command for the dashboard and relay its output and prompts.

The page acts as a terminal: it shows the command's plan, and the operator answers its confirmation prompt there.
Each command is a separate `inv` process, so it takes the lock, writes the audit log and handles Ctrl-C as usual.
"""

from __future__ import annotations

import codecs
import os
import signal
import subprocess
import termios
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from threading import Lock, Thread
from typing import IO, Any

from ...common.errors import RefusedError
from ...common.formatting import sanitize
from ...common.refusals import Refusal
from ...session.console.prompts import expected_answer
from ...session.ssh import sudo

_MAX_OUTPUT_LENGTH = 200_000  # characters
_PLAIN_OUTPUT_ENV = {"NO_COLOR": "1", "TERM": "dumb", "COLUMNS": "100", "PYTHONUNBUFFERED": "1"}
_SHUTDOWN_TIMEOUT = 15.0  # seconds that an interrupted command has to clean up


@dataclass(frozen=True, slots=True)
class CommandRun:
    """The state of one command.

    Attributes:
        number: The sequence number of the run, from 1.
        command: The command as an operator would type it.
        question: The answer that the pending prompt expects: `y` or a name. None if there is no prompt.
        code: The exit code, or None while the command runs.
    """

    number: int
    command: str
    output: str = ""
    question: str | None = None
    code: int | None = None

    def json(self) -> dict[str, Any]:
        return {
            "number": self.number,
            "command": self.command,
            "output": self.output,
            "question": self.question,
            "code": self.code,
        }


class CommandRunner:
    """A runner of one command at a time.

    Args:
        program: The argv that starts `inv`.
        name: The program name to display.
        options: Arguments to append to every command.
        on_change: Called whenever `last` has changed.
    """

    def __init__(self, program: Sequence[str], name: str, options: Sequence[str], on_change: Callable[[], None]) -> None:
        self._program, self._name, self._options, self._on_change = program, name, options, on_change
        self._process: subprocess.Popen[bytes] | None = None
        self._terminal, self._lock = -1, Lock()
        self.last: CommandRun | None = None

    def start(self, arguments: Sequence[str]) -> CommandRun:
        """Start a command. Raises RefusedError if another one is still running."""
        with self._lock:
            if self.last and self.last.code is None:
                raise RefusedError(
                    Refusal.ALREADY_RUNNING, f"{self.last.command} is still running", "wait for it to finish, or stop it"
                )
            self.last = CommandRun(self.last.number + 1 if self.last else 1, " ".join((self._name, *arguments)))
            parent_fd, child_fd = os.openpty()  # commands prompt only if stdin is a terminal
            _disable_echo(child_fd)
            try:
                with sudo.share_password_with_child() as (password, inherited):
                    self._process = subprocess.Popen(
                        [*self._program, *arguments, *self._options],
                        stdin=child_fd,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.STDOUT,
                        start_new_session=True,
                        env={**os.environ, **_PLAIN_OUTPUT_ENV, **password, "NEXUS_ENV": ""},  # the target is explicit
                        pass_fds=inherited,
                    )
            except OSError as error:  # for example during an upgrade of Nexus Ops; a later attempt may succeed
                os.close(parent_fd)
                self._update_run(output=f"{self.last.command} cannot be started: {error.strerror}\n", code=126)
                return self.last
            finally:
                os.close(child_fd)
            self._terminal = parent_fd
            Thread(target=self._read_output, args=(self._process, self._process.stdout, parent_fd), daemon=True).start()
            return self.last

    def answer(self, number: object, text: str) -> None:
        """Answer the pending prompt of run `number`. Ignored without one, because the page may be out of date."""
        with self._lock:
            if self.last and self.last.number == number and self.last.question is not None and self.last.code is None:
                os.write(self._terminal, text.splitlines()[0].encode()[:200] + b"\n" if text else b"\n")
                self._update_run(output=f"{self.last.output}{text}\n", question=None)
        self._on_change()

    def interrupt(self) -> None:
        """Send SIGINT to the running command, as Ctrl-C does."""
        process = self._process
        if process and process.poll() is None:
            with suppress(ProcessLookupError, PermissionError):  # macOS reports EPERM if the group has just exited
                os.killpg(process.pid, signal.SIGINT)

    def shut_down(self) -> None:
        """Interrupt the running command and give it time to clean up."""
        self.interrupt()
        if self._process:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_SHUTDOWN_TIMEOUT)

    def _read_output(self, process: subprocess.Popen[bytes], output: IO[bytes], terminal: int) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        while chunk := os.read(output.fileno(), 1 << 16):
            self._append_output(sanitize(decoder.decode(chunk)))
        code = process.wait()
        output.close()
        with self._lock:
            os.close(terminal)
            self._update_run(question=None, code=code if code >= 0 else 128 - code)
        self._on_change()

    def _append_output(self, text: str) -> None:
        with self._lock:
            output = ((self.last.output if self.last else "") + text)[-_MAX_OUTPUT_LENGTH:]
            self._update_run(output=output, question=expected_answer(output))
        self._on_change()

    def _update_run(self, **values: Any) -> None:
        if self.last:
            self.last = replace(self.last, **values)


def _disable_echo(terminal: int) -> None:
    """Turn off echo. Nothing reads the terminal's output, so its buffer would fill up."""
    settings = termios.tcgetattr(terminal)
    settings[3] &= ~termios.ECHO
    termios.tcsetattr(terminal, termios.TCSANOW, settings)
