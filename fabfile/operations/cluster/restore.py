"""Restore a Consul snapshot while the orchestrators are stopped.

If the managers have lost their data, the state on the other hosts' disks fills the gaps. Consul's state is replaced in
one step (see `restore_plan`), so an interrupted restore leaves either the old state or the new one. The orchestrators
are always restarted, by this module or by timers on their hosts.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import product

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.volumes import VolumePlacement

from ...common.errors import HostError, MultipleErrors, NexusError, RefusedError
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ...config.model.secrets import Secrets
from ...config.model.service import Services
from ...deploy.access.install import republish_keys
from ...deploy.rollout.existing_backups import guard_recovered_volumes
from ...deploy.rollout.new_managers import read_disk_states, read_service_keys, run_orchestrator_script
from ...session.consul_client import acl_sync, snapshots
from ...session.consul_client.api import Consul, member_liveness, query_first_server
from ...session.consul_client.kv import KvStore
from ...session.consul_client.published_backups import publish_repositories, read_backup_policies
from ...session.consul_client.snapshot_format import Snapshot, parse_snapshot
from ...session.consul_client.stored_state import find_orphaned_workers
from ...session.context import Session
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ...session.workspace.state import StateDirectory
from ...storage.volumes.model import AWAITING_RESTORE
from ...storage.volumes.store import survey_volumes
from .restore_plan import build_restore_archive, disputed_volumes

Log = Callable[[str], None]
AUTO_RESTART_DELAY = 600  # seconds until a host restarts its orchestrator automatically
REPORT_TIMEOUT = 60.0  # seconds for workers to report their instances to new managers
RESTORE_TIMEOUT = 300.0  # seconds from stopping the orchestrators; after that the restore is abandoned


def restore_snapshot(session: Session, old: Snapshot | None, secrets: Secrets) -> str:
    """Restore a snapshot. The caller must hold the cluster lock.

    Args:
        session: Uses the reachable managers.
        old: The snapshot, or None to recover only from the state on the workers.

    Returns:
        The name of the safety snapshot taken just before the restore.
    """
    require_live_managers_reachable(session)
    _wait_for_instances(session)
    with _orchestrators_stopped(session.managers, session.report) as deadline:
        safety_snapshot, errors = snapshots.store_snapshot(
            session.managers, secrets, "restore", snapshots.take_snapshot(session.managers)
        )
        for error in errors:
            session.report(f"warning: {error.message}: it has no copy of {safety_snapshot}")
        hosts = read_disk_states(session)
        current = parse_snapshot(snapshots.take_snapshot(session.managers))
        archive = build_restore_archive(current, old, hosts)
        if time.monotonic() > deadline:
            raise NexusError("timed out waiting for the hosts; nothing was changed", "run the same command again")
        session.report("restoring Consul's state")
        snapshots.restore_snapshot(session[session.query(_host_if_leader_known)], archive)
        _apply_inventory(session.cluster, session, secrets)
        if session.cluster.backups and keys.DESIRED_SERVICES not in current.values:
            workers = session.select(host for host in session.cluster.hosts_with_role("worker") if host.name in hosts)
            guard_recovered_volumes(session, workers)
    republish_keys(session)
    for volume in disputed_volumes(parse_snapshot(archive).values):
        record = json.dumps(to_data(VolumePlacement(host="HOST")))
        session.report(f"warning: the cluster's records and the workers disagree on which host has the volume {volume}")
        session.report(
            f"hint: find its data with inv volume.list, then run: inv consul -- kv put {keys.VOLUMES.of(volume)} '{record}'"
        )
    return safety_snapshot


def complete_restore(session: Session, secrets: Secrets) -> None:
    """Finish a restore that may have been killed after it replaced Consul's state. Safe to call at any later time."""
    _apply_inventory(session.cluster, session, secrets)
    _resume_orchestrators(session.managers, session.report)
    republish_keys(session)


def _apply_inventory(cluster: Cluster, session: Session, secrets: Secrets) -> None:
    sync_tokens(cluster, session.managers, secrets)
    if cluster.backups:  # the snapshot may name other repositories, or none
        publish_repositories(session.store, cluster, round(time.time()))


