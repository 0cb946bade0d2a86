"""Read and publish the backup policies in Consul."""

from __future__ import annotations

import time
from collections.abc import Sequence

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupPolicies
from nexus_agents.protocol.codec import to_data, try_decode

from ..config.model.backups import policies_to_publish
from ..config.model.cluster import Cluster
from ..config.model.service import Services
from ..ssh.remote import Remote
from .api import query_first_server


def read_backup_policies(servers: Sequence[Remote]) -> BackupPolicies | None:
    """Return the published policies, or None if they are missing or corrupt. Raises HostError if no server responds."""
    _, entry = query_first_server(servers, lambda consul: consul.kv.get(keys.BACKUP_POLICIES))
    return try_decode(BackupPolicies, entry["Value"]) if entry else None


def publish_backup_policies(servers: Sequence[Remote], cluster: Cluster, services: Services) -> None:
    """Write the policies, or delete all reports with them if backups are disabled. The caller holds the cluster lock.

    Raises:
        HostError: No server accepted the change.
    """
    if policies := policies_to_publish(cluster, services, read_backup_policies(servers), round(time.time())):
        query_first_server(servers, lambda c: [c.request("PUT", f"/v1/kv/{keys.BACKUP_POLICIES}", to_data(policies))])
        return
    for prefix in (keys.REPOSITORY_LEDGERS, keys.BACKUPS):
        query_first_server(servers, lambda c, key=prefix: [c.request("DELETE", f"/v1/kv/{key}?recurse")])  # type: ignore[misc]
