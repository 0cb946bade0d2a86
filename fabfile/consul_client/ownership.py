"""Read and write the record of whether this copy of the cluster owns the repositories and the DNS records."""

from __future__ import annotations

import hmac
from collections.abc import Sequence

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data, try_decode
from nexus_agents.protocol.ownership import ORIGINAL, Ownership, OwnershipState

from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..config.model.secrets import Secrets
from ..ssh.remote import Remote
from .api import Consul, query_first_server

_PATH = f"/v1/kv/{keys.OWNERSHIP}"


def cluster_fingerprint(secrets: Secrets) -> str:
    """Return `Ownership.cluster`. It comes from the snapshot key, which is in every export and never rotates."""
    return hmac.new((secrets.snapshots or "").encode(), b"cluster", "sha256").hexdigest()[:32]


def create_ownership(consul: Consul, secrets: Secrets, state: OwnershipState) -> None:
    """Write the record unless it exists. Raises HostError."""
    consul.request("PUT", f"{_PATH}?cas=0", to_data(Ownership(cluster=cluster_fingerprint(secrets), state=state)))


def read_ownership(servers: Sequence[Remote]) -> Ownership:
    """Return the record. Raises HostError if no server responds."""
    _, entry = query_first_server(servers, lambda consul: consul.kv.get(keys.OWNERSHIP, consistency="consistent"))
    return try_decode(Ownership, entry["Value"] if entry else None) or ORIGINAL


def require_owner(servers: Sequence[Remote]) -> None:
    """Raise RefusedError unless the cluster may write to its repositories. The hosts also enforce this."""
    if not (ownership := read_ownership(servers)).is_owner:
        raise RefusedError(
            Refusal.NOT_OWNER,
            f"the repositories are read-only: {ownership.describe()}",
            "inv takeover, only if these hosts are to replace production",
        )


def write_ownership(servers: Sequence[Remote], ownership: Ownership) -> None:
    """Replace the record. The caller holds the cluster lock. Raises HostError if no server accepts it."""
    query_first_server(servers, lambda consul: [consul.request("PUT", _PATH, to_data(ownership))])
