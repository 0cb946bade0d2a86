"""Measure how long each route and database was unavailable, for comparison with the predicted outage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from ...config.placement.outages import Effect
from ..verdict.record import ObservedOutage, Prediction, RowStats
from .load import ROUTE_RATE, LoadTarget, RequestSample
from .plan import DrillPlan

STABLE_AFTER = 4.0  # seconds without an error that end an outage; one success may come from a replica that still works
_PREDICTIONS: Mapping[Effect, Prediction] = {Effect.FAILOVER: "failover", Effect.DOWN: "down"}


def is_serving(samples: Sequence[RequestSample], now_s: float) -> bool:
    """Return whether a route has responded lately, and without errors."""
    recent = [sample.ok for sample in samples if sample.ended_s > now_s - STABLE_AFTER]
    return bool(recent) and all(recent)


def outage_seconds(samples: Sequence[RequestSample]) -> float:
    """Return the total time from a failed request to the response with which the route was stable again.

    The response counts instead of its request, because a load balancer holds requests while it has no instance.
    """
    streaks = [list(group) for _, group in groupby(sorted(samples, key=lambda s: s.due_s), key=lambda s: s.ok)]
    total, began_s = 0.0, None
    for streak in streaks:
        first, last = streak[0], streak[-1]
        if began_s is None and not first.ok:
            began_s = first.due_s
        is_stable = first.ok and last.due_s - first.due_s >= STABLE_AFTER
        if began_s is not None and (is_stable or streak is streaks[-1]):
            total += (min(s.ended_s for s in streak) if first.ok else last.ended_s) - began_s
            began_s = None
    return round(total, 2)


def observed_outages(
    plan: DrillPlan, requests: Mapping[LoadTarget, Sequence[RequestSample]], rows: Mapping[str, RowStats]
) -> Iterator[ObservedOutage]:
    """Yield an outage for each route with a failed request, and for each database whose commits paused."""
    allowed_failures = plan.expectation.guarantee.failed_requests

    def evaluate(service: str, route: str, seconds: float, failed: int) -> ObservedOutage:
        predicted = _PREDICTIONS.get(plan.outage.effect_on(service), "none")
        is_too_long = predicted != "down" and seconds > plan.failover_s + 1 / ROUTE_RATE
        breaks_guarantee = predicted == "none" and allowed_failures is not None and failed > allowed_failures
        return ObservedOutage(
            service=service,
            route=route,
            seconds=seconds,
            failed=failed,
            predicted=predicted,
            target_s=plan.failover_s,
            is_violation=is_too_long or breaks_guarantee,
        )

    for target, samples in requests.items():
        if failed := sum(not sample.ok for sample in samples):
            yield evaluate(target.service, target.route, outage_seconds(samples), failed)
    for name, stats in rows.items():
        if stats.pause_s > STABLE_AFTER:
            yield evaluate(name, "", stats.pause_s, 0)
