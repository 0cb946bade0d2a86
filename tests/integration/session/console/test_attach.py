"""Attaching to a program on a host: its input, output, exit code and terminal."""

from __future__ import annotations

import fcntl
import os
import signal
import struct
import subprocess
import sys
import termios
import time
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.support.polling import has_exited, wait_for

DRIVER = [sys.executable, "-m", "tests.support.attached_driver"]


def run_piped(*program: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([*DRIVER, *program], input=stdin, capture_output=True, cwd=RESOURCES_DIR, timeout=30, check=False)


def test_bytes_and_exit_code_pass_through_unchanged() -> None:
    """The data is larger than a pipe buffer, and stdout and stderr stay separate."""
    data = bytes(range(256)) * 4096
    result = run_piped("sh", "-c", "cat; echo 'to the side' >&2; exit 7", stdin=data)
    assert (result.returncode, result.stderr) == (7, b"to the side\n")
    assert result.stdout == data


@pytest.mark.parametrize(
    ("program", "code"),
    [
        (["sh", "-c", "kill -TERM $$"], 143),
        (["/no/such/program"], 127),
        (["/etc/passwd"], 126),
    ],
)
def test_signal_or_exec_failure_gives_the_shell_exit_code(program: list[str], code: int) -> None:
    assert run_piped(*program).returncode == code


def test_arguments_are_not_expanded() -> None:
    args = ["$HOME", "a b", "", "*", "; exit 1", "--help", "%n"]
    assert run_piped("printf", "<%s>", *args).stdout.decode() == "".join(f"<{arg}>" for arg in args)


def test_background_child_is_not_waited_for() -> None:
    """The child keeps the program's stdout open."""
    pid = int(run_piped("sh", "-c", "sleep 300 & echo $!").stdout)
    os.kill(pid, signal.SIGKILL)  # raises if it has already exited


class Terminal:
    """The driver, running in a pseudo-terminal."""

    def __init__(self, *program: str) -> None:
        self.master, slave = os.openpty()
        self.resize(30, 90)
        self.driver = subprocess.Popen(
            [*DRIVER, *program], stdin=slave, stdout=slave, stderr=slave, cwd=RESOURCES_DIR, start_new_session=True
        )
        os.close(slave)
        self.output = b""

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def expect(self, text: bytes) -> None:
        """Wait until the output contains `text`."""
        while text not in self.output:
            self.output += os.read(self.master, 4096)

    def send(self, text: bytes) -> None:
        os.write(self.master, text)


def test_terminal_size_and_keystrokes_are_forwarded() -> None:
    """Ctrl-C goes to the program, which may handle it and continue."""
    script = """
        trap 'echo kept; interrupted=1' INT
        test -t 0 && stty size
        read x; echo "got $x"
        while [ "$(stty size)" = "30 90" ]; do sleep 0.05; done
        stty size
        until [ "$interrupted" ]; do sleep 0.05; done
        exit 3
    """
    terminal = Terminal("sh", "-c", script)
    terminal.expect(b"30 90")
    terminal.send(b"one\r")
    terminal.expect(b"got one")
    terminal.resize(40, 100)
    terminal.expect(b"40 100")
    terminal.send(b"\x03")
    terminal.expect(b"kept")
    assert terminal.driver.wait(30) == 3


def test_program_exits_when_the_client_disconnects(tmp_path: Path) -> None:
    """Closing a laptop must not leave a console running on the host."""
    pid_file = tmp_path / "pid"
    terminal = Terminal("sh", "-c", f"echo $$ >{pid_file}; echo begun; exec sleep 60")
    terminal.expect(b"begun")
    terminal.driver.kill()
    terminal.driver.wait()
    pid = int(pid_file.read_text())
    wait_for(lambda: has_exited(pid))


def test_escape_sequence_detaches_from_an_unresponsive_program(tmp_path: Path) -> None:
    """As in ssh, Enter ~ . detaches, even if typed slowly. A ~ elsewhere goes to the program.

    A program that ignores SIGHUP exits because its terminal is closed.
    """
    pid_file = tmp_path / "pid"
    terminal = Terminal("sh", "-c", f"trap '' HUP INT; echo $$ >{pid_file}; stty raw; echo begun; exec cat")
    terminal.expect(b"begun")
    terminal.send(b"a~.b")
    terminal.expect(b"a~.b")
    for key in (b"\r", b"~", b"."):
        terminal.send(key)
        time.sleep(0.1)
    assert terminal.driver.wait(30) == 255
    wait_for(lambda: has_exited(int(pid_file.read_text())))
