"""Test running a program on hosts over real SSH: arguments, output, exit codes and termination."""

from __future__ import annotations

import os
import pwd
from collections import defaultdict
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from fabfile.common.errors import HostError
from fabfile.session.ssh.parallel_command import ParallelCommand
from fabfile.session.ssh.remote import Remote
from tests.support.hosts.loopback_sshd import Sshd
from tests.support.polling import has_exited, wait_for

as_root = pytest.mark.skipif(os.getuid() != 0, reason="switching users requires root")
CURRENT_USER = pwd.getpwuid(os.getuid()).pw_name


def run_on(
    remote: Remote, *program: str, user: str = CURRENT_USER
) -> tuple[dict[str, int], list[HostError], dict[bool, bytes]]:
    """Run the program. Return the exit codes, the errors, and the output (stderr under True, stdout under False)."""
    output: dict[bool, bytes] = defaultdict(bytes)

    def collect(_host: str, is_error: bool, chunk: bytes) -> None:
        output[is_error] += chunk

    return *ParallelCommand(program, user, collect).run([remote], 1, lambda *_: None), output


def test_stdout_stderr_and_exit_code_are_returned_separately(remote: Remote) -> None:
    """The output is larger than a pipe buffer, and stdin is empty."""
    codes, errors, output = run_on(remote, "sh", "-c", "cat; seq 100000; echo aside >&2; exit 3")
    assert (codes, errors, output[True]) == ({"m1": 3}, [], b"aside\n")
    assert output[False].splitlines()[-1] == b"100000"


def test_arguments_are_not_interpreted_by_a_shell(remote: Remote) -> None:
    args = ["$HOME", "a b", "", "*", "; exit 1", "--help", "%n", "!x", "\\", "'", "ü\n"]
    assert run_on(remote, "printf", "<%s>", *args)[2][False].decode() == "".join(f"<{arg}>" for arg in args)


@pytest.mark.parametrize(
    ("program", "code", "stderr"),
    [
        ("/no/such", 127, b"/no/such: No such file or directory\n"),
        ("/etc/passwd", 126, b"/etc/passwd: Permission denied\n"),
    ],
)
def test_missing_or_non_executable_program_is_reported(remote: Remote, program: str, code: int, stderr: bytes) -> None:
    codes, _, output = run_on(remote, program)
    assert (codes, output[True]) == ({"m1": code}, stderr)


@as_root
def test_switching_user_drops_roots_groups_and_environment(remote: Remote) -> None:
    script = 'id -un; id -Gn; echo "$USER $LOGNAME"; test -r /etc/shadow || echo no'
    _, _, output = run_on(remote, "sh", "-c", script, user="nobody")
    assert output[False] == b"nobody\nnogroup\nnobody nobody\nno\n"
    codes, _, output = run_on(remote, "true", user="no-such-user")
    assert (codes, output[True]) == ({"m1": 126}, b"user no-such-user not found\n")


@pytest.fixture
def started(remote: Remote, tmp_path: Path) -> tuple[ParallelCommand, Thread, int, list[Any]]:
    """Start a 60 s program. Return the command, the waiting thread, the PID, and a list that receives the result."""
    file, results = tmp_path / "pid", list[Any]()
    command = ParallelCommand(["sh", "-c", f"echo $$ >{file}; exec sleep 60"], CURRENT_USER, lambda *_: None)
    thread = Thread(target=lambda: results.append(command.run([remote], 1, lambda *_: None)), daemon=True)
    thread.start()
    wait_for(lambda: file.exists() and file.read_text())
    return command, thread, int(file.read_text()), results


def test_terminate_stops_the_remote_process(started: tuple[ParallelCommand, Thread, int, list[Any]]) -> None:
    command, thread, pid, results = started
    assert command.terminate(timeout=30) == []
    wait_for(lambda: has_exited(pid))
    thread.join(30)
    assert results == [({"m1": 129}, [])]


def test_terminate_returns_hosts_where_the_process_survives(remote: Remote, tmp_path: Path, hang: str) -> None:
    file = tmp_path / "pid"
    command = ParallelCommand(["sh", "-c", f"trap '' HUP; echo $$ >{file}; {hang}"], CURRENT_USER, lambda *_: None)
    Thread(target=lambda: command.run([remote], 1, lambda *_: None), daemon=True).start()
    wait_for(lambda: file.exists() and file.read_text())
    assert command.terminate(timeout=0.5) == ["m1"]


def test_lost_connection_stops_the_remote_process(
    server: Sshd, started: tuple[ParallelCommand, Thread, int, list[Any]]
) -> None:
    _, thread, pid, results = started
    server.drop()
    wait_for(lambda: has_exited(pid))
    thread.join(30)
    [(codes, [error])] = results
    assert (codes, error.message) == ({}, "m1: the connection was lost, so the command was signaled to stop")


def test_command_terminated_before_start_is_not_run(remote: Remote, tmp_path: Path) -> None:
    """The operator can interrupt while a host is still connecting."""
    command = ParallelCommand(["touch", str(tmp_path / "ran")], CURRENT_USER, lambda *_: None)
    command.terminate(timeout=0)
    command.run([remote], 1, lambda *_: None)
    assert not (tmp_path / "ran").exists()
