"""Read and publish the backup policies in Consul."""

from __future__ import annotations

from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupPolicies

from ...config.model.backups import with_repositories
from ...config.model.cluster import Cluster
from .kv import KvStore


def read_backup_policies(store: KvStore) -> BackupPolicies | None:
    """Return the published policies, or None if they are missing or corrupt. Raises HostError if no server responds."""
    return store.read(keys.BACKUP_POLICIES)


def publish_repositories(store: KvStore, cluster: Cluster, now: float) -> None:
    """Publish the repositories of hosts.yml, or delete all policies and reports if it has none. `now` is in Unix seconds.

    The caller holds the cluster lock.

    Raises:
        HostError: No server accepted the change.
    """
    if policies := with_repositories(cluster, read_backup_policies(store), now):
        store.put(keys.BACKUP_POLICIES, policies)
    else:
        store.delete_prefix(keys.REPOSITORY_LEDGERS)
        store.delete_prefix(keys.BACKUPS)


def restart_schedules(store: KvStore, now: float) -> None:
    """Count overdue backups, and the delay before a retry, from `now` in Unix seconds. Raises HostError."""
    values = store.view(keys.BACKUP_POLICIES)
    if (policies := values.get(keys.BACKUP_POLICIES)) and not policies.rejected:
        volumes = {name: replace(policy, since=now) for name, policy in policies.volumes.items()}
        store.put(
            keys.BACKUP_POLICIES, replace(policies, volumes=volumes, since=now), index=values.index(keys.BACKUP_POLICIES)
        )
