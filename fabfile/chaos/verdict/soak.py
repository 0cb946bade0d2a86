"""Aggregate the records of a gameday."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from ...common.formatting import format_count, format_exact_seconds, format_seconds, pluralize
from ...health.history import Trace, merge_traces
from ..limits import Verdict
from .record import DrillRecord, count_verdicts, nearest_rank

_PERCENTILES = (50, 90, 99, 100)
RECOVERY_COLUMNS = ("drill", "runs", "p50", "p90", "p99", "max", "limit")


@dataclass(frozen=True, slots=True)
class RecoveryTimes:
    """Nearest-rank recovery times, in seconds, of a drill's runs with a verdict. `never` counts runs without recovery."""

    drill: str
    runs: int
    unrecovered: int
    p50: float | None
    p90: float | None
    p99: float | None
    max: float | None
    limit: float | None

    @property
    def cells(self) -> tuple[str, ...]:
        """The table cells for `RECOVERY_COLUMNS`."""
        runs = format_count(self.runs) + (f" ({format_count(self.unrecovered)} never)" if self.unrecovered else "")
        numbers = (format_seconds(value, "–") for value in (self.p50, self.p90, self.p99, self.max))
        return (self.drill, runs, *numbers, format_exact_seconds(self.limit, "–"))


@dataclass(frozen=True, slots=True)
class SoakSummary:
    """The summary of a gameday.

    Attributes:
        elections: The number of new primaries since the first drill started.
        overlaps: The number of violations of P1 or P5.
        findings: (guarantee, description) for each violation in the merged trace.
        counts: How much history was checked, as text.
        missing: The parts of the history that could not be read.
        reconnects: The number of SSH connections that were lost and reopened.
        connection_lost: The number of drills that a lost connection aborted.
    """

    drills: int
    verdicts: Mapping[Verdict, int]
    started_at: float
    hours: float
    elections: int
    overlaps: int
    findings: tuple[tuple[str, str], ...]
    counts: str
    missing: tuple[str, ...]
    reconnects: int
    connection_lost: int
    times: tuple[RecoveryTimes, ...]

    @property
    def lines(self) -> tuple[str, ...]:
        """The summary as sentences."""
        verdicts = ", ".join(f"{number} {verdict}" for verdict, number in self.verdicts.items())
        lines = [
            f"{pluralize(self.drills, 'drill')} in {self.hours:.1f} h: {verdicts}.",
            f"{pluralize(self.elections, 'election')} of a new primary, {pluralize(self.overlaps, 'overlap')}; "
            f"checked {self.counts}.",
        ]
        lines += [f"{guarantee} is violated: {text}." for guarantee, text in self.findings]
        lines += [f"Incomplete: {text}." for text in self.missing]
        if self.reconnects or self.connection_lost:
            aborted = pluralize(self.connection_lost, "drill")
            lines.append(f"{pluralize(self.reconnects, 'connection')} lost and reopened; {aborted} aborted as a result.")
        return tuple(lines)

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "findings": [{"guarantee": p, "text": t} for p, t in self.findings]}


def summarize_soak(records: Sequence[DrillRecord]) -> SoakSummary:
    """Summarize the records of one gameday, which must be in the order in which they ran."""
    trace = merge_record_traces(records)
    findings = tuple((finding.guarantee, finding.text) for finding in trace.violations())
    executed = [r for r in records if r.verdict != "SKIPPED"]
    started_at, ended = (
        min((r.started_at for r in executed), default=0.0),
        max((r.started_at + r.ended_s for r in executed), default=0.0),
    )
    return SoakSummary(
        len(records),
        count_verdicts(records),
        started_at,
        round((ended - started_at) / 3600, 3),
        max(0, len(trace.elections) - 1),
        sum(guarantee in ("P1", "P5") for guarantee, _ in findings),
        findings,
        trace.counts,
        trace.missing,
        sum(r.reconnects for r in records),
        sum(r.connection_lost for r in records),
        _recovery_times(records),
    )


def merge_record_traces(records: Sequence[DrillRecord]) -> Trace:
    """Merge the traces of all records that have one."""
    return merge_traces(r.trace for r in records if r.trace is not None)


def _recovery_times(records: Sequence[DrillRecord]) -> tuple[RecoveryTimes, ...]:
    """Return one row per drill, in the order of their first runs."""
    rows = []
    for drill in dict.fromkeys(r.drill for r in records):
        conclusive = [r for r in records if r.drill == drill and r.has_verdict]
        if conclusive:
            values = sorted(r.recovered_s for r in conclusive if r.recovered_s is not None)
            p50, p90, p99, longest = (nearest_rank(values, percent) for percent in _PERCENTILES)
            never, limit = len(conclusive) - len(values), conclusive[0].guarantee.recover_s
            rows.append(RecoveryTimes(drill, len(conclusive), never, p50, p90, p99, longest, limit))
    return tuple(rows)
