"""Read the CPU and memory use of instances, from the statistics that each worker exports for its metrics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from nexus_agents.protocol import calls, naming
from nexus_agents.protocol.codec import try_decode
from nexus_agents.protocol.monitoring import InstanceStats, WorkerStats

from ..common.concurrency import collect_within
from ..common.formatting import format_bytes
from ..session.context import Session
from ..session.ssh.host_call import stream_call
from .postgres.status import listed_services
from .services import ServicesHealth

_TIMEOUT = 5.0  # seconds, including the SSH login


@dataclass(frozen=True, slots=True)
class Usage:
    """The total of a service's instances. CPU is in percent of one core. A value is None if no instance reports it."""

    cpu_percent: float | None = None
    memory_bytes: int | None = None

    def cells(self) -> tuple[str, str]:
        """Return the texts for a table."""
        cpu = "-" if self.cpu_percent is None else f"{self.cpu_percent:.0f}%"
        return cpu, "-" if self.memory_bytes is None else format_bytes(self.memory_bytes)


def fetch_usage(session: Session, health: ServicesHealth) -> dict[str, Usage]:
    """Return the usage of each listed service. Workers that do not respond in time are omitted."""

    def read(host: str) -> WorkerStats | None:
        return try_decode(WorkerStats, stream_call(session[host], calls.WORKER_STATS, None).stdout)

    live = {instance.host for service in health.services for instance in service.instances if not instance.host_down}
    stats = collect_within(live & {host.name for host in session.cluster.hosts}, read, _TIMEOUT)
    return sum_usage(health, [worker.services for worker in stats.values() if worker])


def sum_usage(health: ServicesHealth, workers: Iterable[Mapping[str, InstanceStats]]) -> dict[str, Usage]:
    """Add up the instances by listed service. A replicated database includes its members and proxies."""
    instances, totals = [(naming.service_of(name), stats) for worker in workers for name, stats in worker.items()], {}
    for service, database in listed_services(health):
        names = {part.name for part in (database.services if database else (service,))}
        cpu = [stats.cpu_percent for name, stats in instances if name in names and stats.cpu_percent is not None]
        memory = [stats.memory_bytes for name, stats in instances if name in names and stats.memory_bytes is not None]
        totals[service.name] = Usage(round(sum(cpu), 1) if cpu else None, int(sum(memory)) if memory else None)
    return totals
