"""Decide whether a host can run a spec. Each caller ranks the suitable hosts in its own way."""

from __future__ import annotations

from enum import Enum

from nexus_agents.protocol.capacity import can_run_on, missing_labels, request_mb
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import ServiceSpec


class Mismatch(Enum):
    """Why a host cannot run a spec. The value follows the host's name in a message."""

    ROLE = "is not a deployed worker"
    LABELS = "does not have the labels of {spec.name}"
    ARCHITECTURE = "is {host.architecture}, on which {spec.name} cannot run"
    MEMORY = "has {free} MiB of memory free, but {spec.name} needs {request} MiB"

    def describe(self, spec: ServiceSpec, host: ClusterHost | None, free_mb: float) -> str:
        return self.value.format(spec=spec, host=host, free=max(free_mb, 0), request=request_mb(spec))


def find_mismatch(spec: ServiceSpec, name: str, host: ClusterHost | None, free_mb: float | None = None) -> Mismatch | None:
    """Return why the host `name` cannot run the spec, if it cannot. Memory counts only if `free_mb` is given."""
    if host is None or "worker" not in host.roles:
        return Mismatch.ROLE
    if missing_labels(spec.labels, name, host.labels):
        return Mismatch.LABELS
    if not can_run_on(spec.architectures, host.architecture):
        return Mismatch.ARCHITECTURE
    return Mismatch.MEMORY if free_mb is not None and free_mb < request_mb(spec) else None
