"""Compare measured and guaranteed values, as rows for all report formats."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from statistics import median

from ...common.formatting import format_count, format_exact_seconds, format_milliseconds, format_seconds, pluralize
from ...health.history import Trace
from ..limits import LimitResult, compare_to_limit
from .evaluate import evaluate_objective
from .record import DrillRecord, ObservedOutage, RequestStats, RowStats

SINGLE_PRIMARY_GUARANTEE = "one primary at a time"  # checked by every drill, in addition to its own guarantee

OUTCOME_LABELS: Mapping[LimitResult, str] = {
    "met": "met",
    "close": "met, within the error bar",
    "violated": "violated",
    "never": "violated",
    "unlimited": "",
    "unevaluated": "not evaluated",
}


class MeasureKind(Enum):
    """What a row measures. Only WRITES, OUTAGE and OBJECTIVE can occur more than once in a drill."""

    DETECTION = auto()
    RECOVERY = auto()
    WRITES = auto()
    OUTAGE = auto()
    FAILED_REQUESTS = auto()
    PRIMARIES = auto()
    OBJECTIVE = auto()


@dataclass(frozen=True, slots=True)
class Measure:
    """One row of a report: a measurement, its limit and the outcome.

    Attributes:
        measured: The measurement as text.
        limit_text: The limit as text.
        value: The measurement in seconds, for rows that measure a time.
        limit: The limit in seconds, for rows that measure a time.
        has_limit: Whether the drill sets a limit.
    """

    kind: MeasureKind
    name: str
    measured: str
    limit_text: str
    outcome: LimitResult
    value: float | None = None
    limit: float | None = None
    has_limit: bool = True

    @property
    def label(self) -> str:
        return OUTCOME_LABELS[self.outcome]


def build_measures(record: DrillRecord) -> tuple[Measure, ...]:
    """Return the rows for detection, recovery, writes, outages, failed requests, primaries and the service-level objective.

    A row with neither a measurement nor a limit is omitted. UNKNOWN and ABORTED drills prove nothing about the cluster, so
    their numbers are not evaluated.
    """
    guarantee, since = record.guarantee, " of the undo" if record.since_undo else ""
    candidates = (
        _time_measure(MeasureKind.DETECTION, "detected", record.detected_s, guarantee.detect_s, record.error_s),
        _time_measure(MeasureKind.RECOVERY, "recovered", record.recovered_s, guarantee.recover_s, record.error_s, since),
        *(_write_measures(record.rows, record.outages) if record.rows else ()),
        _protection_measure(record.protects_writes),
        *map(_outage_measure, record.outages),
        _failed_requests_measure(record.requests, guarantee.failed_requests),
        _primaries_measure(record.leadership_violations, record.trace),
    )
    rows = (*(row for row in candidates if row is not None), *_objective_measures(record))
    if record.has_verdict:
        return rows
    return tuple(
        row if row.outcome == "unlimited" or row.kind is MeasureKind.PRIMARIES else replace(row, outcome="unevaluated")
        for row in rows
    )


def _time_measure(
    kind: MeasureKind, name: str, value: float | None, limit: float | None, error_s: float, since: str = ""
) -> Measure | None:
    """Build the row for a time. `since` names the start of the interval if it is not the fault."""
    if value is None and limit is None:
        return None
    measured = format_seconds(value) if value is None else f"{format_seconds(value)} ± {format_exact_seconds(error_s)}"
    limit_text = "no limit" if limit is None else f"within {format_exact_seconds(limit)}{since}"
    return Measure(
        kind, name, measured, limit_text, compare_to_limit(value, limit, error_s), value, limit, has_limit=limit is not None
    )


def _write_measures(rows: RowStats, outages: Sequence[ObservedOutage]) -> Iterator[Measure]:
    if rows.missing is not None:
        if all(outage.route for outage in outages):  # a longer pause has its own row
            pause = f"{format_seconds(rows.pause_s)} without a commit"
            yield Measure(MeasureKind.WRITES, "pause", pause, "no limit", "unlimited", has_limit=False)
        lost = f"{format_count(rows.missing)} of {format_count(rows.acknowledged)} acknowledged"
        yield Measure(MeasureKind.WRITES, "lost rows", lost, "none", "violated" if rows.missing else "met")


def _protection_measure(protects_writes: bool | None) -> Measure | None:
    if protects_writes is None:
        return None
    measured = "protected: responses waited for the standby" if protects_writes else "not protected by the standby"
    return Measure(MeasureKind.WRITES, "writes", measured, "no limit", "unlimited", has_limit=False)


def _outage_measure(outage: ObservedOutage) -> Measure:
    measured = f"{outage.route or outage.service} for {format_seconds(outage.seconds)}"
    if outage.predicted == "down":
        return Measure(MeasureKind.OUTAGE, "outage", measured, "as predicted", "unlimited", has_limit=False)
    is_unpredicted = outage.is_violation and outage.predicted == "none"
    limit = "none" if is_unpredicted else f"at most {format_exact_seconds(outage.target_s)}"
    return Measure(MeasureKind.OUTAGE, "outage", measured, limit, "violated" if outage.is_violation else "met")


def _failed_requests_measure(requests: RequestStats, limit: int | None) -> Measure | None:
    if not requests.sent and limit is None:
        return None
    measured = f"{format_count(requests.failed)} of {format_count(requests.sent)}" if requests.sent else "no load generated"
    if limit is None:
        return Measure(MeasureKind.FAILED_REQUESTS, "failed requests", measured, "no limit", "unlimited", has_limit=False)
    limit_text = f"at most {format_count(limit)}" if limit else "none"
    outcome: LimitResult = "violated" if requests.failed > limit else "met" if requests.sent else "unlimited"
    return Measure(MeasureKind.FAILED_REQUESTS, "failed requests", measured, limit_text, outcome)


def _objective_measures(record: DrillRecord) -> Iterator[Measure]:
    for name, measured, limit_text, met in evaluate_objective(record.requests, record.objective):
        yield Measure(MeasureKind.OBJECTIVE, name, measured, limit_text, "met" if met else "violated")


def _primaries_measure(findings: Sequence[str] | None, trace: Trace | None) -> Measure | None:
    """Build the row for the leadership history, or return None if the drill did not check it."""
    if findings is None:
        return None
    summary = "consistent history" if trace is None else "; ".join([trace.counts, *trace.missing, *trace.notes])
    measured = pluralize(len(findings), "finding") if findings else summary
    return Measure(MeasureKind.PRIMARIES, "primaries", measured, SINGLE_PRIMARY_GUARANTEE, "violated" if findings else "met")


def format_latencies(requests: RequestStats) -> tuple[tuple[str, str], ...]:
    """Return (name, value) for the latency statistics of successful requests. Empty if none succeeded."""
    if requests.p50_ms is None:
        return ()
    over = "" if requests.slow_ms is None else f" (over {format_milliseconds(requests.slow_ms)})"
    return (
        ("p50", format_milliseconds(requests.p50_ms)),
        ("p95", format_milliseconds(requests.p95_ms)),
        ("p99", format_milliseconds(requests.p99_ms)),
        ("max", format_milliseconds(requests.max_ms)),
        (f"slow{over}", format_count(requests.slow)),
    )


def compare_with_earlier(record: DrillRecord, earlier: Sequence[DrillRecord]) -> str:
    """Return a sentence that compares this recovery time with the median of earlier runs that have a verdict."""
    conclusive = [r for r in earlier if r.has_verdict]
    recoveries = [r.recovered_s for r in conclusive if r.recovered_s is not None]
    if not earlier:
        return "There are no earlier runs of this drill."
    if not conclusive:
        return f"None of the last {pluralize(len(earlier), 'run')} reached a verdict."
    if not recoveries:
        return f"None of the last {pluralize(len(conclusive), 'run')} with a verdict recovered."
    median_s, runs = median(recoveries), pluralize(len(recoveries), "earlier run")
    if not record.has_verdict or record.recovered_s is None:
        this_run = "Never recovered" if record.has_verdict else "This run has no verdict"
        return f"{this_run}; the median of {runs} that recovered is {format_seconds(median_s)}."
    difference = record.recovered_s - median_s
    if abs(difference) <= max(record.error_s, 0.005):
        return f"As fast as the median of {runs}, {format_seconds(median_s)}, within the error bar."
    change = "slower" if difference > 0 else "faster"
    return f"{format_seconds(abs(difference))} {change} than the median of {runs}, {format_seconds(median_s)}."
