"""Define the state of scheduled jobs. Times are Unix seconds."""

from __future__ import annotations

from dataclasses import dataclass, field

from .codec import (
    LENIENT,
    TIMESTAMP,
    StrEnum,
    timestamp,
    wire,
)
from .spec import Schedule


class JobResult(StrEnum):
    """How a run of a job ended, or why it never started. LOST means that its outcome could not be determined."""

    OK = "ok"
    FAILED = "failed"
    LOST = "lost"
    STOPPED = "stopped"
    MISSED = "missed"
    SKIPPED = "skipped"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveRun:
    """A run that is assigned to a worker."""

    id: str
    due: float = field(metadata=TIMESTAMP)
    host: str
    assigned_at: float = field(metadata=wire(clean=timestamp))


@dataclass(frozen=True, slots=True, kw_only=True)
class PastRun:
    """The outcome of one due time. `host` is None if nothing ran."""

    due: float = field(metadata=TIMESTAMP)
    host: str | None = field(default=None, metadata=LENIENT)
    result: JobResult = field(default=JobResult.UNKNOWN, metadata=LENIENT)
    reason: str = field(default="", metadata=LENIENT)
    started_at: float | None = field(default=None, metadata=wire(omit=True, lenient=True, clean=timestamp))
    duration: float | None = field(default=None, metadata=wire(omit=True, lenient=True))  # seconds
    exit_code: int | None = field(default=None, metadata=wire(omit=True, lenient=True))

    def describe(self) -> str:
        """Return a summary such as `failed on w1 after 12 s with exit code 3: disk full`."""
        location = f"on {self.host}" if self.host else ""
        duration = "" if self.duration is None else f"after {self.duration:.0f} s"
        parts = (self.result, location, duration, f"with exit code {self.exit_code}" if self.exit_code else "")
        return " ".join(filter(None, parts)) + (f": {self.reason}" if self.reason else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobState:
    """One job. The primary writes it to `keys.JOBS`, in the same transaction as the run's assignment."""

    schedule: Schedule | None = field(default=None, metadata=LENIENT)  # from which `next_due` was computed
    computed_at: float = 0.0
    next_due: int | None = field(default=None, metadata=wire(clean=timestamp))
    schedule_error: str = ""  # why `next_due` cannot be computed
    run: ActiveRun | None = None
    history: tuple[PastRun, ...] = field(default=(), metadata=wire(skip_invalid=True))  # newest first
