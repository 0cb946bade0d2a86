"""Define which hosts have an application's standby volumes, and evaluate how old the standby's copy is.

The active host runs the services. The standby host has a copy of all those volumes from one instant.
docs/development/standby.md describes the protocol.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from . import keys
from .codec import LENIENT, OPTIONAL, TIMESTAMP, StrEnum, short_text, wire, within
from .salvage import StrandedCopy, read_stranded_copies
from .takeover import Obstacle
from .timing import format_duration
from .view import KvView
from .volumes import VOLUME_NAME

STANDBY_PORT = 876  # on each worker's mesh address; privileged, like the other ports of the agents
BARRIER_PORT = 877  # likewise
INTACT_HEADER = "X-Nexus-Intact"  # in the barrier's response: the milliseconds since a write could last have been undone
TAKEOVER_HEADER = "X-Nexus-Takeover"  # likewise: a number that changes with every takeover
QUESTION_TIMEOUT = 10.0  # seconds after which a question to the barrier is repeated
STANDBY_DIRECTORY = ".standby"  # in the volumes' directory, with one subdirectory per application
LEASE_SCRIPT = "/usr/local/lib/nexus/standby-lease.sh"
APP_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
CYCLE = 5.0  # seconds from the start of one transfer to the start of the next
BEHIND_AFTER = 30.0  # seconds; an older copy is reported as behind
SLOW_AFTER = 60.0  # seconds; a copy that is too slow for longer is a problem
REPORT_INTERVAL = 30.0  # seconds between reports while nothing changes
MIN_IMAGE_SIZE = 512 << 20  # bytes
_MAX_RESERVE = 1 << 30  # bytes
_MAX_IMAGE_RESERVE = 10 << 30  # bytes
_COUNTER = wire(clean=within(0, 2**53))


def usable_space(total: int, free: int) -> int:
    """Return the bytes that a copy may use on a disk with these sizes in bytes.

    The host retains a reserve of 5 % of the disk, at most 1 GiB. The result is negative if less than that is free.
    """
    return free - min(_MAX_RESERVE, total // 20)


def image_space(total: int, free: int) -> int:
    """Return the bytes that an image may grow by on a disk with these sizes in bytes.

    A tenth of the disk, at most 10 GiB, remains for databases, backups and restores. The result can be negative.
    """
    return free - min(_MAX_IMAGE_RESERVE, total // 10)


def _volume_names(value: Any) -> Any:
    if isinstance(value, list) and not all(isinstance(name, str) and VOLUME_NAME.fullmatch(name) for name in value):
        raise ValueError("invalid volume name")  # the names are used in paths
    return value


class Role(StrEnum):
    """A host's role for one application's standby volumes."""

    ACTIVE = "active"
    STANDBY = "standby"
    NONE = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class Takeover:
    """An automatic failover away from `host`.

    Data that `host` wrote between the Unix times `equal_at` and `at` may be missing. If `was_protected`, that excludes
    the writes whose responses waited for the standby.
    """

    host: str
    equal_at: float = field(metadata=TIMESTAMP)
    at: float = field(metadata=TIMESTAMP)
    was_protected: bool = field(default=False, metadata=OPTIONAL)

    def describe_loss(self, period: str) -> str:
        """Return which writes may be missing, as a clause. `period` is a phrase such as `since 12:00`."""
        exception = ", except those that a response has acknowledged" if self.was_protected else ""
        return f"writes {period} may be missing{exception}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyRecord:
    """The hosts of an application's standby volumes, under `keys.STANDBY_RECORDS`. Each write is a compare-and-set.

    The record is never deleted, because its generation must not restart. Each host stores the record, and ignores a
    record with a lower generation.

    Attributes:
        generation: Increases with every change, except one of `min_free` or `is_async`.
        active: The host that runs the services, which the volumes' placements also name. Empty if the application no longer
            has standby volumes.
        standby: The host that receives the copy. Empty while no worker can be the standby.
        addresses: The mesh addresses of both hosts, by name.
        promote_from: The lowest sequence number of a copy from which the active host may continue. 0 if that host was never
            a standby.
        retains_copies: Whether the volumes or hosts that this generation drops may have the newest data. Their copies
            then become old copies. Otherwise they are deleted.
        takeover: The last automatic failover, if any.
        min_free: The bytes that the services should see as free. Records that differ only in it are equal.
        is_async: Whether responses do not wait for the standby. Records that differ only in it are equal too.
    """

    generation: int = field(default=0, metadata=_COUNTER)
    active: str = ""
    standby: str = ""
    addresses: Mapping[str, str] = field(default_factory=dict)
    volumes: tuple[str, ...] = field(default=(), metadata=wire(clean=_volume_names))
    promote_from: int = field(default=0, metadata=_COUNTER)
    retains_copies: bool = False
    takeover: Takeover | None = field(default=None, metadata=OPTIONAL)
    min_free: int = field(default=0, compare=False, metadata=OPTIONAL)
    is_async: bool = field(default=False, compare=False, metadata=OPTIONAL)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The active host and then the standby, without empty names."""
        return tuple(filter(None, (self.active, self.standby)))

    def role_of(self, host: str) -> Role:
        return Role.ACTIVE if host == self.active else Role.STANDBY if host == self.standby else Role.NONE


