"""Convert the other agents' statistics to samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ..protocol.applications import DEFAULT_APP
from ..protocol.monitoring import AgentStats, BalancerStats, InstanceStats, OrchestratorStats, TrafficStats, WorkerStats
from ..protocol.naming import service_of, slot_of
from .openmetrics import Sample


def agent_samples(stats: Mapping[str, AgentStats | None]) -> Iterator[Sample]:
    """Yield the samples for each agent's statistics. None means that the agent has exported nothing recently."""
    for agent, exported in stats.items():
        yield Sample("nexus_agent_up", exported is not None, {"agent": agent})
    if isinstance(worker := stats.get("worker"), WorkerStats):
        yield from _service_samples(worker.services)
    if isinstance(orchestrator := stats.get("orchestrator"), OrchestratorStats):
        yield from _orchestrator_samples(orchestrator)
    if isinstance(balancer := stats.get("balancer"), BalancerStats):
        yield from _balancer_samples(balancer.traffic)


def _service_labels(service: str, app: str) -> dict[str, str]:
    return {"service": service} | ({} if app == DEFAULT_APP else {"app": app})


def _service_samples(services: Mapping[str, InstanceStats]) -> Iterator[Sample]:
    for name, instance in sorted(services.items()):
        # Prometheus reserves the label `instance`. Slot 1 has no label, so that its series continue after an upgrade.
        labels = _service_labels(service_of(name), instance.app) | (
            {"slot": str(slot_of(name))} if slot_of(name) > 1 else {}
        )
        yield Sample("nexus_service_up", instance.up, labels)
        yield Sample("nexus_service_restarts", instance.restarts, labels)
        if instance.cpu_seconds is not None:
            yield Sample("nexus_service_cpu_seconds", instance.cpu_seconds, labels)
        if instance.memory_bytes is not None:
            yield Sample("nexus_service_memory_bytes", instance.memory_bytes, labels)
        if instance.check_seconds is not None:
            yield Sample("nexus_service_check_duration_seconds", instance.check_seconds, labels)


def _orchestrator_samples(stats: OrchestratorStats) -> Iterator[Sample]:
    yield Sample("nexus_orchestrator_primary", stats.primary)
    yield Sample("nexus_orchestrator_cycle_duration_seconds", stats.cycles, suffix="_count")
    yield Sample("nexus_orchestrator_cycle_duration_seconds", stats.cycle_seconds, suffix="_sum")
    if stats.primary:
        yield Sample("nexus_orchestrator_epoch", stats.epoch)
        for worker, count in sorted(stats.placements.items()):
            yield Sample("nexus_orchestrator_placements", count, {"worker": worker})


def _balancer_samples(traffic: Mapping[str, TrafficStats]) -> Iterator[Sample]:
    """Yield the request counters and the latency histogram, whose buckets are cumulative."""
    family = "nexus_balancer_request_duration_seconds"
    for name, stats in sorted(traffic.items()):
        labels = _service_labels(name, stats.app)
        for code, count in sorted(stats.codes.items()):
            yield Sample("nexus_balancer_requests", count, {**labels, "code": code})
        total = 0
        for limit, count in stats.buckets:
            total += count
            yield Sample(family, total, {**labels, "le": "+Inf" if limit is None else str(float(limit))}, "_bucket")
        yield Sample(family, total, labels, "_count")
        yield Sample(family, stats.seconds, labels, "_sum")
