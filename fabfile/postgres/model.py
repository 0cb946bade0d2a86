"""What the members of a replicated database report. templates/postgres/member.py writes it, so it is untrusted input."""

from __future__ import annotations

from dataclasses import dataclass, field

from nexus_agents.protocol.codec import LENIENT, StrEnum, short_text, wire

_TEXT = wire(lenient=True, clean=short_text)


class Role(StrEnum):
    """What a member is doing."""

    LEADER = "leader"
    STANDBY = "standby"
    WAITING = "waiting"  # for a quorum, its first copy or crash recovery


@dataclass(frozen=True, slots=True, kw_only=True)
class Standby:
    """A standby that is connected to the leader."""

    name: str = field(default="", metadata=_TEXT)  # as in services.yml: db-2
    is_synchronous: bool = False
    lag: int = 0  # bytes of the write-ahead log that it has not replayed


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """The response to `GET /status`.

    Attributes:
        is_ready: It leads and commits, or it streams and has caught up.
        is_writable: It leads, and has just committed a transaction.
        is_paused: Automatic failover is off.
        timeline: With `position`, in bytes, how far its copy reaches. Both are 0 while PostgreSQL does not respond.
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
    standbys: tuple[Standby, ...] = ()
    note: str = field(default="", metadata=_TEXT)
