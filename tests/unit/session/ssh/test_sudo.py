"""Test running commands through sudo."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.session.ssh import sudo
from fabfile.session.ssh.errors import command_error
from fabfile.session.ssh.execute import CommandResult
from tests.support.samples.cluster import CLUSTER

PASSWORD = "correct horse"


@pytest.fixture(autouse=True)
def _reset_password(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv(sudo.PASSWORD_FILE_VARIABLE, raising=False)
    monkeypatch.setattr(sudo, "_typed_password", [])
    sudo._read_password_file.cache_clear()
    yield
    sudo._read_password_file.cache_clear()


def test_stdin_is_unchanged_without_a_password() -> None:
    argv, stdin = sudo.as_root(["cat"], [b"x"])
    assert (argv[-1], list(stdin)) == ("cat", [b"x"])
    assert "-S" not in argv[2]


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
        (b"\xff\xfe", 0o600, "is not a readable UTF-8 file"),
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