def volumes_to_restore(session: Session) -> list[str]:
    """Return the volumes that have a backup policy, but no data on any host. An unreachable host may still have it."""
    policies = read_backup_policies(session.store) if session.cluster.backups else None
    if not (policies and policies.volumes):
        return []
    survey, _ = survey_volumes(session.via_all(), Services(), read_only=True)
    unknown = {name for name, placement in survey.placements.items() if placement.host in survey.unreachable}
    held = {name for name, p in survey.placements.items() if p.hold == AWAITING_RESTORE}
    present = {directory.name for directory in survey.directories} - held
    return sorted(policies.volumes.keys() - unknown - present)


def _host_if_leader_known(consul: Consul) -> str | None:
    """Return the server's name, or None to try another server."""
    return consul.host if consul.status.leader() else None


def require_live_managers_reachable(session: Session) -> None:
    """Raise RefusedError if an unreachable manager is alive in Consul, because its orchestrator may be running."""
    liveness = session.query(member_liveness)
    reached = {remote.host.name for remote in session.managers}
    if unreachable := [
        h.name for h in session.cluster.hosts_with_role("manager") if liveness.get(h.name) and h.name not in reached
    ]:
        raise RefusedError(
            Refusal.HOST_UNREACHABLE,
            f"{', '.join(unreachable)}: alive in Consul but unreachable over SSH, so its orchestrator cannot be stopped",
            "fix SSH access, or power the host off",
        )


def _wait_for_instances(session: Session) -> None:
    """Wait for the workers to report their instances to new managers, or the load balancers would have no upstreams."""
    hosts = read_disk_states(session)
    orphaned = find_orphaned_workers(read_service_keys(session.store), hosts)
    if not orphaned:
        return
    # Left alone, the workers would retry their old servers only twice a minute.
    addresses = StateDirectory(session.cluster.state).addresses()
    _join_members(session.managers[:1], [address.cluster for address in addresses.values()])
    # The workers still gossip that managers with these names are dead. Each manager must hear that and refute it.
    # Otherwise the other members would send it nothing for up to a minute, even if it is the leader.
    _join_members(session.managers, [addresses[s.host.name].cluster for s in session.managers if s.host.name in addresses])
    for _ in Attempts(REPORT_TIMEOUT, 0.5):
        if not (missing := set(orphaned) - session.query(_reporting_workers)):
            return
    session.report(f"warning: Consul has no health report from {', '.join(sorted(missing))}")


def _reporting_workers(consul: Consul) -> set[str]:
    return {host for (host,) in keys.INSTANCE_HEALTH.names_in(KvStore(consul).list_keys(keys.INSTANCE_HEALTH))}


def _join_members(managers: Sequence[Remote], addresses: Iterable[str]) -> None:
    """Make each server join each address, which exchanges their member lists."""
    for server, address in product(managers, addresses):
        with suppress(HostError):
            query_first_server([server], lambda consul, to=address: [consul.request("PUT", f"/v1/agent/join/{to}")])  # type: ignore[misc]


@contextmanager
def _orchestrators_stopped(managers: Sequence[Remote], log: Log) -> Iterator[float]:
    """Stop the orchestrators and always restart them. Yield the monotonic time until which all are certain to be stopped."""
    deadline = time.monotonic() + RESTORE_TIMEOUT
    log("stopping the orchestrators; this affects no running service")
    try:
        _, errors = for_each_host(managers, lambda remote: run_orchestrator_script(remote, "hold", str(AUTO_RESTART_DELAY)))
        if errors:
            raise MultipleErrors(errors)
        yield deadline
    finally:
        _resume_orchestrators(managers, log)


def _resume_orchestrators(managers: Sequence[Remote], log: Log) -> None:
    _, errors = for_each_host(managers, lambda remote: run_orchestrator_script(remote, "resume"))
    for error in errors:
        log(f"warning: {error.message}; its orchestrator will restart within {AUTO_RESTART_DELAY // 60} minutes")


def sync_tokens(cluster: Cluster, managers: Sequence[Remote], secrets: Secrets) -> None:
    """Recreate any missing managed ACL tokens and policies, once there is a leader again."""
    if secrets.management:
        acl_sync.sync_acls(managers, cluster, secrets)
