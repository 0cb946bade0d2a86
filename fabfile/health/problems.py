"""Problems that `status` and `verify` report, as values that `doctor` classifies by kind."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto


class ProblemKind(Enum):
    """The type of a problem. `doctor.checks.status` has one check for each kind except HOST_UNREACHABLE."""

    HOST_UNREACHABLE = auto()
    NO_QUORUM = auto()
    NO_PRIMARY = auto()
    SERVICE_DOWN = auto()
    MISSING_VOTERS = auto()
    SERVICE_DEGRADED = auto()
    INSTANCE = auto()
    VOLUME_LOCKED = auto()
    SERVICE_WAITING = auto()
    NO_CAPACITY = auto()
    ROLLOUT_FAILED = auto()
    JOB_FAILED = auto()
    NOT_OWNER = auto()
    BACKUP = auto()
    BACKUP_FINDING = auto()
    RESTORE_DRILL = auto()
    SNAPSHOT_UPLOAD = auto()
    MEMBER_DOWN = auto()
    UNIT_INACTIVE = auto()
    DRIFT = auto()
    LEFTOVER_FAULT = auto()
    AGENT_FAILING = auto()
    ACL_DRIFT = auto()
    NODE_ID_CONFLICT = auto()
    API_FAILING = auto()
    ADDRESS_UNKNOWN = auto()
    PORTS_BLOCKED = auto()
    TABLE_UNCONFIRMED = auto()
    RULES_MISSING = auto()
    DNS_FAILING = auto()
    SERVICE_UNREACHABLE = auto()
    LOOPBACK_ONLY = auto()
    ROUTING_UNKNOWN = auto()
    DNS_RECORDS = auto()
    NO_CERTIFICATE = auto()
    PUBLIC_PORT_CLOSED = auto()
    LOG_ERRORS = auto()
    DRILL_RUNNING = auto()
    OTHER_FIREWALL = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class Problem:
    """One problem or notice.

    Attributes:
        kind: Selects the doctor check that reports it.
        text: The human-readable description, without `host`.
        values: The fields that the doctor check puts into its own text and commands.
        host: The affected host, or empty if the problem is not specific to one.
    """

    kind: ProblemKind
    text: str
    values: Mapping[str, str] = field(default_factory=dict)
    host: str = ""

    @classmethod
    def plain(cls, kind: ProblemKind, text: str, host: str = "") -> Problem:
        """Create a problem whose only value, `what`, is its text."""
        return cls(kind, text, {"what": text}, host)

    @property
    def line(self) -> str:
        """The text, preceded by the host name if there is one."""
        return f"{self.host}: {self.text}" if self.host else self.text