def _token(value: Any) -> Any:
    if isinstance(value, str) and not re.fullmatch("[0-9a-f]{16}", value):
        raise ValueError("invalid token")  # the token is used in a path
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The identity of a snapshot of the volumes.

    `sequence` keeps increasing when the volumes move to another host. `at` is the Unix time on the host that took the
    snapshot.
    """

    sequence: int = field(metadata=_COUNTER)
    token: str = field(metadata=wire(clean=_token))
    at: float = field(metadata=TIMESTAMP)

    @property
    def name(self) -> str:
        return f"{self.sequence}-{self.token}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageState:
    """The state that a host stores in its image.

    Attributes:
        record: The last applied record.
        copy: The newest snapshot that both hosts had.
        scrubbed_at: The Unix time at which the last scrub ended.
        damage: The path of a damaged file in this host's volumes or copy, starting with the volume's name.
    """

    record: StandbyRecord = field(default_factory=StandbyRecord)
    copy: Snapshot | None = None
    scrubbed_at: float = field(default=0, metadata=OPTIONAL)
    damage: str = field(default="", metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyReport:
    """The active host's report on its standby, under `keys.STANDBY_REPORTS`. Times are Unix seconds.

    Attributes:
        equal_at: When the standby's copy was last known to equal the volumes. 0 if that standby has never had a copy.
        problem: Why the last attempt to copy has failed.
        is_almost_full: Whether the active host's image needs to grow, and the host's disk has no free space.
        damage: The path of a damaged file on the active host.
    """

    standby: str
    at: float = field(metadata=TIMESTAMP)
    equal_at: float = field(default=0, metadata=TIMESTAMP)
    problem: str = field(default="", metadata=wire(omit=True, lenient=True, clean=short_text))
    is_almost_full: bool = field(default=False, metadata=LENIENT)
    damage: str = field(default="", metadata=wire(omit=True, lenient=True, clean=short_text))


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """A line that the `standby` subcommand prints. The last line of `flush` has the standby's `copy`."""

    sent: int = field(default=0, metadata=OPTIONAL)  # bytes
    copy: Snapshot | None = field(default=None, metadata=OPTIONAL)
    retained: tuple[str, ...] = field(default=(), metadata=OPTIONAL)  # the names of new old copies


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyHealth:
    """The state of one application's standby. `age` is in seconds, or None if the standby has no known copy.

    Attributes:
        in_sync: Whether the primary has recorded that the two hosts are in sync, so that the active host needs a lease.
        blocker: Why the standby could not take over if the active host failed.
        lacks_lease: Whether the active host reports that its lease has ended.
        obstacle: Why the standby has not taken over from an active host that is down.
        slow_for: The seconds for which the active host has run alone because writes waited too long, or None.
        has_barrier: Whether the network table tells load balancers to hold the responses to writes.
        old_balancers: The load balancers whose agents ignore that. Only the operator's commands can find them.
        stranded: The old copies with files that the volumes lack. They do not affect the standby, so `problem` omits them.
    """

    app: str
    record: StandbyRecord
    stranded: tuple[StrandedCopy, ...] = ()
    age: float | None = None
    cause: str = ""
    in_sync: bool = False
    blocker: Obstacle | None = None
    lacks_lease: bool = False
    obstacle: str = ""
    is_almost_full: bool = False
    damage: str = ""
    slow_for: float | None = None
    has_barrier: bool = False
    old_balancers: tuple[str, ...] = ()

    @property
    def protects_writes(self) -> bool:
        """Whether a write survives an automatic takeover once its client has the response."""
        return self.has_barrier and not self.old_balancers

    @property
    def can_take_over(self) -> bool:
        return not self.takeover_obstacle

    @property
    def takeover_obstacle(self) -> str:
        """Why the standby cannot take over, as a clause, or an empty string."""
        if reason := self.obstacle or (self.blocker.reason if self.blocker else ""):
            return reason
        if self.slow_for is not None:
            return f"its copy has been too slow for the writes for {format_duration(self.slow_for)}"
        return "" if self.in_sync else "its copy is not in sync"

    @property
    def is_too_slow(self) -> bool:
        """Whether a slow copy has prevented a takeover for longer than a burst of writes explains."""
        return not (self.blocker or self.is_behind) and (self.slow_for or 0) >= SLOW_AFTER

    @property
    def is_behind(self) -> bool:
        return self.age is None or self.age > BEHIND_AFTER

    @property
    def problem(self) -> str:
        """A description of what is wrong, or an empty string."""
        record, names = self.record, ", ".join(self.record.volumes)
        if self.obstacle:
            return f"{record.standby} does not take over {names} from {record.active}, because {self.obstacle}"
        if self.lacks_lease:
            return f"{record.active} has no lease for {names}, so their services are stopped"
        if self.damage:
            return f"the file {self.damage} is damaged on {record.active}"
        if (self.blocker and self.blocker.is_fault) or (self.is_too_slow and not self.is_almost_full):
            return f"{record.standby} cannot take over {names} from {record.active}, because {self.takeover_obstacle}"
        if self.is_almost_full:
            return f"the image of {names} on {record.active} is almost full, and that host has no room to grow it"
        if not record.standby:
            return f"no worker is the standby of {names}"
        state = "has no copy yet" if self.age is None else f"is {self.age:.0f} s behind"
        cause = f": {self.cause}" if self.cause else ""
        return f"the standby of {names} on {record.standby} {state}{cause}" if self.is_behind else ""


