"""Score each fault by its recent drills.

A passing drill proves a fault only for a limited time, because the cluster changes.

A fault can have several guarantees, such as `stop-host` with and without the primary. It counts as failed while the
latest verdict under any of them is FAIL. Passing on a different kind of target does not clear that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any, Literal, TypeAlias

from ...common.formatting import format_seconds, pluralize
from .record import DrillRecord

ScoreState: TypeAlias = Literal["failed", "never", "stale", "proven"]  # worst first
STATE_LABELS: Mapping[ScoreState, str] = {
    "failed": "failed",
    "never": "never run",
    "stale": "stale",
    "proven": "proven",
}
FRESH_DAYS = 30  # days until a passing drill becomes stale
_DAY = 86400.0
_RECENT_RUNS = 3  # number of latest runs that are compared with all earlier ones
_TREND_FACTOR = 1.25  # a change in recovery time by more than this factor is a trend


@dataclass(frozen=True, slots=True)
class FaultScore:
    """The score of one fault. Recovery times are in seconds.

    Attributes:
        at: The start of the run that determines `state`, in Unix seconds.
        message: That run's explanation, if it failed or had no verdict.
        runs: The number of runs with a verdict.
        unrecovered: How many of those never recovered.
        median: Their median recovery time.
        worst: Their longest recovery time.
        limit: The limit on the recovery time.
        earlier_median: The median of the earlier runs, or None if there is no trend or there are too few runs.
        recent_median: The median of the recent runs, or None like `earlier_median`.
    """

    drill: str
    state: ScoreState
    at: float | None = None
    message: str = ""
    runs: int = 0
    unrecovered: int = 0
    median: float | None = None
    worst: float | None = None
    limit: float | None = None
    earlier_median: float | None = None
    recent_median: float | None = None

    @property
    def trend(self) -> str:
        """The trend as text, such as `slower: 1.20 s, now 2.40 s`, or an empty string."""
        if self.earlier_median is None or self.recent_median is None:
            return ""
        direction = "slower" if self.recent_median > self.earlier_median else "faster"
        return f"{direction}: {format_seconds(self.earlier_median)}, now {format_seconds(self.recent_median)}"


@dataclass(frozen=True, slots=True)
class Score:
    """The scores of all faults, worst first and otherwise in catalog order."""

    faults: tuple[FaultScore, ...]

    def count(self, state: ScoreState) -> int:
        return sum(f.state == state for f in self.faults)

    @property
    def sentence(self) -> str:
        """A summary such as `12 of 25 faults proven in the last 30 days; 1 failed, 9 never run, 3 stale`."""
        rest = ", ".join(
            f"{n} {STATE_LABELS[state]}" for state in STATE_LABELS if state != "proven" and (n := self.count(state))
        )
        proven = f"{self.count('proven')} of {pluralize(len(self.faults), 'fault')} proven in the last {FRESH_DAYS} days"
        return f"{proven}; {rest}" if rest else proven

    def to_json(self) -> dict[str, Any]:
        counts = {state: self.count(state) for state in STATE_LABELS}
        return {"fresh_days": FRESH_DAYS, "counts": counts, "faults": [{**asdict(f), "trend": f.trend} for f in self.faults]}


def compute_score(records: Sequence[DrillRecord], guarantee_keys: Mapping[str, Sequence[str]], now: float) -> Score:
    """Score each fault from its records.

    Args:
        guarantee_keys: The current guarantee keys of each fault to score. A failure under a guarantee that no longer
            exists counts only if it is the latest run.
        now: The current time in Unix seconds.
    """
    faults = [
        _score_fault(drill, [r for r in records if r.drill == drill], keys, now) for drill, keys in guarantee_keys.items()
    ]
    return Score(tuple(sorted(faults, key=lambda f: list(STATE_LABELS).index(f.state))))


def _score_fault(drill: str, records: Sequence[DrillRecord], keys: Sequence[str], now: float) -> FaultScore:
    by_time = sorted(records, key=lambda r: r.started_at)
    conclusive = [r for r in by_time if r.has_verdict]
    if not conclusive:
        return FaultScore(drill, "never", message=by_time[-1].message if by_time else "")
    latest_by_guarantee = {_matching_guarantee(r, keys): r for r in conclusive}  # later runs overwrite earlier ones
    failed = [r for key, r in latest_by_guarantee.items() if r.verdict == "FAIL" and (key or r is conclusive[-1])]
    deciding_run = max(failed, key=lambda r: r.started_at) if failed else conclusive[-1]
    state: ScoreState = "failed" if failed else "proven" if now - deciding_run.started_at <= FRESH_DAYS * _DAY else "stale"
    times = [r.recovered_s for r in conclusive if r.recovered_s is not None]
    earlier_median, recent_median = _trend(times, max(r.error_s for r in conclusive))
    return FaultScore(
        drill,
        state,
        deciding_run.started_at,
        deciding_run.message if failed else "",
        len(conclusive),
        len(conclusive) - len(times),
        median(times) if times else None,
        max(times, default=None),
        deciding_run.guarantee.recover_s,
        earlier_median,
        recent_median,
    )


def _matching_guarantee(record: DrillRecord, keys: Sequence[str]) -> str:
    """Return the key of the guarantee that the drill ran under, or an empty string if it is not in `keys`."""
    return record.guarantee_key if record.guarantee_key in keys else ""


def _trend(times: Sequence[float], error_s: float) -> tuple[float | None, float | None]:
    earlier, recent = times[:-_RECENT_RUNS], times[-_RECENT_RUNS:]
    if len(earlier) < _RECENT_RUNS:
        return None, None
    earlier_median, recent_median = median(earlier), median(recent)
    significant = (
        max(earlier_median, recent_median) > _TREND_FACTOR * min(earlier_median, recent_median)
        and abs(earlier_median - recent_median) > error_s
    )
    return (earlier_median, recent_median) if significant else (None, None)
