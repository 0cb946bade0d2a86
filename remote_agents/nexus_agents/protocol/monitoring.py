"""Define metrics, agent statistics and the hold on drills."""

from __future__ import annotations

import errno
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from .applications import DEFAULT_APP
from .codec import (
    OPTIONAL,
    TIMESTAMP,
    wire,
)
from .hosts import OperatorRequest

STATS_FILE = "told.json"  # in each agent's runtime directory


class ConsulAccess(IntEnum):
    """Whether an agent can use Consul. The agent sends it as `ERRNO=`, and systemd shows it as `StatusErrno`.

    An agent reports a failure that is unrelated to Consul with any other errno. Readers treat those as FAILING.
    """

    OK = 0
    DENIED = errno.EACCES
    FAILING = errno.EIO


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsHistory:
    """One day of a host's metrics, oldest first, with None for gaps. Its metrics agent writes it to `keys.METRICS`."""

    at: float = field(metadata=TIMESTAMP)  # Unix seconds of the last point
    step: int  # seconds between points
    cpu: tuple[float | None, ...]  # percent
    memory: tuple[float | None, ...]  # percent
    disk: tuple[float | None, ...]  # percent
    load: tuple[float | None, ...]  # one-minute load average
    received: tuple[float | None, ...]  # kB/s
    sent: tuple[float | None, ...]  # kB/s


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentStats:
    """The content of STATS_FILE, which an agent writes for the metrics agent on the same host."""

    at: float = 0.0  # seconds on the host's monotonic clock


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceStats:
    """One instance's state and resource usage."""

    up: bool
    restarts: int
    cpu_seconds: float | None = None
    cpu_percent: float | None = field(default=None, metadata=OPTIONAL)  # of one core, since the previous export
    memory_bytes: float | None = None
    check_seconds: float | None = None  # the duration of its last HTTP or TCP check, if that passed
    app: str = field(default=DEFAULT_APP, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStats(AgentStats):
    """The worker's statistics, by instance name."""

    services: Mapping[str, InstanceStats] = field(default_factory=dict, metadata=wire(skip_invalid=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class OrchestratorStats(AgentStats):
    """The orchestrator's statistics. `epoch` and `placements` apply only to the primary."""

    primary: bool
    cycles: int
    cycle_seconds: float
    epoch: int = 0
    placements: Mapping[str, int] = field(default_factory=dict)  # worker -> assigned services


@dataclass(frozen=True, slots=True, kw_only=True)
class TrafficStats:
    """One service's requests at a balancer."""

    codes: Mapping[str, int]  # status -> requests
    buckets: tuple[tuple[float | None, int], ...]  # upper bound in seconds or None, and a non-cumulative count
    seconds: float  # total duration
    app: str = field(default=DEFAULT_APP, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class BalancerStats(AgentStats):
    """The balancer's statistics, by service."""

    traffic: Mapping[str, TrafficStats] = field(default_factory=dict, metadata=wire(skip_invalid=True))
    caddy: str = field(default="", metadata=OPTIONAL)  # Caddy's own metrics, in Prometheus text format


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillHold(OperatorRequest):
    """Prevents drills from starting. The operator writes it to `keys.DRILL_HOLD`. A damaged value is also a hold."""
