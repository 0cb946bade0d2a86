"""Describe the inventory for the cluster's state, from which `discovery` reads it."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from ..common.errors import HostError
from ..config.model.cluster import Cluster
from ..ssh.connect import iter_hops, new_connection
from ..ssh.host_keys.known_hosts import AUTHORITY_MARKER, known_hosts_files, load_pinned_keys
from .model import DeployedInventory, Endpoint


def describe_inventory(cluster: Cluster) -> DeployedInventory:
    """Return hosts.yml with the addresses and host keys that this machine uses. No host is contacted."""
    endpoints, lines = {}, set[str]()
    for host in cluster.hosts:
        with suppress(HostError):  # the probe has reported the invalid ssh_config
            connection = new_connection(cluster, host)
            endpoints[host.name] = Endpoint(hostname=connection.host, port=connection.port, user=connection.user)
            lines.update(line for hop in iter_hops(connection) for line in _known_hosts_lines(cluster, hop))
    return DeployedInventory(text=cluster.text, endpoints=endpoints, host_keys=tuple(sorted(lines)))


def _known_hosts_lines(cluster: Cluster, connection: Any) -> Iterator[str]:
    pinned = load_pinned_keys(connection, known_hosts_files(cluster.ssh.known_hosts, connection))
    name = connection.host if connection.port == 22 else f"[{connection.host}]:{connection.port}"
    revoked = {blob for blob, _ in pinned.revoked}
    keys = [("", blob) for _, blob in pinned.keys or pinned.portless_keys]
    for marker, blob in (*keys, *((f"{AUTHORITY_MARKER} ", blob) for blob in pinned.authorities)):
        if blob not in revoked:
            key_type = blob[4 : 4 + int.from_bytes(blob[:4], "big")].decode()
            yield f"{marker}{name} {key_type} {b64encode(blob).decode()}"
