"""A compact one-day history of a host's metrics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ..protocol.monitoring import MetricsHistory
from .openmetrics import Sample

STEP = 300  # seconds between points
MAX_POINTS = 86400 // STEP
_MAX_RATE = 9_999_999  # kB/s; rates are capped to bound the size
# Counters are stored as the change since the previous point, and gauges as their value.
SERIES = ("cpu", "memory", "disk", "load", "received", "sent")
Totals = Mapping[str, float]


def sum_samples(samples: Iterable[Sample]) -> dict[str, float]:
    """Reduce samples to the totals that `make_point` needs. "disk" is the percentage used of the fullest file system."""
    totals: dict[str, float] = dict.fromkeys(("cpu_all", "cpu_idle", "received", "sent", "memory", "load", "disk"), 0.0)
    sizes: dict[str, float] = {}
    memory = 0.0
    for name, value, labels, _ in samples:
        if name == "nexus_host_cpu_seconds":
            totals["cpu_all"] += value
            totals["cpu_idle"] += value if labels["mode"] in ("idle", "iowait") else 0
        elif name == "nexus_host_network_received_bytes":
            totals["received"] += value
        elif name == "nexus_host_network_sent_bytes":
            totals["sent"] += value
        elif name == "nexus_host_load1":
            totals["load"] = value
        elif name == "nexus_host_memory_size_bytes":
            memory = value
        elif name == "nexus_host_memory_available_bytes" and memory:
            totals["memory"] = 100 * (1 - value / memory)
        elif name == "nexus_host_filesystem_size_bytes":
            sizes[labels["mountpoint"]] = value
        elif name == "nexus_host_filesystem_available_bytes" and (size := sizes.get(labels["mountpoint"])):
            totals["disk"] = max(totals["disk"], 100 * (1 - value / size))
    return totals


def make_point(before: Totals, after: Totals, seconds: float) -> dict[str, float | None]:
    """Compute a point from two totals taken `seconds` apart.

    Returns:
        "cpu", "memory" and "disk" in percent, the 1-minute "load", and "received" and "sent" in kB/s. A value is None if
        its counter was reset.
    """
    deltas = {key: after[key] - before[key] for key in ("cpu_all", "cpu_idle", "received", "sent")}
    cpu = round(100 * (1 - deltas["cpu_idle"] / deltas["cpu_all"])) if deltas["cpu_all"] > 0 else None
    rates = {key: round(min(deltas[key] / 1000 / seconds, _MAX_RATE)) for key in ("received", "sent") if deltas[key] >= 0}
    return {
        "cpu": cpu,
        "memory": round(after["memory"]),
        "disk": round(after["disk"]),
        "load": round(after["load"], 1),
        "received": rates.get("received"),
        "sent": rates.get("sent"),
    }


def append_point(history: MetricsHistory | None, at: float, point: Mapping[str, float | None]) -> MetricsHistory:
    """Append a point, after None for each one that was missed. A history with a different step is discarded."""
    previous = history if history and history.step == STEP else None
    # If the clock was set back, continue without a gap.
    missed = min(max(round((at - previous.at) / STEP) - 1, 0), MAX_POINTS) if previous else 0
    series = {
        name: (*(getattr(previous, name) if previous else ()), *[None] * missed, point[name])[-MAX_POINTS:]
        for name in SERIES
    }
    return MetricsHistory(at=round(at), step=STEP, **series)
