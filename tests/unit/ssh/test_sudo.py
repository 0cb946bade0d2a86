"""Test running commands through sudo, and that the password never reaches the command."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.ssh import sudo
from fabfile.ssh.errors import command_error
from fabfile.ssh.execute import CommandResult
from tests.support.samples.cluster import CLUSTER

PASSWORD = "correct horse"
BYTES = bytes(range(256)) * 500


@pytest.fixture(autouse=True)
def _reset_password(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv(sudo.PASSWORD_FILE_VARIABLE, raising=False)
    monkeypatch.setattr(sudo, "_typed_password", [])
    sudo._read_password_file.cache_clear()
    yield
    sudo._read_password_file.cache_clear()


def run(argv: list[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
    argv, chunks = sudo.as_root(argv, [stdin])
    return subprocess.run(argv, input=b"".join(chunks), capture_output=True, check=False)


def test_stdin_is_unchanged_without_a_password() -> None:
    argv, stdin = sudo.as_root(["cat"], [b"x"])
    assert (argv[-1], list(stdin)) == ("cat", [b"x"])
    assert "-S" not in argv[2]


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


def test_password_is_read_from_a_private_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    file.chmod(0o600)
    monkeypatch.setenv(sudo.PASSWORD_FILE_VARIABLE, str(file))
    assert b"".join(sudo.as_root(["true"], [])[1]).startswith(PASSWORD.encode() + b"\n")


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        (PASSWORD, 0o644, "is accessible by other users"),
        ("", 0o600, "is empty"),
        ("\n", 0o600, "is empty"),
        (None, 0, "not found"),
        (b"\xff\xfe", 0o600, "is not a readable text file"),
    ],
)
def test_unusable_password_file_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str | bytes | None, mode: int, message: str
) -> None:
    file = tmp_path / "password"
    if text is not None:
        file.write_bytes(text if isinstance(text, bytes) else text.encode())
        file.chmod(mode)
    monkeypatch.setenv(sudo.PASSWORD_FILE_VARIABLE, str(file))
    with pytest.raises(InputError, match=message):
        sudo.as_root(["true"], [])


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


@pytest.mark.parametrize(
    ("stderr", "hint"),
    [
        ("sudo: a password is required", "--ask-sudo-pass"),
        ("sudo: interactive authentication is required", "--ask-sudo-pass"),
        ("sudo: 3 incorrect password attempts", "sudo -k true"),
        ("sudo: Authentication failed, try again.\nsudo: maximum 3 incorrect authentication attempts", "sudo -k true"),
        ("sudo: Incorrect authentication attempt", "sudo -k true"),
        ("ops is not in the sudoers file.", "allow this user"),
        ("sudo: I'm sorry ops. I'm afraid I can't do that", "allow this user"),
    ],
)
def test_errors_of_sudo_and_sudo_rs_get_a_hint(stderr: str, hint: str) -> None:
    assert hint in command_error(CLUSTER.hosts[0], CommandResult(1, b"", stderr)).hint
