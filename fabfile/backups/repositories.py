"""List a volume's backups in the repositories, and read its backup policy."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.archive import ArchiveContents, ArchiveReport, ArchiveRequest
from nexus_agents.protocol.backup_runs import SnapshotList
from nexus_agents.protocol.backups import (
    CONSUL,
    BackupPolicies,
    BackupPolicy,
    FailureReason,
    Keyring,
    SnapshotKind,
    archive_name,
    repository_name,
    repository_of,
)
from nexus_agents.protocol.restores import StoredBackup

from ..common.errors import HostError, InputError, RefusedError
from ..common.formatting import quote_value
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..config.model.secrets import Secrets
from ..consul_client.kv import KvStore
from ..consul_client.ownership import read_ownership
from ..health.queries import fetch_services_health
from ..ssh.remote import Remote
from ..volumes.operations import VolumeContext
from ..workspace.vault import backups as vault_backups
from ..workspace.vault.store import Vault
from .host_runs import HostRunError, run_on_host
from .restore_plan import Backup, BackupListing

_MAX_PARALLEL_READS = 3  # each restic needs about 100 MB on the manager


@dataclass(frozen=True, slots=True)
class RepositoryContents:
    """The backups of one volume or of Consul, oldest first, and the error of each unreadable destination."""

    backups: list[Backup] = field(default_factory=list)
    errors: dict[str, HostError] = field(default_factory=dict)


def load_keyring(cluster: Cluster) -> Keyring:
    """Return the keys of all repositories. Raises RefusedError if there are none, or the secrets are missing."""
    if not cluster.backups:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"{cluster.source.name} has no `backups`, so there are no repositories",
            "add one (docs/guides/back-up-volumes.md); volume.backup and volume.restore also accept a FILE",
        )
    return vault_backups.keyring(cluster, load_secrets(cluster))


def load_secrets(cluster: Cluster) -> Secrets:
    """Return the secrets from which the repositories' keys are derived. Raises RefusedError if they are missing."""
    secrets = Vault(cluster.state).load()
    if secrets is None:
        raise RefusedError(Refusal.SECRETS_MISSING, "the keys of the repositories are missing", "inv secrets.import FILE")
    return secrets


def choose_reader(context: VolumeContext) -> Remote:
    """Return a manager to run restic on. It needs no quorum. Raises RefusedError if none is reachable."""
    managers = context.fleet.select(context.fleet.cluster.hosts_with_role("manager"))
    if not (reachable := context.servers or [remote for remote in managers if not remote.is_disconnected]):
        hint = "open the repository with restic instead: docs/guides/restore-volume.md#open-it-with-restic"
        raise RefusedError(Refusal.HOST_UNREACHABLE, "no manager is reachable to read the repositories", hint)
    return min(reachable, key=lambda remote: remote.host.name in context.survey.dead)


def fetch_policy(servers: Sequence[Remote], name: str) -> BackupPolicy | None:
    """Return the volume's deployed backup policy, if it has one."""
    policies = KvStore(servers).read(keys.BACKUP_POLICIES, BackupPolicies)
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
    manager = choose_reader(context)
    hosts = {to: configured[to].host for to in select_destinations(list(configured), only, "--from")}
    # Do not wait for restic's timeout.
    errors = {to: f"{host} is down" for to, host in hosts.items() if host in survey.dead and host in survey.unreachable}
    reachable = replace(keyring, destinations={to: keyring.destinations[to] for to in hosts if to not in errors})
    contents = read_repositories(manager, reachable, [name])[name]
    errors |= {to: error.first_line for to, error in contents.errors.items()}
    return BackupListing(tuple(contents.backups), dict(sorted(errors.items())))


