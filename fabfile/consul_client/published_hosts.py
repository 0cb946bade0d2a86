"""Read and publish the list of hosts, from which the primary takes their roles, labels and addresses."""

from __future__ import annotations

from collections.abc import Iterable

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data, try_decode
from nexus_agents.protocol.network import DesiredHosts

from ..ssh.remote import Remote
from .api import query_first_server


def read_published_hosts(servers: Iterable[Remote]) -> DesiredHosts | None:
    """Return the list, or None if it is missing or corrupt. Raises HostError if no server responds."""
    _, entry = query_first_server(servers, lambda consul: consul.kv.get(keys.DESIRED_HOSTS))
    return try_decode(DesiredHosts, entry["Value"] or b"") if entry else None


def publish_hosts(servers: Iterable[Remote], hosts: DesiredHosts) -> None:
    """Replace the list. Raises HostError if no server accepts it."""
    query_first_server(servers, lambda consul: consul.request("PUT", f"/v1/kv/{keys.DESIRED_HOSTS}", to_data(hosts)))
