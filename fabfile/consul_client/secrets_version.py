"""Record which version of the secrets was deployed, and reject outdated copies.

An operator whose vault does not include the last deployed version must not change the cluster.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from nexus_agents.protocol.keys import OPERATOR_STATE

from ..common.errors import HostError, RefusedError
from ..common.formatting import format_local_time
from ..common.operator_name import operator_name
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..facts.identity import check_secrets_current, read_identities
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
from ..workspace.state import StateDirectory
from ..workspace.vault.merge import VaultCopy, secrets_version_id
from ..workspace.vault.store import Vault
from ..workspace.vault.sync import shared_file_path
from .kv import KvStore


@dataclass(frozen=True, slots=True, kw_only=True)
class DeployedVersion:
    """The version of the secrets that was last deployed, the operator who deployed it, and the time in Unix seconds."""

    id: str
    by: str
    at: float


def check_vault_current(servers: Iterable[Remote], cluster: Cluster) -> None:
    """Check that the local vault includes the version of the secrets that was last deployed.

    The check passes if no server reports a version.

    Raises:
        RefusedError: The cluster has secrets that this state directory has never seen.
    """
    deployed, secrets = _read_deployed_version(servers), Vault(cluster.state).load()
    if (
        not deployed
        or secrets is None
        or VaultCopy(secrets, StateDirectory(cluster.state).lineage()).descends_from(deployed.id)
    ):
        return
    deployed_by = f"{deployed.by} at {format_local_time(deployed.at, '%Y-%m-%d %H:%M')}"
    if shared_file_path(cluster).exists():
        shared_file = shared_file_path(cluster).name
        hint = f"on that machine: inv secrets.sync, and commit {shared_file}; here: pull, then inv secrets.sync"
    elif deployed.by == operator_name():
        hint = "if this directory is an older copy, restore the newest one"
    else:
        hint = "on that machine: inv secrets.export FILE; here: inv secrets.import FILE --replace"
    message = f"{cluster.name} was deployed with newer secrets than those in {cluster.state}, by {deployed_by}"
    raise RefusedError(
        Refusal.SECRETS_OUTDATED, message, f"{hint}. If the newer secrets are lost, inv deploy --adopt continues with these"
    )


def check_vault_present(fleet: Fleet) -> None:
    """Raise RefusedError if the cluster has secrets but this state directory has none.

    Without a token, Consul would appear to be an empty cluster with no leader.
    """
    if Vault(fleet.cluster.state).load() is None:
        managers = fleet.select(fleet.cluster.hosts_with_role("manager"))
        check_secrets_current(fleet.cluster, read_identities(fleet.probe(managers)[0]), None)


def record_secrets_version(servers: Iterable[Remote], cluster: Cluster, force: bool = True) -> None:
    """Record in Consul that the current secrets are deployed, or are about to be.

    If no server accepts the write, the next deploy tries again.

    Args:
        force: Skip `check_vault_current`. That check raises RefusedError if another operator deployed while this one was
            at the confirmation prompt.
    """
    secrets, servers = Vault(cluster.state).load(), list(servers)
    if not force:
        check_vault_current(servers, cluster)
    if secrets is None:
        return
    version = DeployedVersion(id=secrets_version_id(secrets), by=operator_name(), at=round(time.time()))
    if (deployed := _read_deployed_version(servers)) and deployed.id == version.id:
        return
    state = StateDirectory(cluster.state)
    with state.locked():
        state.extend_lineage([version.id])
    with suppress(HostError):
        KvStore(servers).put(OPERATOR_STATE, version)


def _read_deployed_version(servers: Iterable[Remote]) -> DeployedVersion | None:
    """Return the recorded version, or None if it is missing or corrupt, or no server responds."""
    try:
        return KvStore(servers).read(OPERATOR_STATE, DeployedVersion)
    except HostError:
        return None
