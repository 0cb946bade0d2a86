"""Define the state of a service's update from one version to the next, and the operator's restart requests."""

from __future__ import annotations

from dataclasses import dataclass, field

from .codec import LENIENT, LENIENT_TIMESTAMP, StrEnum, short_text, wire
from .spec import ServiceSpec

MONITOR_PERIOD = 60.0  # seconds after the last instance was replaced in which a failure still reverts the version


class RolloutState(StrEnum):
    """The progress of a rollout. A rollout that has succeeded has no record."""

    UPDATING = "updating"
    MONITORING = "monitoring"  # all instances run the new version, for less than MONITOR_PERIOD
    REVERTED = "reverted"  # the previous version is the one to run, until the next deploy
    FAILED = "failed"  # and not reverted, for example with `auto_revert: false`


class FailureCause(StrEnum):
    """Why a version counts as broken."""

    CRASHED = "crashed"
    NEVER_HEALTHY = "never-healthy"
    BECAME_UNHEALTHY = "became-unhealthy"
    CANNOT_START = "cannot-start"  # its image or another input is unavailable
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutFailure:
    """The failure of one instance of the new version."""

    cause: FailureCause = field(default=FailureCause.UNKNOWN, metadata=LENIENT)
    host: str
    instance: str
    detail: str = field(default="", metadata=wire(lenient=True, clean=short_text))  # for display only


@dataclass(frozen=True, slots=True, kw_only=True)
class Rollout:
    """An update to `revision`. The primary writes it to `keys.rollout_key`, no later than that revision's first assignment.

    A deploy deletes a record that is REVERTED, to try the same revision again.
    """

    revision: str
    state: RolloutState
    previous: ServiceSpec  # the last version that worked
    at: float = field(default=0.0, metadata=LENIENT_TIMESTAMP)  # when it entered this state, in Unix seconds
    failure: RolloutFailure | None = field(default=None, metadata=wire(omit=True, lenient=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartRequest:
    """Replace every instance whose `restart_id` differs. The operator writes it to `keys.restart_request_key`."""

    id: str
