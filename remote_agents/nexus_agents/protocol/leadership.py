"""Define the primary's lock, heartbeat, handover and event log. Times are Unix seconds."""

from __future__ import annotations

from dataclasses import dataclass, field

from .codec import (
    LENIENT,
    TIMESTAMP,
    StrEnum,
    timestamp,
    wire,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrimaryLock:
    """The value of `keys.PRIMARY_LOCK`, written by the primary. It is current only while a session holds the key."""

    host: str
    epoch: int
    session: str = field(default="", metadata=wire(omit=True, lenient=True))
    since: float | None = field(default=None, metadata=wire(omit=True, lenient=True, clean=timestamp))


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """The primary writes it to `keys.HEARTBEAT` every second, and the standbys watch it."""

    session: str
    sequence: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PromotionRequest:
    """The operator writes it to `keys.PROMOTION`. The named manager adds its session when it can take over."""

    host: str
    ready_session: str | None = field(default=None, metadata=wire(omit=True, lenient=True))


class EventKind(StrEnum):
    """The type of an entry in the event log."""

    ELECTED = "elected"
    RESIGNED = "resigned"
    PROMOTION_DECLINED = "declined"
    PLACE = "place"
    REMOVE = "remove"
    REPLACE = "replace"
    PROMOTED = "promoted"  # a standby has taken over its volumes
    HOLD_ENDED = "hold-ended"  # the command that held a volume has died
    SCALE = "scale"
    BLOCKED = "wait"
    ANONYMOUS_VOLUMES = "anonymous-volumes"
    RELEASE = "release"
    REVERTED = "reverted"
    ROLLOUT_FAILED = "failed"  # and not reverted
    DRAINED = "drained"
    PAUSED = "paused"
    JOB_STARTED = "run"
    JOB_ENDED = "ended"
    JOB_MISSED = "missed"
    JOB_SKIPPED = "skipped"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """An action of the primary, which writes it to `keys.event_key` in the same transaction.

    The last five fields have defaults because the lock fills them in when it commits the event.
    """

    kind: EventKind = field(default=EventKind.UNKNOWN, metadata=LENIENT)
    text: str
    service: str | None = field(default=None, metadata=wire(omit=True, lenient=True))
    target: str | None = field(default=None, metadata=wire(omit=True, lenient=True))  # the affected host
    app: str | None = field(default=None, metadata=wire(omit=True, lenient=True))  # of `service`
    at: float = field(default=0.0, metadata=TIMESTAMP)
    epoch: int = 0
    host: str = ""  # the primary
    session: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeadershipTerm:
    """A period in which a manager considered itself primary: one line of the term log on its disk."""

    epoch: int
    session: str = ""
    since: float
    until: float
    end_reason: str  # empty until the term has ended
    # Wall time minus monotonic time; changes when the clock is set.
    clock_origin: float = 0.0
