"""Record this manager's leadership terms on disk.

The log is a ring buffer with one `LeadershipTerm` line per epoch. It survives the process and does not depend on
Consul. Each committed write updates the current line, so the log shows when the lease expired even if the process is
killed. fabfile/health/history.py compares the logs of all managers to detect overlapping terms.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...common.notify import log
from ...common.runtime import now, wall_time
from ...protocol.codec import encode, try_decode
from ...protocol.leadership import LeadershipTerm

TERM_LOG_FILE = "leadership-terms"  # in the orchestrator's state directory
LINE_SIZE, MAX_LINES = 256, 256  # bytes per line, and the number of terms that are retained
_MAX_REASON_LENGTH = 60


class TermLog:
    """The writer of the term log.

    A disk error loses the record but never stops the primary. Writes are not synced, so as not to delay an election.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._slot = 0
        self._term: LeadershipTerm | None = None  # the current term
        self._failed = False
        with suppress(OSError):  # created immediately, because readers report a missing file as an error
            os.close(self._open())

    def begin(self, epoch: int, session: str, remaining: float) -> None:
        """Start a term whose lease expires in `remaining` seconds."""
        at = wall_time()
        newest = self._newest()
        self._slot = (newest[0] + 1) % MAX_LINES if newest else 0
        self._term = LeadershipTerm(epoch=epoch, session=session, since=round(at, 3), until=at, end_reason="")
        self._write(self._term, at + remaining)

    def extend(self, remaining: float) -> None:
        """Record that the current term's lease now expires in `remaining` seconds."""
        if self._term:
            self._write(self._term, wall_time() + remaining)

    def end(self, reason: str) -> None:
        """End the current term, if any, at the current time or at the lease's expiry, whichever is earlier."""
        if self._term:
            self._write(replace(self._term, end_reason=_sanitize_reason(reason)), min(self._term.until, wall_time()))
            self._term = None

    def end_abandoned(self, reason: str) -> None:
        """End a term that an earlier process left open. The caller must know that the process has exited."""
        newest = self._newest()
        if newest and not newest[1].end_reason:
            self._slot, self._term = newest
            self.end(reason)

    def _write(self, term: LeadershipTerm, until: float) -> None:
        self._term = replace(term, until=round(until, 3), clock_origin=round(wall_time() - now(), 3))
        line = encode(self._term).ljust(LINE_SIZE - 1) + b"\n"
        try:
            descriptor = self._open()
            try:
                os.pwrite(descriptor, line, self._slot * LINE_SIZE)
            finally:
                os.close(descriptor)
        except OSError as error:
            if not self._failed:
                log(f"cannot record the leadership term: {error}")
            self._failed = True

    def _open(self) -> int:
        """Open the file and allocate its full size, so that later writes succeed on a full disk."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if os.fstat(descriptor).st_size != LINE_SIZE * MAX_LINES:
            os.pwrite(descriptor, (" " * (LINE_SIZE - 1) + "\n").encode() * MAX_LINES, 0)
            os.ftruncate(descriptor, LINE_SIZE * MAX_LINES)
        return descriptor

    def _newest(self) -> tuple[int, LeadershipTerm] | None:
        """Return the slot and the term with the highest epoch, or None if the log is empty."""
        try:
            lines = [try_decode(LeadershipTerm, line) for line in self._path.read_bytes().split(b"\n")]
        except OSError:
            return None
        terms = [(slot, line) for slot, line in enumerate(lines[:MAX_LINES]) if line]
        return max(terms, key=lambda pair: (pair[1].epoch, pair[1].since), default=None)


def _sanitize_reason(reason: str) -> str:
    """Truncate a reason and replace the characters that JSON would escape, so that the line fits in its slot."""
    sanitized = "".join(c if c.isascii() and c.isprintable() and c not in '"\\' else " " for c in reason)
    return sanitized[:_MAX_REASON_LENGTH]
