"""Decide when a leader that runs but cannot serve should stop, so that Patroni elects its synchronous standby.

Patroni keeps its own connection and writes no data, so it notices neither a hung postmaster nor a full disk.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

MIN_FREE = 16 << 20  # bytes: one segment of the write-ahead log, without which PostgreSQL crashes
SUCCESSOR_FREE = 64 << 20  # bytes
START_FREE = 96 << 20  # bytes; etcd takes 64 MB of them when it starts
PROMPT = 1.0  # seconds in which an existing session answers unless the host is overloaded
REPORT_AFTER = 10.0  # seconds; a query's temporary files can fill the disk briefly
HUNG_AFTER = 30.0  # seconds
HANDOVER_INTERVAL = 600.0  # seconds, for all members together


class Defect(Enum):
    """Why a running server cannot serve."""

    HUNG = "PostgreSQL accepts no new connection"
    DISK_FULL = "its disk is full"


@dataclass(frozen=True)
class Symptoms:
    """For how many seconds each defect has been observed without interruption."""

    hung: float = 0.0
    full: float = 0.0

    @property
    def defect(self) -> Defect | None:
        """The defect to report."""
        return Defect.HUNG if self.hung >= REPORT_AFTER else Defect.DISK_FULL if self.full >= REPORT_AFTER else None

    def after(self, seconds: float, *, has_connected: bool, query_seconds: float, free: int) -> Symptoms:
        """Add an observation that took `seconds`.

        Args:
            has_connected: Whether the server answered any new connection, even with an error.
            query_seconds: How long an existing session took to answer.
            free: The bytes available in the volume.
        """
        is_hung = not has_connected and query_seconds < PROMPT
        return Symptoms(self.hung + seconds if is_hung else 0.0, self.full + seconds if free < MIN_FREE else 0.0)

    def justify_handover(self, standby_free: int, *, is_third_ready: bool) -> bool:
        """Return whether a ready synchronous standby with these free bytes would serve better.

        A hung member rejoins after its restart. A full one cannot, so its successor needs the third member to commit.
        """
        can_replace_full = standby_free >= SUCCESSOR_FREE and is_third_ready
        return self.hung >= HUNG_AFTER or (self.defect is Defect.DISK_FULL and can_replace_full)


def free_bytes(path: Path) -> int:
    """Return the space that an ordinary user can fill, which is 0 without a free inode."""
    usage = os.statvfs(path)
    return 0 if usage.f_files and not usage.f_favail else usage.f_bavail * usage.f_frsize
