"""The first half of `recover`: set up new hosts as a copy of a lost cluster, in which every service is stopped.

The stops keep services, jobs and release commands away from data that is not restored yet. They also record which
applications remain to be recovered.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from nexus_agents.protocol import keys
from nexus_agents.protocol.ownership import OwnershipState

from ...common.errors import HostError, MultipleErrors, OutdatedPlanError, RefusedError, after_changes
from ...common.paths import display_path
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ...config.model.service import Services, desired_routes
from ...config.services.certificate_limits import recovery_warnings
from ...deploy.operations import DeployRequest, apply_deploy, prepare_deploy
from ...deploy.rollout.existing_backups import refuse_earlier_cluster
from ...deploy.rollout.new_managers import read_service_keys, require_no_orphaned_workers
from ...session.console.output import confirm, print_message, print_warnings
from ...session.consul_client import lock
from ...session.consul_client.ownership import read_ownership
from ...session.consul_client.published_services import parse_published
from ...session.consul_client.snapshot_format import parse_snapshot
from ...session.consul_client.snapshots import LATEST_SNAPSHOT
from ...session.context import Session
from ...session.facts.identity import original_id, read_identities
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ...session.state.cache import read_cached_state
from ...session.state.copies import read_copy
from ...session.workspace.state import StateDirectory, has_state
from ...session.workspace.vault.export import import_files
from ...storage.backups.repositories import load_secrets
from ...storage.volumes.risk_review import accept_risks, show_risks
from ...storage.volumes.risks import DataRisk
from ..hosts.trust import trust_host
from ..services.stops import stop_for_recovery
from .repository_snapshots import download_repository_snapshot
from .restore import complete_restore, restore_snapshot

SECRETS_WARNING = "services and jobs will run with production's secrets, so they can send mail and change other systems"
HOSTS_ARE_SET_UP = "the hosts are set up; the same command continues the recovery"


def trust_new_hosts(cluster: Cluster, *, yes: bool) -> None:
    """Confirm the key of each host that rejects a login. It may have been reinstalled at the same address."""
    for host in cluster.hosts:
        try:
            with closing(Remote(cluster, host)) as remote:
                remote.open()
        except HostError:
            try:
                trust_host(cluster, host, fingerprint="", yes=yes, replace=True)
            except RefusedError as error:
                if error.reason in (Refusal.OPTION_REQUIRED, Refusal.TERMINAL_REQUIRED):
                    error.hint = f"pin it first: inv trust --hosts {host.name} --replace --fingerprint SHA256:… --yes"
                raise


def adopt_hosts(cluster: Cluster, files: Mapping[str, bytes], file: Path, *, yes: bool) -> None:
    """Prompt, and import the secrets for new hosts. Does nothing if the hosts are in this checkout's own recovery.

    Raises:
        RefusedError: A host belongs to any other cluster, or to one that has taken over.
        MultipleErrors: A host is unreachable.
    """
    with Session(cluster) as session:
        if used := _read_cluster_ids(session):
            _require_own_recovery(session, used)
            print_message(f"continuing the recovery of {cluster.name}")
            return
    if os.environ.get("NEXUS_STATE") and has_state(cluster.state):
        message = f"{display_path(cluster.state)} has the state of {cluster.name}, which other checkouts may still use"
        raise RefusedError(Refusal.SECRETS_CONFLICT, message, "unset NEXUS_STATE")
    for host in cluster.hosts:
        print_message(f"  {host.name}  {host.ssh}  {', '.join(host.roles)}")
    print_message(f"warning: {SECRETS_WARNING}")
    confirm(f"Recover cluster {cluster.name} on these hosts?", yes)
    if saved := import_files(files, file, cluster.state, replace=True, new_hosts=True):
        print_message(f"the previous secrets are saved in {display_path(saved)}")


def _read_cluster_ids(session: Session) -> dict[str, str]:
    """Return the cluster ID of each host that has one. A manager gets the cluster's state before its identity."""
    facts, errors = session.probe()
    if not errors:
        copies, errors = for_each_host(session.managers, read_copy)
    if errors:
        raise MultipleErrors(errors)
    stored = {name: copy.state.cluster_id for name, copy in copies.items() if copy.state}
    return stored | {name: identity.id for name, identity in read_identities(facts).items()}


