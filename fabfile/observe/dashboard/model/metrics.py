"""Compute traffic rates and CPU history from metrics."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import groupby

from nexus_agents.protocol.monitoring import MetricsHistory

from .state import Traffic

REQUESTS_METRIC, DURATION_BUCKETS_METRIC = "nexus_balancer_requests_total", "nexus_balancer_request_duration_seconds_bucket"
_SAMPLE_PATTERN = re.compile(r"^(\w+)\{(.*)\} (\S+)(?: \S+)?$")
_LABEL_PATTERN = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')
Counters = Mapping[tuple[str, str, str], float]  # (metric, service, status code or bucket bound in seconds) -> count


def parse_counters(text: str) -> Counters:
    """Parse the request counters from a load balancer's OpenMetrics text. Other lines are ignored."""
    counters: dict[tuple[str, str, str], float] = {}
    for line in text.splitlines():
        if line.startswith((REQUESTS_METRIC, DURATION_BUCKETS_METRIC)) and (sample := _SAMPLE_PATTERN.match(line)):
            labels = dict(_LABEL_PATTERN.findall(sample[2]))
            try:
                counters[sample[1], labels.get("service", ""), labels.get("code") or labels.get("le", "")] = float(sample[3])
            except ValueError:
                continue
    return counters


def traffic_between(pairs: Iterable[tuple[Counters, Counters]], seconds: float) -> dict[str, Traffic]:
    """Compute the traffic of each service, summed over all load balancers.

    Args:
        pairs: Each load balancer's counters at the start and end of the interval. A reset counter counts from 0.
        seconds: The length of the interval.
    """
    increases: dict[tuple[str, str, str], float] = {}
    for before, after in pairs:
        for key, value in after.items():
            delta = value - before.get(key, 0.0)
            increases[key] = increases.get(key, 0.0) + (delta if delta >= 0 else value)
    traffic = {}
    for service in sorted({service for _, service, _ in increases}):
        codes = {code: n for (name, owner, code), n in increases.items() if (name, owner) == (REQUESTS_METRIC, service)}
        buckets = sorted(
            (float(le), n)
            for (name, owner, le), n in increases.items()
            if (name, owner) == (DURATION_BUCKETS_METRIC, service)
        )
        failed = sum(n for code, n in codes.items() if code.startswith("5"))
        p50, p95 = _quantile(buckets, 0.5), _quantile(buckets, 0.95)
        traffic[service] = Traffic(sum(codes.values()) / seconds, failed / seconds, p50, p95)
    return traffic


def _quantile(buckets: list[tuple[float, float]], quantile: float) -> float | None:
    """Estimate a quantile in milliseconds by linear interpolation within its bucket, as Prometheus does.

    `buckets` holds (upper bound in seconds, cumulative count) pairs in ascending order.
    """
    if not buckets or not buckets[-1][1]:
        return None
    rank, low, below = quantile * buckets[-1][1], 0.0, 0.0
    for bound, count in buckets:
        if count >= rank:
            return 1000 * (low if bound == float("inf") else low + (bound - low) * (rank - below) / (count - below or 1))
        low, below = bound, count
    return None


def parse_cpu_history(history: MetricsHistory | None) -> tuple[float | None, ...]:
    """Return a host's CPU usage in percent, oldest first. A sample is None if the host was off. Empty without a history."""
    return tuple(float(p) if p is not None and 0 <= p <= 100 else None for p in history.cpu[-288:]) if history else ()


def svg_path(points: tuple[float | None, ...]) -> str:
    """Return the `d` attribute of an SVG path that is 100 units high, with gaps for missing points."""
    pieces = []
    for known, run in groupby(enumerate(points), key=lambda pair: pair[1] is not None):
        if known:
            pieces.append("M" + "L".join(f"{x} {100 - (percent or 0):.0f}" for x, percent in run))
    return "".join(pieces)