def evaluate_standby(app: str, record: StandbyRecord, report: StandbyReport | None, now: float) -> StandbyHealth:
    """Evaluate a standby's health from the active host's report. `now` is in Unix seconds.

    While the standby is current, the active host reports only every REPORT_INTERVAL. The copy's age is then measured at the
    time of the report, and not at `now`.
    """
    if report is None or report.standby != record.standby:
        return StandbyHealth(app=app, record=record)
    is_recent = now - report.at < 3 * REPORT_INTERVAL
    is_current = is_recent and not report.problem and report.at - report.equal_at <= BEHIND_AFTER
    return StandbyHealth(
        app=app,
        record=record,
        age=max(0.0, (report.at if is_current else max(now, report.at)) - report.equal_at) if report.equal_at else None,
        cause=report.problem if is_recent else f"{record.active} has stopped reporting",
        is_almost_full=report.is_almost_full,
        damage=report.damage,
    )


def evaluate_standbys(values: KvView, now: float) -> tuple[StandbyHealth, ...]:
    """Return the health of each application that has standby volumes.

    `values` must have the keys under `keys.STANDBY`. Without `keys.NETWORK_TABLE`, no application has a barrier.
    """
    records = values.all(keys.STANDBY_RECORDS)
    found = (_read_standby(app, record, values, now) for app, record in records.items() if record.volumes)
    return tuple(replace(s, stranded=read_stranded_copies(s.app, s.record.volumes, values, now)) for s in found)


def _read_standby(app: str, record: StandbyRecord, values: KvView, now: float) -> StandbyHealth:
    report = values.get(keys.STANDBY_REPORTS.of(record.active, app))
    barrier = table.barriers.get(app) if (table := values.get(keys.NETWORK_TABLE)) else None
    health = replace(evaluate_standby(app, record, report, now), has_barrier=bool(barrier and barrier.holds_responses))
    state = values.get(keys.FAILOVERS.of(app))
    if state is None or state.generation != record.generation:
        return health
    if (state.promoting or state.obstacle) and report and health.age is not None:  # the active host is down
        health = replace(health, age=max(health.age, now - report.equal_at))
    answer = values.get(keys.LEASE_REPORTS.of(record.standby, app))
    is_answered = state.promoting and answer and (answer.generation, answer.round) == (state.generation, state.round)
    request = values.get(keys.LEASE_REPORTS.of(record.active, app))
    slow_since = request.slow_since if request and request.generation == record.generation and not state.in_sync else 0
    return replace(
        health,
        slow_for=max(0.0, now - slow_since) if slow_since else None,
        in_sync=state.in_sync,
        blocker=state.blocker,
        lacks_lease=bool(request and request.generation == record.generation and request.is_expired),
        obstacle=answer.obstacle if answer and is_answered else state.obstacle,
    )
