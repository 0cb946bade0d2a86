"""Read and publish the list of hosts, from which the primary takes their roles, labels and addresses."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol import keys
from nexus_agents.protocol.network import DesiredHosts

from ..ssh.remote import Remote
from .kv import KvStore


def read_published_hosts(servers: Iterable[Remote]) -> DesiredHosts | None:
    """Return the list, or None if it is missing or corrupt. Raises HostError if no server responds."""
    return KvStore(servers).read(keys.DESIRED_HOSTS, DesiredHosts)


def publish_hosts(servers: Iterable[Remote], hosts: DesiredHosts) -> None:
    """Replace the list. Raises HostError if no server accepts it."""
    KvStore(servers).put(keys.DESIRED_HOSTS, hosts)
