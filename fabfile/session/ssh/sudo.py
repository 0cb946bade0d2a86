"""Run commands as root through sudo, with or without a password.

The password is sent on stdin ahead of the command's input, so it never appears in argv, the environment or a file on the
host. A marker line follows it, and a wrapper discards everything up to that marker. If sudo does not prompt, the password
is therefore not passed to the command, and none of the command's input is lost.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path

from ...common.errors import InputError
from ...common.paths import display_path, explain_read_error
from ...common.text import NotUtf8Error, decode_text

PASSWORD_FILE_VARIABLE = "NEXUS_SUDO_PASSWORD_FILE"
INPUT_LOST = "sudo discarded the input of the command"
_MAX_FILE_BYTES = 1 << 16
_PASSWORD_END_MARKER = "nexus: end of the sudo password"
# Use an absolute path and set PATH explicitly, because secure_path in sudoers can have any value or be unset.
_ENV_COMMAND = (
    '/usr/bin/env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin SSH_CONNECTION="$SSH_CONNECTION"'
)
# Run with `sh -c`, because the login shell may not be POSIX-compatible.
_SUDO_WITHOUT_PASSWORD = f'if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n -- {_ENV_COMMAND} "$@"; fi'
# -k makes sudo ignore cached credentials and always prompt. Without the marker, the command's input is incomplete:
# sudo-rs before 0.2.8 reads more than the password.
_SUDO_WITH_PASSWORD = f"""skip='while IFS= read -r line; do [ "$line" != "{_PASSWORD_END_MARKER}" ] || exec "$@"; done
echo "{INPUT_LOST}" >&2; exit 1'
if [ "$(id -u)" = 0 ]; then exec sh -c "$skip" nexus "$@"
else exec sudo -k -S -p "" -- {_ENV_COMMAND} sh -c "$skip" nexus "$@"; fi"""
_typed_password: list[str] = []  # the password that the operator typed for this run


def set_sudo_password(password: str) -> None:
    """Set the sudo password for this run."""
    _typed_password[:] = [password]


@contextmanager
def share_password_with_child() -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Make the typed password available to a child `inv` process that is started in the block.

    The password is passed in an unnamed file, which exists only in memory if the system supports that.

    Yields:
        The environment variables to set, and the file descriptors for the child to inherit.
    """
    if not _typed_password:
        yield {}, ()
        return
    if hasattr(os, "memfd_create"):
        fd = os.memfd_create("nexus")
        os.fchmod(fd, 0o600)
    else:
        with tempfile.TemporaryFile() as unnamed:  # macOS
            fd = os.dup(unnamed.fileno())
    try:
        os.write(fd, f"{_typed_password[0]}\n".encode())
        os.lseek(fd, 0, os.SEEK_SET)
        yield {PASSWORD_FILE_VARIABLE: f"/dev/fd/{fd}"}, (fd,)
    finally:
        os.close(fd)


def as_root(argv: Iterable[str], stdin: Iterable[bytes]) -> tuple[list[str], Iterable[bytes]]:
    """Return the argv and stdin that run `argv` as root. Raises InputError if the password file is unusable."""
    password = _typed_password[0] if _typed_password else _read_password_file(os.environ.get(PASSWORD_FILE_VARIABLE, ""))
    if password is None:
        return ["sh", "-c", _SUDO_WITHOUT_PASSWORD, "nexus", *argv], stdin
    return ["sh", "-c", _SUDO_WITH_PASSWORD, "nexus", *argv], _prepend_password(password, stdin)


def _prepend_password(password: str, stdin: Iterable[bytes]) -> Iterator[bytes]:
    yield f"{password}\n{_PASSWORD_END_MARKER}\n".encode()
    yield from stdin


@lru_cache(maxsize=1)
def _read_password_file(name: str) -> str | None:
    """Return the first line of the file, or None if `name` is empty."""
    if not name:
        return None
    file = Path(name).expanduser()
    try:
        if stat.S_IMODE(file.stat().st_mode) & 0o077:
            raise InputError(
                [f"{PASSWORD_FILE_VARIABLE}: {display_path(file)} is accessible by other users"],
                f"chmod 600 {display_path(file)}",
            )
        with file.open("rb") as stream:
            # On macOS, all threads that open /dev/fd/N share one offset, so only the first `read` would get the password.
            content = os.pread(stream.fileno(), _MAX_FILE_BYTES, 0) if stream.seekable() else stream.read()
        lines = decode_text(content, name).splitlines()
    except (OSError, NotUtf8Error, RuntimeError) as error:
        reason = explain_read_error(file, error)[0] if isinstance(error, OSError) else "is not a readable UTF-8 file"
        raise InputError(
            [f"{PASSWORD_FILE_VARIABLE}: {display_path(file)} {reason}"], "use a file with the password on its first line"
        ) from None
    if not lines or not lines[0]:
        raise InputError(
            [f"{PASSWORD_FILE_VARIABLE}: {display_path(file)} is empty"], "use a file with the password on its first line"
        )
    return lines[0]
