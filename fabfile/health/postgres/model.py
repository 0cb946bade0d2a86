"""What the members of a replicated database report. remote_agents/postgres/member.py writes it, so it is untrusted input."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.codec import LENIENT, StrEnum, short_text, wire, within
from nexus_agents.protocol.spec import ServiceSpec

_TEXT = wire(lenient=True, clean=short_text)


class Role(StrEnum):
    """What a member is doing."""

    LEADER = "leader"
    STANDBY = "standby"
    WAITING = "waiting"  # for a quorum, its first copy or crash recovery


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """A standby that is connected to the leader."""

    name: str = field(default="", metadata=_TEXT)  # as in services.yml: db-2
    is_synchronous: bool = False
    lag: int = field(default=0, metadata=wire(lenient=True, clean=within(0, 2**64)))  # bytes of the log yet to replay


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """The response to `GET /status`.

    Attributes:
        is_ready: It leads and commits, or it streams and has caught up.
        is_writable: It leads, and has just committed a transaction.
        is_paused: Automatic failover is off.
        timeline: With `position`, in bytes, how far its copy reaches. An incomplete or recovering copy is at 0.
        standbys: Only the leader lists them.
        note: Why it is not ready, for display.
    """

    generation: int = 0
    role: Role = field(default=Role.WAITING, metadata=LENIENT)
    is_ready: bool = False
    is_writable: bool = False
    is_paused: bool = False
    timeline: int = 0
    position: int = 0
    standbys: tuple[Replica, ...] = ()
    note: str = field(default="", metadata=_TEXT)


@dataclass(frozen=True, slots=True)
class Member:
    """A published member. `status` is None if it is vacant, did not respond, or runs another generation."""

    spec: ServiceSpec
    status: MemberStatus | None = None

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def short_name(self) -> str:
        """Its name within the application, which Patroni uses too."""
        return short_name(self.spec.app, self.name)

    @property
    def host(self) -> str:
        """Empty for a vacancy."""
        return self.spec.member_host

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status.is_ready

    @property
    def is_writable(self) -> bool:
        return self.status is not None and self.status.is_writable


def find_leader(members: Iterable[Member]) -> Member | None:
    """Return the leader, which may be unable to commit. A replaced one can claim the role briefly, on an older timeline."""
    claims = [((m.is_writable, m.status.timeline), m) for m in members if m.status and m.status.role is Role.LEADER]
    return max(claims, key=lambda claim: claim[0])[1] if claims else None
