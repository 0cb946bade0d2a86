"""List a volume's backups in the repositories, and read its backup policy."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from nexus_agents.protocol import keys
from nexus_agents.protocol.backup_runs import SnapshotList
from nexus_agents.protocol.backups import BackupPolicies, BackupPolicy, FailureReason, Keyring, SnapshotKind

from ..common.errors import HostError, InputError, RefusedError
from ..common.formatting import quote_value
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..ssh.remote import Remote
from ..workspace.vault import backups as vault_backups
from ..workspace.vault.store import Vault
from .host_runs import HostRunError, run_on_host
from .operations import VolumeContext
from .restore_plan import Backup, BackupListing
from .store import read_message


def load_keyring(cluster: Cluster) -> Keyring:
    """Return the keys of all repositories. Raises RefusedError if there are none, or the secrets are missing."""
    if not cluster.backups:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"{cluster.source.name} has no `backups`, so there are no repositories",
            "add one (docs/guides/back-up-volumes.md); volume.backup and volume.restore also accept a FILE",
        )
    secrets = Vault(cluster.state).load()
    if secrets is None:
        raise RefusedError(Refusal.SECRETS_MISSING, "the keys of the repositories are missing", "inv secrets.import FILE")
    return vault_backups.keyring(cluster, secrets)


def fetch_policy(servers: Sequence[Remote], name: str) -> BackupPolicy | None:
    """Return the volume's deployed backup policy, if it has one."""
    policies = read_message(servers, keys.BACKUP_POLICIES, BackupPolicies)
    return policies.volumes.get(name) if policies else None


def select_destinations(known: Sequence[str], only: str, option: str) -> tuple[str, ...]:
    """Return the destination that `option` names, or all. Raises InputError if it is unknown."""
    if only and only not in known:
        raise InputError([f"{option} {quote_value(only)}: unknown destination"], f"destinations: {', '.join(known)}")
    return (only,) if only else tuple(known)


def list_backups(context: VolumeContext, keyring: Keyring, name: str, only: str = "") -> BackupListing:
    """List the volume's backups in one destination, or in all, including those that its policy no longer names.

    A manager reads the repositories, so that no worker gets the key.
    """
    survey, configured = context.survey, context.fleet.cluster.backups
    manager = min(context.servers, key=lambda remote: remote.host.name in survey.dead)
    backups, errors = list[Backup](), dict[str, str]()

    def read(destination: str) -> None:
        host = configured[destination].host
        if host in survey.dead and host in survey.unreachable:  # do not wait for restic's timeout
            errors[destination] = f"{host} is down"
            return
        try:
            found = run_on_host(manager, "snapshots", name, keyring.credentials(destination, name, admin=True), SnapshotList)
        except HostError as error:
            if not (isinstance(error, HostRunError) and error.failure.reason is FailureReason.MISSING):
                errors[destination] = error.first_line
            return
        backups.extend(Backup(destination, s) for s in found.snapshots if s.kind in (SnapshotKind.FILES, SnapshotKind.DUMP))

    with ThreadPoolExecutor() as pool:
        list(pool.map(read, select_destinations(list(configured), only, "--from")))
    # Of two backups of the same time, the one in the cluster comes last and is preferred: it costs no egress.
    backups.sort(key=lambda backup: (backup.snapshot.at, bool(configured[backup.destination].host), backup.destination))
    return BackupListing(tuple(backups), dict(sorted(errors.items())))
