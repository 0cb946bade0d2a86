"""File locks that exclude other processes on the operator's machine."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .errors import LockBusyError, NexusError
from .paths import display_path
from .polling import Attempts

LOCK_TIMEOUT = 10.0  # seconds; a lock is held for milliseconds unless its holder is suspended (Ctrl-Z)
_POLL_INTERVAL = 0.02


@contextmanager
def lock_file(path: Path, create: bool = True) -> Iterator[None]:
    """Hold an exclusive lock on `path`. The lock also excludes other threads, and is not reentrant.

    If the file is replaced during the wait, it is reopened. The locked file can therefore be the one that the lock protects.

    Args:
        path: The file to lock.
        create: Whether to create a missing file, with mode 0600. It is never removed.

    Raises:
        LockBusyError: The lock was not acquired within `LOCK_TIMEOUT` seconds.
    """
    for _ in Attempts(LOCK_TIMEOUT, _POLL_INTERVAL):
        fd = _open_lock_file(path, os.O_CREAT if create else 0)
        try:
            if _try_lock(fd, path) and _is_same_file(fd, path):
                yield
                return
        finally:
            os.close(fd)
    hint = "if another command is suspended (Ctrl-Z), stop it, then run this again"
    raise LockBusyError(f"{display_path(path)}: locked by another process for more than {LOCK_TIMEOUT:.0f} s", hint)


def _open_lock_file(path: Path, extra_flags: int) -> int:
    """Open the file for writing, which NFS locks require, or read-only if it is not writable."""
    flags = os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
    try:
        return os.open(path, flags | os.O_RDWR | extra_flags, 0o600)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        return os.open(path, flags | os.O_RDONLY)


def _try_lock(fd: int, path: Path) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        hint = "its file system does not support locks; use another one (NEXUS_STATE=DIR moves the state directory)"
        raise NexusError(f"{display_path(path)}: cannot be locked: {error.strerror}", hint) from error
    return True


def _is_same_file(fd: int, path: Path) -> bool:
    """Return whether `path` still refers to the open file."""
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


@contextmanager
def wait_for_lock(path: Path, on_wait: Callable[[], None]) -> Iterator[int]:
    """Hold an exclusive lock on `path` and yield its file descriptor. Call `on_wait` first if another process has it."""
    with path.open("w") as handle:  # never removed: two processes could then lock different files of the same name
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            on_wait()
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield handle.fileno()