def _require_own_recovery(session: Session, used: Mapping[str, str]) -> None:
    cluster = session.cluster
    own, cached = StateDirectory(cluster.state).cluster_id or "", read_cached_state(cluster.state)
    # Production may itself be a recovered copy, so the ID is not enough. The inventory is stored once Consul runs.
    is_recovering = own != original_id(own) and not (cached and cached.inventory and _is_production(session))
    if names := ", ".join(name for name, found in used.items() if found != own or not is_recovering):
        raise RefusedError(
            Refusal.OTHER_CLUSTER,
            f"a cluster is still installed on {names}; nothing was changed",
            f"list only new or reinstalled servers in {cluster.source.name}\n"
            "to repair a cluster whose hosts have survived, see docs/runbook/index.md",
        )


def _is_production(session: Session) -> bool:
    """Without an answer from Consul, it must be assumed."""
    with suppress(HostError):
        return read_ownership(session.store).state is not OwnershipState.RECOVERED
    return True


def restore_cluster(cluster: Cluster, services: Services, accepted: Collection[str], *, yes: bool) -> None:
    """Deploy the hosts and restore the newest snapshot, or finish an interrupted attempt. Raises NexusError.

    `accepted` contains the risk IDs that the operator passed to `--accept-risk`.
    """

    def review(risks: Sequence[DataRisk]) -> None:
        show_risks(risks)
        accept_risks(risks, {risk.id for risk in risks} & {*accepted}, yes=yes)

    with Session(cluster) as session:
        cached = read_cached_state(cluster.state)
        is_restored = bool(cached and cached.inventory) and keys.DESIRED_SERVICES in read_service_keys(session.store)
        if is_restored:
            session.check_versions()
        else:
            _deploy_hosts(session, services)
        with (
            after_changes(HOSTS_ARE_SET_UP),
            session.cluster_lock(session.managers, "recover", wait=lock.Wait.ALWAYS),
        ):
            if is_restored:
                complete_restore(session, load_secrets(cluster))
            else:
                _restore_stopped(session, review)


def _deploy_hosts(session: Session, services: Services) -> None:
    """Deploy the hosts without the application.

    The application is planned too, so that a failed build or a missing secret stops the command before any host changes.
    """
    print_warnings(recovery_warnings(session.cluster, desired_routes(services).routes))
    application = services if services.source else None
    request = DeployRequest(command="recover", hosts=session.cluster.hosts, services=application, plans_standbys=False)
    while True:
        plan = prepare_deploy(session, request)
        hosts = plan.hosts and replace(plan.hosts, backup_changes=())  # the restore publishes the repositories
        with suppress(OutdatedPlanError):  # a host was still applying the changes of a killed attempt
            apply_deploy(session, replace(plan, hosts=hosts, application=None), request)
            break
    try:
        refuse_earlier_cluster(session, load_secrets(session.cluster))
    except RefusedError as error:
        if error.reason is not Refusal.BACKUPS_EXIST:
            raise


def _restore_stopped(session: Session, review: Callable[[Sequence[DataRisk]], None]) -> None:
    require_no_orphaned_workers(read_service_keys(session.store), session.select(session.cluster.hosts_with_role("worker")))
    print_message("the hosts are ready; restoring the cluster's state, with every service stopped")
    snapshot = parse_snapshot(download_repository_snapshot(session.managers, LATEST_SNAPSHOT, print_message, review))
    saved = parse_published(snapshot.values)
    stop_for_recovery(session.store, saved.services.keys() - saved.stops.keys())
    restore_snapshot(session, snapshot, load_secrets(session.cluster))
