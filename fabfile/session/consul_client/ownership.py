"""Read and write the record of whether this copy of the cluster owns the repositories and the DNS records."""

from __future__ import annotations

import hmac

from nexus_agents.protocol import keys
from nexus_agents.protocol.ownership import Ownership, OwnershipState

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.model.secrets import Secrets
from .api import Consul
from .kv import KvStore


def cluster_fingerprint(secrets: Secrets) -> str:
    """Return `Ownership.cluster`. It comes from the snapshot key, which is in every export and never rotates."""
    return hmac.new((secrets.snapshots or "").encode(), b"cluster", "sha256").hexdigest()[:32]


def create_ownership(consul: Consul, secrets: Secrets, state: OwnershipState) -> None:
    """Write the record unless it exists. Raises HostError."""
    KvStore(consul).put(keys.OWNERSHIP, Ownership(cluster=cluster_fingerprint(secrets), state=state), index=0)


def read_ownership(store: KvStore) -> Ownership:
    """Return the record. Raises HostError if no server responds."""
    return store.view(keys.OWNERSHIP).ownership()


def require_owner(store: KvStore) -> None:
    """Raise RefusedError unless the cluster may write to its repositories. The hosts also enforce this."""
    if not (ownership := read_ownership(store)).is_owner:
        raise RefusedError(
            Refusal.NOT_OWNER,
            f"the repositories are read-only: {ownership.describe()}",
            "inv takeover, only if these hosts are to replace production",
        )


def write_ownership(store: KvStore, ownership: Ownership) -> None:
    """Replace the record. The caller holds the cluster lock. Raises HostError if no server accepts it."""
    store.put(keys.OWNERSHIP, ownership)
