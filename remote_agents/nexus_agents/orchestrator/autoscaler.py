"""Choose replica counts from the CPU usage that workers report.

Hysteresis keeps the count from oscillating under any load. CPU usage is in percent of one core. This module does no
I/O. Times are seconds on one host's monotonic clock, so a new primary restores only the counts and restarts the timers.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from ..protocol import naming
from ..protocol.reports import InstanceState
from .assignments import Specs
from .placement.model import InstanceReports, Worker

# Fractions of the CPU target. Scaling down also requires that the remaining instances stay below SHRINK_CEILING.
SCALE_UP_THRESHOLD, SCALE_DOWN_THRESHOLD, SCALE_DOWN_CEILING = 1.1, 0.6, 0.9
SCALE_UP_DELAY, SCALE_DOWN_DELAY = 15.0, 60.0  # seconds for which the threshold must be crossed continuously
COOLDOWN = 20.0  # seconds between two changes, so that a new instance affects the average first


@dataclass(frozen=True, slots=True)
class Limits:
    """A service's replica range and its target average CPU usage. If `cpu` is None, only the range applies."""

    min: int
    max: int
    cpu: float | None


@dataclass(frozen=True, slots=True)
class ScaleState:
    """The autoscaler's state for one service.

    Attributes:
        high_since: When the average rose above the upper threshold, or None if it is not above it.
        low_since: When the average fell below the lower threshold, or None if it is not below it.
        changed_at: When `count` last changed.
    """

    count: int
    high_since: float | None = None
    low_since: float | None = None
    changed_at: float | None = None


def update_scale(scale: ScaleState, limits: Limits, cpus: Sequence[float], now: float) -> tuple[ScaleState, str | None]:
    """Return the new state, and a reason if the count changed. `cpus` has the usage of the measured running instances."""
    clamped = min(max(scale.count, limits.min), limits.max)
    if clamped != scale.count:
        return _rescale(scale, clamped, now, f"out of range ({limits.min}-{limits.max})")
    if not cpus or limits.cpu is None:
        return replace(scale, high_since=None, low_since=None), None
    average = sum(cpus) / len(cpus)
    updated = replace(
        scale,
        high_since=_condition_since(scale.high_since, average > limits.cpu * SCALE_UP_THRESHOLD, now),
        low_since=_condition_since(scale.low_since, average < limits.cpu * SCALE_DOWN_THRESHOLD, now),
    )
    if scale.changed_at is not None and now - scale.changed_at < COOLDOWN:
        return updated, None
    target = _target_count(updated, limits, limits.cpu, cpus, now)
    if target == scale.count:
        return updated, None
    comparison, seconds = ("above", SCALE_UP_DELAY) if target > scale.count else ("far below", SCALE_DOWN_DELAY)
    return _rescale(updated, target, now, f"CPU {average:.0f}%, {comparison} {limits.cpu:g}% for {seconds:.0f} s")


def _condition_since(before: float | None, holds: bool, now: float) -> float | None:
    if not holds:
        return None
    return now if before is None else before


def _target_count(scale: ScaleState, limits: Limits, cpu: float, cpus: Sequence[float], now: float) -> int:
    count, average = scale.count, sum(cpus) / len(cpus)
    if scale.high_since is not None and now - scale.high_since >= SCALE_UP_DELAY:
        # `count` includes instances that are still starting. They will take their share of the load.
        return min(limits.max, max(count, math.ceil(sum(cpus) / cpu)))
    if scale.low_since is None or now - scale.low_since < SCALE_DOWN_DELAY or count <= max(1, limits.min):
        return count  # never scale to zero, because there would be nothing left to measure
    return count - 1 if average * count / (count - 1) < cpu * SCALE_DOWN_CEILING else count


def _rescale(scale: ScaleState, count: int, now: float, reason: str) -> tuple[ScaleState, str]:
    return ScaleState(count, changed_at=now), f"{scale.count} to {count} replicas: {reason}"


class Autoscaler:
    """The replica counts of all autoscaled services. They are stored in Consul, so a new primary continues from them."""

    def __init__(self) -> None:
        self._scales: dict[str, ScaleState] = {}

    def load(self, stored: Mapping[str, int]) -> None:
        """Restore the counts from the value of `keys.REPLICA_COUNTS`, and reset all timers."""
        self._scales = {name: ScaleState(count) for name, count in stored.items()}

    def dump(self) -> dict[str, int]:
        """Return the value for `keys.REPLICA_COUNTS`."""
        return {name: scale.count for name, scale in self._scales.items()}

    def update(
        self, specs: Specs, reports: InstanceReports, now: float, keep: Collection[str] = ()
    ) -> tuple[dict[str, int], dict[str, str]]:
        """Return the replica count of each autoscaled service, and the reason for each count that changed.

        The services in `keep` retain their count although they are not in `specs`.
        """
        changes = {}
        scaled = {n: Limits(r.min, r.max, r.cpu) for n, s in specs.items() if (r := s.replicas).cpu is not None}
        for name in self._scales.keys() - scaled.keys() - set(keep):
            del self._scales[name]
        for name, limits in scaled.items():
            before = self._scales.get(name) or ScaleState(limits.min)
            self._scales[name], reason = update_scale(before, limits, measured_cpus(name, reports), now)
            if reason:
                changes[name] = f"{name}: {reason}"
        return self.dump(), changes


def live_reports(
    reports: InstanceReports, workers: Mapping[str, Worker], assignments: Mapping[str, Specs]
) -> InstanceReports:
    """Return the reports of live workers on their assigned instances. A dead worker's last report remains in Consul."""
    return {
        host: {name: report for name, report in services.items() if name in assignments.get(host, {})}
        for host, services in reports.items()
        if host in workers and workers[host].alive
    }


def measured_cpus(name: str, reports: InstanceReports) -> list[float]:
    """Return the CPU usage of a service's running instances, in percent of one core."""
    instances = [report for on_host in reports.values() for n, report in on_host.items() if naming.service_of(n) == name]
    return [i.cpu for i in instances if i.state is InstanceState.RUNNING and i.cpu is not None]
