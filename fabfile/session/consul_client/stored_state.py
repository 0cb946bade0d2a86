"""Interpret the keys and epochs stored in Consul and on the hosts' disks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.network import NetworkTable
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.rows import Restore
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.view import KvView

# New managers skip this many epochs. A worker learns of an epoch only when its assignment changes, so the lost managers may
# have used epochs that no worker saw.
NEW_MANAGERS_EPOCH_GAP = 10_000
MAX_EPOCH = 10**9  # larger values are corrupt
# How far a host's disk may be ahead of the managers' records: each loss of all managers adds NEW_MANAGERS_EPOCH_GAP. A
# larger lead is ignored, so that a compromised worker cannot exhaust the epochs.
MAX_EPOCH_LEAD = 100 * NEW_MANAGERS_EPOCH_GAP
Specs = Mapping[str, ServiceSpec]  # by service or, in an assignment, by instance


@dataclass(frozen=True, slots=True)
class HostDiskState:
    """The cluster state cached on a host's disk.

    Attributes:
        epoch: The newest epoch that the host has seen.
        services: The instances assigned to its worker, or None if it has no assignment.
        routes: The routes of its load balancer.
        table: The network table of its router, if any.
    """

    epoch: int = 0
    services: Specs | None = None
    routes: Sequence[Route] = ()
    table: NetworkTable | None = None


HostDiskStates = Mapping[str, HostDiskState]


def is_desired_state_key(key: str) -> bool:
    """Return whether the key holds desired state or user data, as opposed to runtime state."""
    return keys.restore_rule(key) is Restore.SNAPSHOT


def newest_plausible_epoch(hosts: HostDiskStates, trusted: int) -> int:
    """Return the newest of `trusted` and the hosts' epochs that are at most MAX_EPOCH_LEAD ahead of it."""
    epochs = [host.epoch for host in hosts.values()] + [host.table.version.epoch for host in hosts.values() if host.table]
    return newest_valid_epoch([trusted, *(epoch for epoch in epochs if epoch <= trusted + MAX_EPOCH_LEAD)])


def newest_valid_epoch(epochs: Iterable[object]) -> int:
    """Return the largest value that is an integer below MAX_EPOCH, or 0 by default."""
    return max((e for e in epochs if type(e) is int and e < MAX_EPOCH), default=0)


def initial_epoch(hosts: HostDiskStates, managers: Iterable[str]) -> int | None:
    """Return the epoch to seed new managers with, or None if no worker has seen a newer epoch than the managers."""
    managers_epoch = newest_valid_epoch(hosts[name].epoch for name in managers if name in hosts)
    newest = newest_plausible_epoch(hosts, managers_epoch)
    return newest + NEW_MANAGERS_EPOCH_GAP if newest > managers_epoch else None


def find_orphaned_workers(values: KvView, hosts: HostDiskStates) -> list[str]:
    """Return the workers that run services that Consul has no record of, because the managers are new.

    Nothing may be published in this state: the services would be placed again, possibly away from their volumes.
    """
    if keys.DESIRED_SERVICES in values:
        return []
    return sorted(name for name, host in hosts.items() if host.services and host.epoch > assignment_epoch(values, name))


def assignment_epoch(values: KvView, host: str) -> int:
    """Return the epoch of the host's assignment, or -1 if the assignment is missing or corrupt."""
    assignment = values.get(keys.ASSIGNMENTS.of(host))
    return assignment.epoch if assignment else -1
