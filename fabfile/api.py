"""The public Python API: the hosts of hosts.yml as Fabric objects, for your own tasks.

Import it as `nexus_ops.api`. All other modules are internal. See docs/reference/api.md#write-your-own-tasks.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from fabric import ThreadingGroup

from .common.errors import HostError, HostKeyError, InputError, NexusError
from .config.inventory.selectors import select_hosts
from .session.ssh.connect import MAX_CONCURRENT_LOGINS, Connector
from .session.state.discovery import discover_cluster, find_entry_points
from .session.workspace.hosts_file import load_hosts_file

__all__ = ["HostError", "HostKeyError", "InputError", "NexusError", "connect"]


@contextmanager
def connect(hosts: str = "all", *, inventory: str | Path = "") -> Iterator[ThreadingGroup]:
    """Log in to the selected hosts, and close the connections when the `with` block ends.

    The block runs only if every login succeeds. The host key of each host and jump host must already be trusted.

    Args:
        hosts: Roles, names or globs, as for `--hosts`: `workers`, `m1` or `all,!lb*`.
        inventory: The path of hosts.yml. The default is $NEXUS_HOSTS, or the file in the working directory or a parent.

    Yields:
        A group with one open `fabric.Connection` per host, in inventory order. `original_host` is the host's name.

    Raises:
        InputError: hosts.yml is missing or invalid, or `hosts` selects nothing.
        HostKeyError: A host key is unknown or has changed.
        HostError: A host is unreachable or rejects the login.
    """
    if entry_points := find_entry_points(str(inventory), os.environ, Path.cwd()):
        cluster = discover_cluster(entry_points, os.environ, Path.cwd())[0]
    else:
        cluster = load_hosts_file(str(inventory), os.environ, Path.cwd())[0]
    selected = select_hosts(cluster, hosts)
    with ExitStack() as stack:
        connectors = [stack.enter_context(closing(Connector(cluster, host))) for host in selected]
        with ThreadPoolExecutor(MAX_CONCURRENT_LOGINS) as pool:
            connections = list(pool.map(Connector.open, connectors))
        for host, connection in zip(selected, connections, strict=True):
            connection.original_host = host.name  # Fabric's attribute for the alias of a host
        yield ThreadingGroup.from_connections(connections)