def with_archives(
    context: VolumeContext, keyring: Keyring, name: str, listing: BackupListing, only: str = "", *, ship: bool = False
) -> BackupListing:
    """Add a database's archives to the result of `list_backups`. With `ship`, first bring them up to date."""
    users = [spec for spec in context.survey.specs if name in spec.pinned_volumes]
    if users and not any(spec.engine for spec in users):
        return listing
    manager, errors, live = choose_reader(context), dict(listing.errors), live_destinations(context, name)

    def read(destination: str) -> ArchiveContents | None:
        if ship and destination in live:
            ship_wal(context, name, destination)
        credentials = keyring.credentials(destination, archive_name(name), admin=True)
        try:
            return run_on_host(manager, "ranges", name, credentials, ArchiveContents)
        except HostError as error:
            if not (isinstance(error, HostRunError) and error.failure.reason is FailureReason.MISSING):
                errors[f"the continuous backup in {destination}"] = error.first_line
            return None

    names = [to for to in keyring.destinations if only in ("", to) and to not in errors]
    names.sort(key=lambda to: not keyring.destinations[to].s3)  # one in the cluster costs no egress
    with ThreadPoolExecutor(_MAX_PARALLEL_READS) as pool:
        archives = {to: found for to, found in zip(names, pool.map(read, names), strict=True) if found is not None}
    return replace(listing, errors=errors, archives=archives, is_live=bool(live))


def live_destinations(context: VolumeContext, name: str) -> tuple[str, ...]:
    """Return the destinations of the volume's archives if its database runs, and this cluster writes to them."""
    with suppress(HostError):  # the repositories can be read without a quorum
        policy = fetch_policy(context.servers, name) if context.servers else None
        if policy and policy.continuous and read_ownership(context.servers).is_owner:
            users = {spec.name for spec in context.survey.specs if name in spec.pinned_volumes}
            if any(service.passing for service in fetch_services_health(context.servers).services if service.name in users):
                return policy.destinations
    return ()


def ship_wal(context: VolumeContext, name: str, destination: str) -> None:
    """Extend a database's archive to the present. A failure is only reported."""
    host = context.survey.placements[name].host
    try:
        report = run_on_host(context.fleet[host], "wal", name, ArchiveRequest(destination=destination), ArchiveReport)
        if report.failure:
            raise HostRunError(host, report.failure)
    except HostError as error:
        context.report(f"warning: cannot upload the newest write-ahead log to {destination}: {error.first_line}")


def stored_backup(keyring: Keyring, name: str, backup: Backup, *, admin: bool = False) -> StoredBackup:
    """Return a backup with the credentials of its repository. Only a manager may get those of an `admin`."""
    credentials = keyring.credentials(backup.destination, repository_of(name, backup.snapshot), admin=admin)
    return StoredBackup(credentials=credentials, snapshot=backup.snapshot)


def read_repositories(manager: Remote, keyring: Keyring, names: Sequence[str]) -> dict[str, RepositoryContents]:
    """Read the repositories of volumes, or of CONSUL, in all destinations of the keyring. A missing one is empty."""
    contents = {name: RepositoryContents() for name in names}

    def read(destination: str) -> None:
        for n, name in enumerate(names):
            kinds = (SnapshotKind.CONSUL,) if name == CONSUL else (SnapshotKind.FILES, SnapshotKind.DUMP)
            credentials = keyring.credentials(destination, name, admin=True)
            try:
                found = run_on_host(manager, "snapshots", repository_name(name), credentials, SnapshotList)
                contents[name].backups.extend(Backup(destination, s) for s in found.snapshots if s.kind in kinds)
            except HostError as error:
                reason = error.failure.reason if isinstance(error, HostRunError) else None
                if reason is FailureReason.UNREACHABLE:  # wait for only one timeout
                    for other in names[n:]:
                        contents[other].errors[destination] = error
                    return
                if reason is not FailureReason.MISSING:
                    contents[name].errors[destination] = error

    with ThreadPoolExecutor(_MAX_PARALLEL_READS) as pool:
        list(pool.map(read, keyring.destinations))
    for entry in contents.values():
        # Of two backups of the same time, the one in the cluster comes last and is preferred: it costs no egress.
        entry.backups.sort(key=lambda b: (b.snapshot.at, not keyring.destinations[b.destination].s3, b.destination))
    return contents
