"""Remember what a scan found in each file, so that the next one reads only the files whose status has changed.

The status includes the inode and the change time, which a program cannot set, so tools that preserve sizes and
modification times do not hide a change.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ..common.atomic_write import write_atomically
from ..common.version import VERSION
from .source_store import SourceStore

# A second write within one timestamp tick leaves the status unchanged, so a younger file is read again by the next scan.
SETTLE_TIME = 3.0  # seconds; the coarsest file systems have ticks of 2


class Finding(NamedTuple):
    """A file's `signature` ("" if that is not reliable), its SHA-256, and whether it looks like a secret."""

    signature: str = ""
    sha256: str = ""
    is_suspect: bool = False


def signature_of(status: os.stat_result) -> str:
    """Return a text that changes with every write to a settled file."""
    return f"{status.st_dev} {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


class FileIndex:
    """The findings of the previous scan and of this one, by path. A missing or corrupt index counts as empty.

    Args:
        key: Identifies what is scanned, and how.
        now: The Unix time in seconds at which this scan began.
    """

    def __init__(self, store: SourceStore, key: str, now: float) -> None:
        self._store, self._settled_before = store, now - SETTLE_TIME
        # Another release may detect other secrets, so it has its own index.
        self._file = store.indexes / hashlib.sha256(os.fsencode(f"{VERSION} {key}")).hexdigest()
        self.previous: dict[str, Finding] = {}
        self.found: dict[str, Finding] = {}
        with suppress(OSError, ValueError, TypeError):
            self.previous = {path: Finding(a, b, c) for path, (a, b, c) in dict(json.loads(self._file.read_bytes())).items()}

    def settled_signature(self, status: os.stat_result) -> str:
        """Return the signature to record for a file that had `status` before it was read."""
        return signature_of(status) if max(status.st_mtime, status.st_ctime) < self._settled_before else ""

    def find(self, path: str, status: os.stat_result, read: Callable[[], Finding]) -> Finding:
        """Return the previous finding if the file still has its status, and otherwise the result of `read`."""
        finding = self.previous.get(path)
        if finding is None or finding.signature != signature_of(status):
            finding = read()._replace(signature=self.settled_signature(status))
        self.found[path] = finding
        return finding

    def save(self) -> None:
        """Replace the stored index with this scan's findings. It only saves time, so a failure is ignored."""
        if self.found != self.previous:
            with suppress(OSError), self._store.locked():
                write_atomically(self._file, json.dumps(self.found).encode())
