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


@dataclass(frozen=True, slots=True, kw_only=True)
class JobState:
    """One job. The primary writes it to `keys.job_key`, in the same transaction as the run's assignment."""

    schedule: Schedule | None = field(default=None, metadata=LENIENT)  # from which `next_due` was computed
    computed_at: float = 0.0
    next_due: int | None = field(default=None, metadata=wire(clean=timestamp))
    schedule_error: str = ""  # why `next_due` cannot be computed
    run: ActiveRun | None = None
    history: tuple[PastRun, ...] = field(default=(), metadata=wire(skip_invalid=True))  # newest first
