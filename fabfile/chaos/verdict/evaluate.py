"""Decide a drill's verdict from its measurements, guarantee and service-level objective.

A probe sees a change up to one probe period late, and never early. So for a measured value `v` with error `e`, the true
value is in [v - e, v]. For a limit `p`:

    v <= p          met
    v - e > p       violated
    in between      met, with a note: the probe is too slow to decide, which is not held against the cluster

A service-level objective is evaluated over the drill's entire load, from before the fault until the final steady state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

from nexus_agents.protocol.objective import Objective

from ...common.formatting import format_count, format_exact_seconds, format_milliseconds, format_seconds
from ..limits import DrillGuarantee, Verdict, compare_to_limit
from .record import ObservedOutage, RequestStats, RowStats, Sample

# (event, measured seconds, limit in seconds)
type TimeMeasurements = Iterable[tuple[str, float | None, float | None]]
# (name, measured value, limit, whether the limit was met)
ObjectiveResult = tuple[str, str, str, bool]


def decide_verdict(
    guarantee: DrillGuarantee,
    *,
    detected_s: float | None,
    recovered_s: float | None,
    error_s: float,
    requests: RequestStats,
    leadership_violations: Sequence[str] | None = None,
    measurement_errors: Sequence[str] = (),
    objective: Objective | None = None,
    rows: RowStats | None = None,
    outages: Sequence[ObservedOutage] = (),
) -> tuple[Verdict, str]:
    """Return the verdict and a sentence that explains it.

    A lost row or a violation in the leadership history is always FAIL. Otherwise, a measurement error is UNKNOWN.
    Otherwise, a time of None fails any limit on it, because an event that was never observed did not happen in time.

    Args:
        leadership_violations: Violations in the leadership history, or None if it was not checked.
        measurement_errors: The result of the function `measurement_errors`, plus any errors of the runner.
    """
    if rows and rows.missing:
        return (
            "FAIL",
            f"The database lost {format_count(rows.missing)} of {format_count(rows.acknowledged)} acknowledged rows.",
        )
    if leadership_violations:
        more = f"; and {len(leadership_violations) - 1} more" if len(leadership_violations) > 1 else ""
        return "FAIL", f"The leadership history is inconsistent: {leadership_violations[0]}{more}."
    if rows and rows.missing is None:
        measurement_errors = [*measurement_errors, "the rows were not counted"]
    if measurement_errors:
        return "UNKNOWN", f"The measurement failed: {'; '.join(measurement_errors)}."
    times = (("detected", detected_s, guarantee.detect_s), ("recovered", recovered_s, guarantee.recover_s))
    violations = [_describe_outage(outage) for outage in outages if outage.is_violation]
    violations += [*_describe_missed_limits(times, error_s), *_too_many_failures(requests, guarantee)]
    violations += objective_violations(requests, objective)
    if violations:
        return "FAIL", f"{_join_clauses(violations)}."
    met = [*map(_describe_outage, outages), *_describe_met_limits(times, error_s)]
    if not any(outage.failed for outage in outages):
        met += _allowed_failures(requests, guarantee)
    if rows:
        met.append(f"none of {format_count(rows.acknowledged)} acknowledged rows was lost")
    return "PASS", f"{_join_clauses(met or ['no violation of the guarantee was observed'])}."


def _describe_outage(outage: ObservedOutage) -> str:
    subject = f"requests to {outage.route} failed" if outage.route else f"writes to {outage.service} paused"
    comparison = {
        "none": "which was not predicted",
        "failover": f"with a failover target of {format_exact_seconds(outage.target_s)}",
        "down": "as predicted",
    }
    return f"{subject} for {format_seconds(outage.seconds)}, {comparison[outage.predicted]}"


def outage_hint(outages: Sequence[ObservedOutage]) -> str:
    """Return what to check after an outage that failed the drill, or an empty string."""
    worst = max((o for o in outages if o.is_violation), key=lambda o: (not o.route, o.seconds), default=None)
    if worst is None:
        return ""
    if not worst.route:
        return f"check the lag of the standbys of {worst.service}: inv status"
    dependency = f"if {worst.service} needs a service on the target, add that to its depends_on"
    return f"{dependency}; otherwise check that it reconnects: inv service.logs {worst.service}"


def measurement_errors(
    samples: Sequence[Sample | Sequence[float]],
    probe_times: Sequence[float],
    *,
    began_s: float,
    ended_s: float,
    max_gap_s: float,
    load_requested: bool,
) -> tuple[str, ...]:
    """Return one clause for each problem that invalidates the measurement.

    Between `began_s` and `ended_s`, neither the probes nor the load (if requested) may pause for more than `max_gap_s`.
    A longer gap means, for example, that the load generator died or the laptop slept. All times are seconds on one clock,
    and need not be sorted.
    """
    errors = list(_check_gap("the probes", probe_times, began_s, ended_s, max_gap_s))
    if load_requested and not samples:
        errors.append("load was requested, but no request was sent")
    elif load_requested:
        errors += _check_gap("the load", [at_s for at_s, _, _ in samples], began_s, ended_s, max_gap_s)
    return tuple(errors)


def _check_gap(source: str, times: Sequence[float], began_s: float, ended_s: float, max_gap_s: float) -> Iterator[str]:
    """Report the longest gap if it exceeds the limit, including a gap at the end of the run."""
    marks = [began_s, *sorted(t for t in times if began_s <= t <= ended_s), ended_s]
    length, start = max((b - a, a) for a, b in pairwise(marks))
    if length > max_gap_s:
        yield (
            f"{source} paused for {format_seconds(length)} at {format_seconds(start)} "
            f"(maximum: {format_exact_seconds(max_gap_s)})"
        )


def _describe_missed_limits(times: TimeMeasurements, error_s: float) -> Iterator[str]:
    for event, measured, limit in times:
        if limit is not None and measured is None:
            yield f"never {event}, expected within {format_exact_seconds(limit)}"
        elif limit is not None and measured is not None and compare_to_limit(measured, limit, error_s) == "violated":
            time = f"{format_seconds(measured)} ± {format_exact_seconds(error_s)}"
            yield f"{event} after {time}, expected within {format_exact_seconds(limit)}"


def _describe_met_limits(times: TimeMeasurements, error_s: float) -> Iterator[str]:
    for event, measured, limit in times:
        if measured is not None and limit is not None:
            close = compare_to_limit(measured, limit, error_s) == "close"
            caveat = f", exceeded by less than the error bar of {format_exact_seconds(error_s)}" if close else ""
            yield f"{event} after {format_seconds(measured)}, expected within {format_exact_seconds(limit)}{caveat}"


def _too_many_failures(requests: RequestStats, guarantee: DrillGuarantee) -> Iterator[str]:
    if guarantee.failed_requests is not None and requests.failed > guarantee.failed_requests:
        limit = f"at most {format_count(guarantee.failed_requests)}" if guarantee.failed_requests else "none"
        yield f"{format_count(requests.failed)} of {format_count(requests.sent)} requests failed, expected {limit}"


def _allowed_failures(requests: RequestStats, guarantee: DrillGuarantee) -> Iterator[str]:
    if guarantee.failed_requests is not None and requests.sent:
        failed = format_count(requests.failed) if requests.failed else "none"
        yield f"{failed} of {format_count(requests.sent)} requests failed"


def _join_clauses(clauses: Sequence[str]) -> str:
    text = "; ".join(clauses)
    return text[:1].upper() + text[1:]


def evaluate_objective(requests: RequestStats, objective: Objective | None) -> Iterator[ObjectiveResult]:
    """Yield a result for each limit of the objective. Yields nothing if no requests were sent."""
    if objective is None or not requests.sent:
        return
    if objective.p99_ms is not None:
        met = requests.p99_ms is not None and requests.p99_ms <= objective.p99_ms
        yield (
            "slo p99",
            format_milliseconds(requests.p99_ms, "no response"),
            f"at most {format_milliseconds(objective.p99_ms)}",
            met,
        )
    if objective.errors is not None:
        percent = 100 * requests.failed / requests.sent
        measured = f"{percent:.3g} % ({format_count(requests.failed)} of {format_count(requests.sent)})"
        yield "slo errors", measured, f"at most {objective.errors:.9g} %", percent <= objective.errors


def objective_violations(requests: RequestStats, objective: Objective | None) -> Iterator[str]:
    """Yield one clause per missed limit, such as `slo errors 0.9 % (9 of 1,000), objective at most 0.1 %`."""
    for name, measured, limit, met in evaluate_objective(requests, objective):
        if not met:
            yield f"{name} {measured}, objective {limit}"
