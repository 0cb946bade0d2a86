"""Define requests to drain a host or pause placement, and the primary's response. Times are Unix seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from . import keys
from .codec import (
    LENIENT,
    LENIENT_TIMESTAMP,
    MAX_TIMESTAMP,
    TIMESTAMP,
    StrEnum,
    wire,
)

MAX_DURATION = 31 * 86400.0  # seconds; a later expiry was written by a wrong clock


def is_active(until: float | None, now: float) -> bool:
    """Return whether a pause or silence that expires at `until` is in effect."""
    return until is not None and now < until < now + MAX_DURATION


def _expiry(value: Any) -> Any:
    """Treat an unreadable expiry as expired, so that it cannot silence alerts forever."""
    return value if type(value) in (int, float) and 0 <= value < MAX_TIMESTAMP else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorRequest:
    """When, by whom and why an operator made a request."""

    since: float = field(default=0, metadata=LENIENT_TIMESTAMP)
    requested_by: str = field(default="", metadata=LENIENT)
    reason: str = field(default="", metadata=LENIENT)  # for display only
    for_recovery: bool = field(default=False, metadata=wire(omit=True, lenient=True))  # a stop that `recover` ends


class DrainPurpose(StrEnum):
    """The command that requested a drain. An interrupted command recognizes its own drain by it."""

    MANUAL = "manual"
    REMOVE = "remove"
    REPLACE = "replace"
    REBOOT = "reboot"
    UPDATE = "update"


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain(OperatorRequest):
    """A request to empty a host. The operator writes it to `keys.DRAINS`. A damaged value counts as `Drain()`."""

    allow_downtime: bool = field(default=False, metadata=LENIENT)
    # None: until the drain ends.
    silence_until: float | None = field(default=None, metadata=wire(omit=True, clean=_expiry))
    purpose: DrainPurpose = field(default=DrainPurpose.MANUAL, metadata=wire(omit=True, lenient=True))
    replacement_address: str | None = field(default=None, metadata=wire(omit=True, lenient=True))  # set by `host.replace`

    def silences_alerts(self, now: float) -> bool:
        return self.silence_until is None or is_active(self.silence_until, now)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause(OperatorRequest):
    """A request to pause placement on a host or on `keys.ALL_HOSTS`. The operator writes it to `keys.PAUSES`."""

    until: float = field(metadata=TIMESTAMP)


class RemainingReason(StrEnum):
    """Why a service is still on a drained host."""

    REPLACEMENT_STARTING = "replacement-starting"
    NO_OTHER_WORKER = "no-other-worker"
    PINNED_BY_VOLUME = "pinned-by-volume"
    MEMBER_NOT_READY = "member-not-ready"
    JOB_RUNNING = "job-running"
    RELEASE_RUNNING = "release-running"
    HOST_DEAD = "host-dead"
    SPEC_UNREADABLE = "spec-unreadable"


@dataclass(frozen=True, slots=True, kw_only=True)
class RemainingService:
    """A service that is still on a drained host. If it is `stuck`, it stays until an operator acts."""

    reason: str = field(default="", metadata=LENIENT)  # for display only
    stuck: bool = field(default=False, metadata=LENIENT)
    code: RemainingReason | None = field(default=None, metadata=wire(omit=True, lenient=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class AcknowledgedRequest:
    """A drain or pause that the primary has applied. A pause has only `text`."""

    text: str = field(default="", metadata=LENIENT)
    allow_downtime: bool | None = field(default=None, metadata=wire(omit=True, lenient=True))
    remaining: Mapping[str, RemainingService] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRequestStatus:
    """The requests that are in effect. The primary writes it to `keys.HOST_REQUEST_STATUS`."""

    # By `HOST/drained` or `HOST/paused`.
    requests: Mapping[str, AcknowledgedRequest] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))
    # Service -> how many instances cannot be placed because of drains.
    missing_replicas: Mapping[str, int] = field(default_factory=dict, metadata=wire(lenient=True, skip_invalid=True))

    def drain_of(self, host: str) -> AcknowledgedRequest | None:
        return self.requests.get(f"{host}/{keys.DRAINED}")
