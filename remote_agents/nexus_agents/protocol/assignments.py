"""Define what the primary assigns to workers, and the placement state that it leaves for its successor."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from .codec import (
    LENIENT,
    LENIENT_TIMESTAMP,
    TIMESTAMP,
    StrEnum,
    TracksRejected,
    wire,
)
from .spec import ServiceSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment(TracksRejected):
    """The instances of one worker, by `ServiceSpec.instance`. The primary writes it to `keys.ASSIGNMENTS`.

    A service in `rejected` has an unreadable spec. That is not an instruction to stop it.
    """

    epoch: int
    services: Mapping[str, ServiceSpec] = field(metadata=wire(skip_invalid=True))


@dataclass(frozen=True, slots=True, order=True)
class AssignmentVersion:
    """The epoch of a worker's `Assignment` and the ModifyIndex of its key. An index can decrease only in a new epoch."""

    epoch: int
    index: int


RELEASE_TIMEOUT_REASON = "exceeded its release_timeout"  # stored and compared, so do not reword it


class ReleaseState(StrEnum):
    """The state of a release command. Only workers report PULLING and PULL_FAILED."""

    PULLING = "pulling"
    PULL_FAILED = "pull-failed"
    WAITING = "waiting"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignedRelease:
    """One run of a service's release command."""

    run_id: str
    spec: ServiceSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseAssignment(TracksRejected):
    """The release commands of one worker, by service. The primary writes it to `keys.RELEASE_ASSIGNMENTS`."""

    epoch: int
    releases: Mapping[str, AssignedRelease] = field(metadata=wire(skip_invalid=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRecord:
    """A service's latest release. The primary writes it to `keys.RELEASES`; a deploy deletes a failed one to retry it."""

    revision: str = field(default="", metadata=LENIENT)
    run_id: str = field(default="", metadata=LENIENT)
    host: str = field(default="", metadata=LENIENT)
    state: ReleaseState = field(default=ReleaseState.UNKNOWN, metadata=LENIENT)
    reason: str = field(default="", metadata=LENIENT)
    epoch: int = field(default=0, metadata=LENIENT)
    at: float = field(default=0.0, metadata=LENIENT_TIMESTAMP)  # Unix seconds
    ended_at: float = field(default=0.0, metadata=wire(omit=True, lenient=True))
    # A deploy has requested this run after a restore. Until the run succeeds, even an assigned version is unreleased.
    is_repeat: bool = field(default=False, metadata=wire(omit=True, lenient=True))
    spec: ServiceSpec | None = field(default=None, metadata=wire(omit=True, lenient=True))  # while it runs

    def is_open_repeat(self, revision: str) -> bool:
        """Return whether a repeat of this revision's release command was requested, and has not succeeded yet."""
        return self.is_repeat and self.revision == revision and self.state is not ReleaseState.DONE

    def awaits_repeat(self, spec: ServiceSpec) -> bool:
        """Return whether a version waits for this repeat. A rollback waits for no release command."""
        return bool(spec.release) and not spec.rolled_back_from and self.is_open_repeat(spec.revision)


def repeat_request(revision: str) -> ReleaseRecord:
    """Return the record that makes the primary run a revision's release command, even if the command succeeded before."""
    return ReleaseRecord(revision=revision, state=ReleaseState.WAITING, is_repeat=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacementFailure:
    """A revision failed on a host, so other hosts are preferred. The primary writes it in `keys.PLACEMENT_FAILURES`."""

    revision: str
    until: float = field(metadata=TIMESTAMP)  # Unix seconds
    reason: str
