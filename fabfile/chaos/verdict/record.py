"""The stored record of a drill: its verdict, times, requests and timeline. All reports are rendered from it.

Points in time (`*_at_s`, `at_s`) are seconds since `started_at` on the operator's monotonic clock. `detected_s` and
`recovered_s` count from the fault, except that `recovered_s` counts from the undo if `since_undo` is set. A time that was
not observed or not measured is None, never 0.

The field names are the JSON keys, so renaming a field makes existing records unreadable.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from nexus_agents.protocol.codec import TIMESTAMP, from_data, wire
from nexus_agents.protocol.objective import Objective

from ...health.history import Trace
from ..limits import DrillGuarantee, Verdict

EventKind = Literal["phase", "fault", "detected", "recovered", "healed", "primary", "event", "abort", "note"]
Prediction = Literal["none", "failover", "down"]
VERDICTS: tuple[Verdict, ...] = get_args(Verdict)


class Sample(NamedTuple):
    """One request: its scheduled time, its duration in milliseconds, and whether it succeeded."""

    at_s: float
    ms: float
    ok: bool


def _parse_samples(rows: object) -> tuple[Sample, ...]:
    """Build samples from `[at_s, ms, ok]` rows, which keep thousands of requests compact. Raises ProtocolError."""
    return tuple(Sample(*row) for row in from_data(tuple[tuple[float, float, bool], ...], rows))


@dataclass(frozen=True, slots=True)
class RequestStats:
    """Request counts, and nearest-rank latency percentiles of the successful requests (None if there were none).

    Attributes:
        sent: The number of requests, or 0 if no load was generated.
        slow: The number of successful requests that took longer than `slow_ms`.
    """

    sent: int = 0
    failed: int = 0
    slow: int = 0
    p50_ms: float | None = None
    p95_ms: float | None = None
    p99_ms: float | None = None
    max_ms: float | None = None
    slow_ms: float | None = None


@dataclass(frozen=True, slots=True)
class RowStats:
    """The numbered rows that a drill wrote to a database.

    Attributes:
        acknowledged: The commits that returned without an error or a warning.
        missing: How many of those the database no longer has, or None if they were not counted.
        failovers: How often a newly promoted leader acknowledged a row.
        pause_s: The longest time without a commit.
    """

    acknowledged: int = 0
    missing: int | None = None
    failovers: int = 0
    pause_s: float = 0.0


def total_rows(databases: Collection[RowStats]) -> RowStats | None:
    """Add up the rows of all databases. One that was not counted must not hide the losses of another."""
    if not databases:
        return None
    missing = sum(rows.missing or 0 for rows in databases)
    return RowStats(
        acknowledged=sum(rows.acknowledged for rows in databases),
        missing=missing if missing or all(rows.missing is not None for rows in databases) else None,
        failovers=sum(rows.failovers for rows in databases),
        pause_s=max(rows.pause_s for rows in databases),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedOutage:
    """The time for which a route failed, or a database accepted no commit.

    Attributes:
        route: The domain and path. Empty for a database.
        failed: The number of failed requests.
        target_s: How long a failover may take.
        is_violation: Whether it fails the drill.
    """

    service: str
    route: str
    seconds: float
    failed: int
    predicted: Prediction
    target_s: float
    is_violation: bool


@dataclass(frozen=True, slots=True)
class PrimaryChange:
    """The election of `host` as the primary of `epoch`. `at_s` is negative if that was before the drill started."""

    host: str
    epoch: int
    at_s: float


@dataclass(frozen=True, slots=True)
class TimelineEvent:
    """One line of the timeline. A phase lasts until the next phase."""

    at_s: float
    kind: EventKind
    text: str


@dataclass(frozen=True, slots=True)
class DrillRecord:
    """The result of one drill.

    Attributes:
        verdict: SKIPPED means that the drill does not apply to the cluster and nothing was done.
        started_at: The start in Unix seconds.
        message: The sentence that explains the verdict.
        error_s: The probe period. A change can happen this long before a probe sees it.
        leadership_violations: Violations in the leadership history. Empty if it is consistent, None if it was not checked.
        force_reason: The reason given with `--force`.
        version: The Consul version.
        since_undo: The fault was held for a fixed time, so the recovery and its limit count from the undo.
        trace: The primaries' actions and leadership terms during the drill, or None if they were not read.
        reconnects: The number of SSH connections that were lost and reopened.
        connection_lost: A lost connection aborted the drill, not the operator or the cluster.
        objective: The service-level objective of the service that received the load.
        guarantee_key: The key of `guarantee` in the guarantee table.
        rows: The total of all databases, or None if the drill wrote to none.
        routes: The routes that a host drill measured. Their requests are not part of `requests`.
        outages: The outages of those routes and of the databases.
        protects_writes: Whether responses waited for the standbys of the target's volumes before the fault. None if the
            target had no standby volumes.
    """

    drill: str
    verdict: Verdict
    started_at: float = field(metadata=TIMESTAMP)
    target: str = ""
    hosts: tuple[str, ...] = ()
    cluster: str = ""
    message: str = ""
    guarantee: DrillGuarantee = field(default_factory=DrillGuarantee)
    detected_s: float | None = None
    recovered_s: float | None = None
    error_s: float = 0.0
    ttl_s: float = 0.0
    fault_at_s: float | None = None
    healed_at_s: float | None = None
    requests: RequestStats = field(default_factory=RequestStats)
    primaries: tuple[PrimaryChange, ...] = ()
    leadership_violations: tuple[str, ...] | None = None
    timeline: tuple[TimelineEvent, ...] = ()
    samples: tuple[Sample, ...] = field(default=(), metadata=wire(clean=_parse_samples))
    force_reason: str | None = None
    version: str = ""
    since_undo: bool = False
    trace: Trace | None = None
    reconnects: int = 0
    connection_lost: bool = False
    objective: Objective | None = None
    guarantee_key: str = ""
    rows: RowStats | None = None
    routes: tuple[str, ...] = ()
    outages: tuple[ObservedOutage, ...] = ()
    protects_writes: bool | None = None

    @property
    def has_verdict(self) -> bool:
        """Whether the verdict is PASS or FAIL. With any other verdict, a missing time does not indicate a failure."""
        return self.verdict in ("PASS", "FAIL")

    @property
    def recovery_from_s(self) -> float | None:
        """The time from which recovery is measured, in seconds since `started_at`, or None if it was never reached."""
        return self.healed_at_s if self.since_undo else self.fault_at_s

    @property
    def recovered_at_s(self) -> float | None:
        """The time of recovery, in seconds since `started_at`."""
        start_s = self.recovery_from_s
        return None if self.recovered_s is None or start_s is None else start_s + self.recovered_s

    @property
    def deadline_at_s(self) -> float | None:
        """The recovery deadline, in seconds since `started_at`."""
        limit = self.guarantee.recover_s
        return None if limit is None or self.recovery_from_s is None else self.recovery_from_s + limit

    @property
    def detected_at_s(self) -> float | None:
        """The time of detection, in seconds since `started_at`."""
        return None if self.detected_s is None or self.fault_at_s is None else self.fault_at_s + self.detected_s

    @property
    def ended_s(self) -> float:
        """The time of the last entry of any kind, in seconds since `started_at`."""
        times = [m.at_s for m in self.timeline] + [s.at_s for s in self.samples] + [p.at_s for p in self.primaries]
        marks = (self.fault_at_s, self.healed_at_s, self.detected_at_s, self.recovered_at_s)
        return max([0.0, *times, *(t for t in marks if t is not None)])


def summarize_requests(samples: Sequence[Sample | Sequence[float]], slow_ms: float) -> RequestStats:
    """Compute the counts and percentiles of `[at_s, ms, ok]` samples.

    Failed requests are excluded from the percentiles, because a refused connection returns immediately and would lower them.
    """
    latencies = sorted(ms for _, ms, ok in samples if ok)
    return RequestStats(
        sent=len(samples),
        failed=len(samples) - len(latencies),
        slow=sum(ms > slow_ms for ms in latencies),
        p50_ms=nearest_rank(latencies, 50),
        p95_ms=nearest_rank(latencies, 95),
        p99_ms=nearest_rank(latencies, 99),
        max_ms=nearest_rank(latencies, 100),
        slow_ms=slow_ms,
    )


def nearest_rank(ordered: Sequence[float], percent: int) -> float | None:
    """Return the nearest-rank percentile (1-100) of sorted values, which is always one of them, or None if empty."""
    return ordered[-(-percent * len(ordered) // 100) - 1] if ordered else None


def earlier_runs(record: DrillRecord, others: Sequence[DrillRecord], limit: int = 10) -> tuple[DrillRecord, ...]:
    """Return the latest earlier runs of the same drill on the same cluster, oldest first, excluding skipped runs."""
    matching = [
        r
        for r in others
        if (r.drill, r.cluster) == (record.drill, record.cluster)
        and r.started_at < record.started_at
        and r.verdict != "SKIPPED"
    ]
    return tuple(sorted(matching, key=lambda r: r.started_at)[-limit:])


def count_verdicts(records: Sequence[DrillRecord]) -> Mapping[Verdict, int]:
    """Count the records per verdict, omitting verdicts that do not occur."""
    counts = {verdict: sum(r.verdict == verdict for r in records) for verdict in VERDICTS}
    return {verdict: count for verdict, count in counts.items() if count}
