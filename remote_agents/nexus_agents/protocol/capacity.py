"""Define how much memory hosts offer and services request, and why a service does not fit. Sizes are in MiB."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from .codec import LENIENT, OPTIONAL, StrEnum
from .spec import ServiceSpec

HOST_LABEL = "host"
# For a service without `memory`. It is not a limit. Six such services and a rollout fit on a 1 GB host with all roles.
DEFAULT_REQUEST_MB = 64
MIN_DATABASE_COPY_MB = 96  # the smallest limit of the PostgreSQL server in a restore drill
BASE_RESERVE_MB = 192  # the kernel, systemd, sshd, a Consul client and the agents that every host runs
ROLE_RESERVE_MB = {"manager": 112, "worker": 112, "loadbalancer": 64}
RESERVE_PERCENT = 2  # of the host's memory, because the kernel's own use grows with it


def reserved_mb(total_mb: int, roles: Collection[str]) -> int:
    """Return the memory that a host with these roles reserves for the system."""
    return BASE_RESERVE_MB + sum(ROLE_RESERVE_MB.get(role, 0) for role in roles) + total_mb * RESERVE_PERCENT // 100


def allocatable_mb(total_mb: int, roles: Collection[str]) -> int:
    """Return the memory that a host offers to services. Even a host that is too small for its roles offers a quarter."""
    return max(total_mb - reserved_mb(total_mb, roles), total_mb // 4)


def request_mb(spec: ServiceSpec) -> int:
    """Return the memory that placement counts for one instance, job run or release command."""
    return spec.memory_mb or DEFAULT_REQUEST_MB


def drill_request_mb(spec: ServiceSpec) -> int:
    """Return the memory that the copy in a restore drill needs. That of a database runs with small buffers."""
    return MIN_DATABASE_COPY_MB if spec.engine else request_mb(spec)


def named_hosts(required: Mapping[str, str]) -> set[str]:
    """Return the hosts that the label `host` names. Only a deploy lists several, separated by commas."""
    return set(required[HOST_LABEL].split(",")) if HOST_LABEL in required else set()


def missing_labels(required: Mapping[str, str], host: str, labels: Mapping[str, str]) -> dict[str, str]:
    """Return the `required` labels that a host lacks. Besides its `labels`, it has the label `host`, set to its name."""
    return {
        key: value
        for key, value in required.items()
        if labels.get(key) != value and not (key == HOST_LABEL and host in named_hosts(required))
    }


def can_run_on(architectures: Collection[str], architecture: str | None) -> bool:
    """Return whether a spec with these `architectures` can run on a host. If either is unknown, it can."""
    return not architectures or not architecture or architecture in architectures


class ShortageReason(StrEnum):
    """What the available workers lack."""

    MEMORY = "memory"
    ARCHITECTURE = "architecture"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Shortage:
    """Why instances of a service wait. The primary writes it in `keys.SHORTAGES`."""

    reason: ShortageReason = field(default=ShortageReason.UNKNOWN, metadata=LENIENT)
    instances: int = 1  # how many cannot be placed or updated
    # It may end without an operator: after a drain, an update, a job run or a release command.
    temporary: bool = field(default=False, metadata=OPTIONAL)
    # Only for MEMORY.
    request_mb: int = field(default=0, metadata=OPTIONAL)  # of one instance
    host: str = field(default="", metadata=OPTIONAL)  # the eligible worker with the most free memory
    free_mb: int = field(default=0, metadata=OPTIONAL)  # there, including that of an instance that would be replaced
    allocatable_mb: int = field(default=0, metadata=OPTIONAL)  # there
    # Only for ARCHITECTURE.
    architectures: tuple[str, ...] = field(default=(), metadata=OPTIONAL)  # on which the service can run

    def describe(self) -> str:
        """Return a clause such as `1 instance needs 512 MiB of memory, but at most 100 MiB is free (on w1, of 460 MiB)`."""
        subject = "1 instance needs" if self.instances == 1 else f"{self.instances} instances each need"
        if self.reason is ShortageReason.MEMORY:
            return (
                f"{subject} {self.request_mb} MiB of memory, "
                f"but at most {self.free_mb} MiB is free (on {self.host}, of {self.allocatable_mb} MiB)"
            )
        kind = f"an {' or '.join(self.architectures)}" if self.architectures else "a"
        return f"{subject} {kind} worker, but none is available"
