"""Stop a deploy from starting empty what the backup repositories could restore.

An empty database would accept writes, and its first backup would become the one that a restore selects.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import CONSUL, FailureReason
from nexus_agents.protocol.ownership import OwnershipState
from nexus_agents.protocol.volumes import members_by_host

from ...common.errors import HostError, RefusedError
from ...common.formatting import format_second
from ...common.refusals import Refusal
from ...config.model.secrets import Secrets
from ...config.model.service import VOLUMES_DIRECTORY
from ...session.consul_client.kv import KvStore
from ...session.consul_client.ownership import read_ownership, write_ownership
from ...session.consul_client.published_backups import read_backup_policies
from ...session.consul_client.published_services import (
    fetch_published_services,
    read_deployed_services,
    read_published_hosts,
)
from ...session.context import Session
from ...session.ssh.remote import Remote
from ...session.workspace.vault.backups import keyring
from ...storage.backups.host_runs import HostRunError
from ...storage.backups.repositories import RepositoryContents, read_repositories
from ...storage.volumes.model import AWAITING_RESTORE
from ...storage.volumes.store import PlacementStore, record_discovered_volumes

_RUNBOOK = "docs/runbook/whole-cluster-lost.md"
_START_OVER = "to continue without a snapshot: inv snapshot.restore none"


def refuse_earlier_cluster(session: Session, secrets: Secrets) -> None:
    """Raise RefusedError if the managers are new, and the repositories have or may have the state of an earlier cluster.

    Call this before publishing the repositories. `secrets` has a management token if the cluster has run before this deploy.
    """
    # Every `snapshot.restore` publishes the policies, so that the refusal is not repeated.
    if session.store.get_prefixes((keys.DESIRED_SERVICES, keys.BACKUP_POLICIES)):
        return
    state = read_repositories(session.managers[0], keyring(session.managers[0].cluster, secrets), [CONSUL])[CONSUL]
    # Secrets that were exported before the first deploy have no token, so they appeared to be those of a new cluster.
    if state.backups and not (ownership := read_ownership(session.store)).generation:
        write_ownership(session.store, replace(ownership, state=OwnershipState.RECOVERED))
    check_no_earlier_cluster(state, has_run_before=secrets.management is not None)


def guard_existing_backups(
    session: Session, volumes: Collection[str], secrets: Secrets, notice: Callable[[str], None]
) -> None:
    """Block the volumes that have backups but no data. Call it before publishing, once existing data has its placement."""
    cluster, stored = session.managers[0].cluster, set(session.store.list_keys(keys.ROOT))
    hosts = [host.name for host in cluster.hosts_with_role("worker")]
    unknown = [name for name in volumes if not _is_known(name, hosts, stored)]
    for volume, found in read_repositories(session.managers[0], keyring(cluster, secrets), unknown).items():
        if found.backups:
            _block_empty_start(session.store, volume, hosts)
            notice(f"{volume} has backups but no data, so its services wait for: inv volume.restore {volume}")
        elif found.errors:
            notice(f"warning: cannot check whether the new volume {volume} has backups: {_describe(found.errors)}")


def guard_recovered_volumes(session: Session, workers: Sequence[Remote]) -> None:
    """Block every volume with a backup policy that has no data. Call this on new managers, before an orchestrator runs.

    A snapshot may predate a volume's placement or its marker, and the operator may have prepared an empty disk for it.
    """
    policies, store = read_backup_policies(session.store), PlacementStore(session.store)
    volumes = list(policies.volumes) if policies else []
    services = read_deployed_services(session.store)
    record_discovered_volumes(store, workers, services, lambda host, text: session.report(f"{host}: {text}"), only_warn=True)
    placed_on = {name: [placement.host] for name, placement in store.all().items() if placement.host}
    all_workers = [host.name for host in session.managers[0].cluster.hosts_with_role("worker")]
    for volume in sorted(volumes):
        _block_empty_start(session.store, volume, placed_on.get(volume, all_workers))
    hold_empty_directories(session.store, workers, volumes)


def guard_joining_workers(store: KvStore, workers: Sequence[Remote], notice: Callable[[str], None]) -> None:
    """Hold the empty disks of workers that take the name of a removed host. Call this before publishing the hosts."""
    published, policies = read_published_hosts(store), read_backup_policies(store)
    if published and policies and (joining := [remote for remote in workers if remote.host.name not in published.hosts]):
        for name in hold_empty_directories(store, joining, policies.volumes):
            notice(f"{name} is empty on its new host, so its services wait for: inv volume.restore {name}")


def check_no_earlier_cluster(state: RepositoryContents, *, has_run_before: bool) -> None:
    """Raise RefusedError unless new managers may start from nothing. `state` has Consul's snapshots."""
    if state.backups:
        newest = state.backups[-1]
        raise RefusedError(
            Refusal.BACKUPS_EXIST,
            f"the managers are new, but {newest.destination} has this cluster's state of "
            f"{format_second(newest.snapshot.at)}: no service was started",
            f"inv snapshot.restore latest (see {_RUNBOOK}); {_START_OVER}",
        )
    reasons = {name: error.failure.reason for name, error in state.errors.items() if isinstance(error, HostRunError)}
    if foreign := " and ".join(name for name, reason in reasons.items() if reason is FailureReason.WRONG_KEY):
        raise RefusedError(
            Refusal.OTHER_CLUSTER,
            f"the backups in {foreign} belong to a cluster with other secrets: no service was started",
            f"to recover that cluster, see {_RUNBOOK}; to start again, as after inv destroy, "
            f"give {foreign} another prefix or path in hosts.yml",
        )
    if state.errors and has_run_before:
        raise RefusedError(
            Refusal.BACKUPS_EXIST,
            f"the managers are new, and the backups cannot be checked: {_describe(state.errors)}",
            f"fix the repository and deploy again; {_START_OVER}",
        )


def _describe(errors: Mapping[str, HostError]) -> str:
    return "; ".join(f"{name}: {error.first_line}" for name, error in errors.items())


def _is_known(volume: str, workers: Iterable[str], stored: Collection[str]) -> bool:
    return keys.VOLUMES.of(volume) in stored or any(keys.VOLUME_MARKERS.of(host, volume) in stored for host in workers)


def _block_empty_start(store: KvStore, volume: str, workers: Sequence[str]) -> None:
    """Record that these workers have had the volume. Whichever the primary chooses then refuses to create it."""
    for host in workers:
        store.put(keys.VOLUME_MARKERS.of(host, volume), True)


def hold_empty_directories(store: KvStore, workers: Sequence[Remote], volumes: Collection[str]) -> list[str]:
    """Hold and return each volume for which the operator has prepared a new disk. A worker would start on its directory.

    A replicated volume is held only if no member has data, because an empty member copies from the others.
    """
    placements, specs = PlacementStore(store), fetch_published_services(store).services.values()
    remotes, held = {remote.host.name: remote for remote in workers}, []
    for name, placement in placements.all().items():
        members = members_by_host(specs, name)
        hosts = members.keys() or {placement.host}
        if name not in volumes or placement.hold is not None or not hosts <= remotes.keys():
            continue
        find = ["find", f"{VOLUMES_DIRECTORY}/{name}/", "-mindepth", "1", "!", "-name", "lost+found", "-print", "-quit"]
        results = [remotes[host].run(find, repeat=True) for host in hosts]
        is_covered_by_marker = results[0].code and not members  # the directory is missing
        if not (is_covered_by_marker or any(found.stdout for found in results)):
            placements.write(replace(placement, command=f"volume.restore {name}"), placement.host, AWAITING_RESTORE)
            held.append(name)
    return held
