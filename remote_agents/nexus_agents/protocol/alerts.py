"""Define the alert agents' shared state, their outbox and silences. Times are Unix seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from .codec import (
    LENIENT,
    LENIENT_TIMESTAMP,
    TIMESTAMP,
    Extensible,
    StrEnum,
    wire,
)
from .hosts import OperatorRequest
from .leadership import PrimaryLock


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A problem or a one-time occurrence that an alert rule has detected."""

    id: str  # stable for as long as it is the same problem
    rule: str
    text: str
    resolved_text: str = ""
    action: str = ""  # what the cluster does about it
    next_command: str = ""
    host: str = ""  # empty for the whole cluster
    app: str = field(default="", metadata=wire(omit=True))  # empty unless it is about a service or a volume
    min_duration: float = 0.0  # seconds before it is sent
    started_at: float | None = None
    level: int = 0  # an increase is sent again
    urgent: bool = False
    once: bool = False  # an occurrence, which never resolves


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """A condition and its notification history."""

    condition: Condition
    since: float
    notified_at: float | None = None
    notified_level: int = 0
    cleared_at: float | None = None
    pending: bool = field(default=False, metadata=LENIENT)  # must be sent even if it clears first


@dataclass(frozen=True, slots=True, kw_only=True)
class AlertState:
    """The state of alerting. The responsible manager writes it to `keys.ALERT_STATE` with check-and-set."""

    evaluator: str = field(default="", metadata=LENIENT)
    updated_at: float = field(default=0.0, metadata=LENIENT)
    incidents: Mapping[str, Incident] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))
    sent_at: tuple[float, ...] = field(default=(), metadata=wire(lenient=True, skip_invalid=True))
    primary: PrimaryLock | None = field(default=None, metadata=LENIENT)  # only its host and epoch
    # Services that have had all their instances at some time.
    once_ready: tuple[str, ...] = field(default=(), metadata=wire(lenient=True, skip_invalid=True))
    # Hosts that have been in the catalog.
    members: tuple[str, ...] = field(default=(), metadata=wire(lenient=True, skip_invalid=True))


class NotificationState(StrEnum):
    """What a notification reports."""

    FIRING = "firing"
    RESOLVED = "resolved"
    TEST = "test"
    HEARTBEAT = "heartbeat"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Notification(Extensible):
    """A message and its delivery status, below `keys.ALERT_OUTBOX`. Any host can write it."""

    id: str = field(default="", metadata=LENIENT)
    title: str
    text: str
    state: NotificationState = field(default=NotificationState.UNKNOWN, metadata=LENIENT)
    urgent: bool = field(default=False, metadata=LENIENT)
    cluster: str = field(default="", metadata=LENIENT)
    created_by: str = field(default="", metadata=LENIENT)
    condition_ids: tuple[str, ...] = ()
    apps: tuple[str, ...] = field(default=(), metadata=wire(omit=True, lenient=True))  # those of its conditions
    at: float = field(metadata=TIMESTAMP)
    pending_channels: tuple[str, ...]
    first_sender: str
    only_sender: str | None = None
    current_sender: str | None = None
    failed: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # host -> channel -> error
    sent: Mapping[str, str] = field(default_factory=dict)  # channel -> host
    done_at: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """What only a host itself can observe. Its alert agent writes it to `keys.HOST_FACTS`."""

    at: float = field(default=0.0, metadata=LENIENT_TIMESTAMP)
    # Mount point -> percent used.
    disks: Mapping[str, float] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))
    # Unit -> problem. None if systemd did not respond.
    failing_units: Mapping[str, str] | None = field(default=None, metadata=LENIENT)
    firewall_inactive: bool = field(default=False, metadata=wire(omit=True))  # the deployed rules were removed or modified
    last_snapshot_at: float | None = field(default=None, metadata=LENIENT_TIMESTAMP)
    certificate_expires_at: float | None = field(default=None, metadata=LENIENT_TIMESTAMP)


@dataclass(frozen=True, slots=True, kw_only=True)
class Silence(OperatorRequest):
    """Suppresses matching alerts. The operator writes it below `keys.SILENCES`. An empty rule or host matches all."""

    until: float = field(metadata=TIMESTAMP)
    rule: str | None = ""
    host: str | None = ""
