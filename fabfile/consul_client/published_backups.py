"""Read and publish the backup policies in Consul."""

from __future__ import annotations

import time
from collections.abc import Sequence

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupPolicies

from ..config.model.backups import policies_to_publish
from ..config.model.cluster import Cluster
from ..config.model.service import Services
from ..ssh.remote import Remote
from .kv import KvStore


def read_backup_policies(servers: Sequence[Remote]) -> BackupPolicies | None:
    """Return the published policies, or None if they are missing or corrupt. Raises HostError if no server responds."""
    return KvStore(servers).read(keys.BACKUP_POLICIES, BackupPolicies)


def publish_backup_policies(servers: Sequence[Remote], cluster: Cluster, services: Services) -> None:
    """Write the policies, or delete all reports with them if backups are disabled. The caller holds the cluster lock.

    Raises:
        HostError: No server accepted the change.
    """
    store = KvStore(servers)
    if policies := policies_to_publish(cluster, services, read_backup_policies(servers), round(time.time())):
        store.put(keys.BACKUP_POLICIES, policies)
    else:
        store.delete_prefix(keys.REPOSITORY_LEDGERS)
        store.delete_prefix(keys.BACKUPS)
