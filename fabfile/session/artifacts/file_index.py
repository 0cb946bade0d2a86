"""A cache of scan results per file, so that the next scan reads only the files whose `stat` result has changed.

The comparison includes the inode and the change time, which a program cannot set. A change is therefore detected even if a
tool preserves the file's size and modification time.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ...common.atomic_write import write_atomically
from ...common.version import VERSION
from .source_store import SourceStore

# A second write within one timestamp tick leaves the `stat` result unchanged. The next scan therefore reads a file again
# if the file was modified less than this long before the current scan.
SETTLE_TIME = 3.0  # seconds; the coarsest file systems have a timestamp resolution of 2 s


class Finding(NamedTuple):
    """The result of scanning one file: its signature, its SHA-256, and whether it looks like a secret.

    `signature` is the result of `signature_of`, or empty if the next scan must read the file again.
    """

    signature: str = ""
    sha256: str = ""
    is_suspect: bool = False


def signature_of(status: os.stat_result) -> str:
    """Return a string that changes with every write to a file that is older than `SETTLE_TIME`."""
    return f"{status.st_dev} {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


class FileIndex:
    """The findings of the previous scan and of the current scan, by path. A missing or corrupt index counts as empty.

    Args:
        key: Identifies what is scanned, and how.
        now: The Unix time in seconds at which this scan began.
    """

    def __init__(self, store: SourceStore, key: str, now: float) -> None:
        self._store = store
        self._settled_before = now - SETTLE_TIME
        # Each version of Nexus Ops has its own index, because the rules that detect secrets can differ.
        self._file = store.indexes / hashlib.sha256(os.fsencode(f"{VERSION} {key}")).hexdigest()
        self.previous: dict[str, Finding] = {}
        self.found: dict[str, Finding] = {}
        with suppress(OSError, ValueError, TypeError):
            self.previous = {path: Finding(a, b, c) for path, (a, b, c) in dict(json.loads(self._file.read_bytes())).items()}

    def settled_signature(self, status: os.stat_result) -> str:
        """Return the signature to record for a file, or "" if the file changed within `SETTLE_TIME` of the scan's start.

        `status` must have been taken before the file was read.
        """
        return signature_of(status) if max(status.st_mtime, status.st_ctime) < self._settled_before else ""

    def find(self, path: str, status: os.stat_result, read: Callable[[], Finding]) -> Finding:
        """Record and return a file's finding: the previous finding if the file is unchanged, otherwise that of `read`."""
        finding = self.previous.get(path)
        if finding is None or finding.signature != signature_of(status):
            finding = read()._replace(signature=self.settled_signature(status))
        self.found[path] = finding
        return finding

    def save(self) -> None:
        """Replace the stored index with this scan's findings. Errors are ignored, because the index is only a cache."""
        if self.found != self.previous:
            with suppress(OSError), self._store.locked():
                write_atomically(self._file, json.dumps(self.found).encode())
