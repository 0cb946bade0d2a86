"""Test running commands through sudo.

These cases need real processes. The others are in tests/unit.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from fabfile.session.ssh import sudo
from fabfile.session.ssh.errors import command_error
from fabfile.session.ssh.execute import CommandResult
from tests.support.samples.cluster import CLUSTER
from tests.unit.session.ssh import test_sudo as unit_tests
from tests.unit.session.ssh.test_sudo import PASSWORD

_reset_password = unit_tests._reset_password
BYTES = bytes(range(256)) * 500


def run(argv: list[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
    argv, chunks = sudo.as_root(argv, [stdin])
    return subprocess.run(argv, input=b"".join(chunks), capture_output=True, check=False)


@pytest.mark.parametrize(("uid", "prompt"), [(0, "exit 1"), (1000, ":"), (1000, "read -r _")])
def test_password_is_not_in_argv_or_the_commands_stdin(
    uid: int, prompt: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds if sudo does not prompt. A wrong password for the real sudo could lock the user's account."""
    for name, body in {
        "id": f"echo {uid}",
        "sudo": f'{prompt}; while [ "$1" != -- ]; do shift; done; shift; exec "$@"',
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    sudo.set_sudo_password(PASSWORD)
    argv, stdin = sudo.as_root(["cat"], [BYTES])
    assert PASSWORD not in " ".join(argv)
    assert b"".join(stdin).startswith(PASSWORD.encode() + b"\n")
    assert run(["cat"], BYTES).stdout == BYTES
    assert run(["sh", "-s"], b"echo $((1+1))").stdout == b"2\n"


@pytest.mark.parametrize("password", ["", PASSWORD])
def test_programs_are_found_regardless_of_secure_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, password: str
) -> None:
    """The fake sudo removes all system directories from PATH. SSH_CONNECTION must also be passed on."""
    for name, text in (
        ("id", "echo 1000"),
        ("sudo", 'while [ "$1" != -- ]; do [ "$1" != -S ] || read -r _; shift; done; shift; PATH=/nowhere exec "$@"'),
    ):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 1 192.0.2.2 22")
    if password:
        sudo.set_sudo_password(password)
    result = run(["sh", "-c", 'cat; echo "$SSH_CONNECTION"; command -v stat'], b"in\n")
    assert result.stdout.startswith(b"in\n192.0.2.1 1 192.0.2.2 22\n/"), result.stderr


def test_command_does_not_run_if_sudo_consumed_its_input(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """sudo-rs 0.2.5 reads ahead of the password. An empty script would otherwise succeed."""
    for name, text in (("id", "echo 1000"), ("sudo", 'cat >/dev/null; while [ "$1" != -- ]; do shift; done; shift; "$@"')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    sudo.set_sudo_password(PASSWORD)
    result = run(["echo", "ran"], b"input")
    assert (result.returncode, result.stdout) == (1, b"")
    assert "0.2.8" in command_error(CLUSTER.hosts[0], CommandResult(1, b"", result.stderr.decode())).hint
