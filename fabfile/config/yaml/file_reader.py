"""Interface for reading the project files that a configuration refers to."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable

# Returns the content of a file, given its name as written in services.yml. Raises OSError if it cannot be read.
FileReader = Callable[[str], bytes]


class PathRefusedError(OSError):
    """A local path must not be read or uploaded. `strerror` is the reason, phrased to follow `filename`."""

    def __init__(self, name: object, reason: str) -> None:
        super().__init__(errno.EPERM, reason, str(name))

    def __str__(self) -> str:
        return f"{self.filename} {self.strerror}"


class PrivateKeyError(PathRefusedError):
    """A file must not be uploaded, because it contains a private key. `content` is for reading its other parts."""

    content = b""


def describe_read_error(error: OSError) -> str:
    """Describe why a `FileReader` failed, phrased to follow the file's name."""
    reason = error.strerror or str(error)
    return reason if isinstance(error, PathRefusedError) else f"cannot be read: {reason.lower()}"


def null_reader(name: str) -> bytes:
    """Report every file as missing. This is the reader for a configuration that was not loaded from disk."""
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
