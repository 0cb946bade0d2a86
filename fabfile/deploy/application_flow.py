"""The application flow: make one application match its services.yml.

It never changes agents, Consul, a host's own firewall rules or another application. On a worker, it installs only Docker.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from invoke.exceptions import Exit

from nexus_agents.protocol import keys
from nexus_agents.protocol.network import DesiredHosts

from ..common.errors import OutdatedPlanError
from ..config.model.application import desired_application
from ..config.model.handover import plan_handover
from ..config.model.record import ApplicationRecord
from ..config.model.secrets import Secrets
from ..config.model.service import Published, Services
from ..console.output import print_message, print_warnings
from ..consul_client.application_lock import ApplicationLock, application_lock
from ..consul_client.kv import KvStore
from ..consul_client.published_services import read_published_hosts
from ..delivery.build_sources import build_and_pack_sources
from ..delivery.file_contents import with_secret_digests
from ..delivery.file_plan import plan_service_files
from ..delivery.images import extract_assets
from ..delivery.model import with_rolled_back_versions
from ..delivery.prune import has_leftovers, prune_unused
from ..delivery.replicate import plan_earlier_versions
from ..delivery.replication_plan import unavailable_warnings
from ..delivery.resolve_images import resolve_after_docker_install, resolve_service_images
from ..delivery.service_files import prune_service_files, store_service_files
from ..delivery.source_variants import build_source_variants
from ..delivery.sources import plan_source_uploads
from ..facts.managers import reachable_managers, running_managers
from ..facts.model import Facts
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
from ..state.operations import require_current_state
from ..volumes.store import PlacementStore, record_discovered_volumes
from ..workspace.state import StateDirectory
from ..workspace.vault.store import Vault
from .checkouts import describe_checkout, record_without_changes
from .data_risks import refuse_unplanned_risks
from .handover import finish_handover
from .plan.application import application_warnings, check_application, plan_application
from .plan.model import ApplicationPlan, DeployPlan, Supply
from .plan.observe import fetch_published
from .previous_versions import retry_rollouts, save_previous_versions
from .progress_views import ConsoleProgress
from .publish import ApplicationChange, fetch_application, is_same_deploy, publish_application
from .release_commands import find_failed_releases, retry_failed_releases
from .rollout.existing_backups import guard_existing_backups
from .rollout.new_managers import require_no_orphaned_workers
from .supply import plan_docker_installs, supply_hosts
from .wait import wait_for_services


def prepare_application(
    fleet: Fleet, services: Services, facts: Mapping[str, Facts], published: Published, secrets: Secrets
) -> ApplicationPlan:
    """Check the services, build their sources and images, and plan the changes. Changes no host.

    Args:
        facts: Those of the reachable hosts that are deployed, or are about to be.
        published: The state that the cluster flow leaves, if that runs first.

    Raises:
        NexusError: A precondition or a build fails.
    """
    cluster, hosts = fleet.cluster, [host for host in fleet.cluster.hosts if host.name in facts]
    check_application(cluster, services, facts, published)
    docker_installs = plan_docker_installs(fleet, services, hosts, facts)
    services = build_and_pack_sources(cluster, services, print_message)
    services = build_source_variants(cluster, services, facts, published, print_message)
    services, images = resolve_service_images(fleet, services, hosts, facts, published, print_message)
    services = with_rolled_back_versions(with_secret_digests(services, secrets), published)
    supply = Supply(
        docker_installs=docker_installs,
        files=plan_service_files(cluster, facts, published, secrets, services),
        replication=plan_earlier_versions(fleet, services, hosts, facts, published),
        images=images,
        sources=plan_source_uploads(services, hosts, facts, published),
    )
    record, ancestry = describe_checkout(services, published.records.get(services.app, ApplicationRecord()))
    plan = plan_application(cluster, services, published, facts=facts, secrets=secrets, record=record, supply=supply)
    active = [service for service in services if service.name not in published.stops]
    failed = find_failed_releases(fleet.select(running_managers(cluster, facts)), active)
    plan = replace(plan, ancestry=ancestry, failed_releases=tuple(failure.service for failure in failed))
    print_warnings(application_warnings(cluster, plan, published, time.time()))
    print_warnings(unavailable_warnings(supply.replication.unavailable))
    return plan


def apply_application(
    fleet: Fleet,
    deploy: DeployPlan,
    plan: ApplicationPlan,
    command: str,
    progress: ConsoleProgress,
    *,
    hosts: DesiredHosts | None = None,
    awaited: Collection[str] = (),
) -> None:
    """Apply a confirmed plan, the `application` of `deploy`, under the application's lock. Safe to re-run if interrupted.

    Args:
        hosts: The result of `apply_cluster`.
        awaited: The services that must be ready in the end. By default, those of the application if it changes.

    Raises:
        OutdatedPlanError: Another command has changed the application since the plan. Nothing was published.
        Exit: A service did not become ready.
        NexusError: Another step failed.
    """
    servers = _servers(fleet, plan)
    needs_lock = plan.has_changes or plan.failed_releases or plan.updated_services
    if not plan.publishes:
        _record_commit(servers, plan)
    if not (
        needs_lock or plan.supply.files.has_unneeded or has_leftovers(plan.facts, plan.after.name, deploy.observed.published)
    ):
        _wait(fleet, plan, awaited)
        return
    with application_lock(servers, plan.after.name, command, print_message) as lock:
        if plan.has_changes:
            _require_current(fleet, servers, deploy, plan)
            with progress.running():
                supply_hosts(fleet, servers, plan.supply, plan.secrets, progress, deploy.first_packages)
                lock.check()
                store_service_files(servers, plan.supply.files, plan.secrets)
                if plan.publishes:
                    refuse_unplanned_risks(servers, deploy)
                    plan = _publish(fleet, servers, plan, hosts, lock, progress)
        _retry_failures(servers, plan, lock)
        try:
            finish_handover(fleet, servers, plan, lock)
            _wait(fleet, plan, awaited)
        except Exit:  # a failed version leaves files behind too
            _prune(fleet, servers, plan, lock, progress)
            raise
        _prune(fleet, servers, plan, lock, progress)


def _servers(fleet: Fleet, plan: ApplicationPlan) -> list[Remote]:
    """Return the reachable managers. Those on which Consul was running come first."""
    running = running_managers(fleet.cluster, plan.facts)
    return fleet.select(sorted(reachable_managers(fleet.cluster, plan.facts), key=lambda host: host not in running))


def _require_current(fleet: Fleet, servers: Sequence[Remote], deploy: DeployPlan, plan: ApplicationPlan) -> None:
    """Raise OutdatedPlanError if the application, its secrets or the hosts have changed since they were observed."""
    name, observed = plan.after.name, deploy.observed.published
    if plan.supply.files.has_files or any(route.accounts for route in plan.after.routes):
        require_current_state(fleet.cluster)
        current = Vault(fleet.cluster.state).load() or plan.secrets
        if with_secret_digests(plan.services, current) != plan.services:
            raise OutdatedPlanError(f"the secrets of {name}")
    if plan.publishes and not is_same_deploy(fetch_application(servers, name), plan.before):
        raise OutdatedPlanError(f"the application {name}")
    if observed and not (deploy.hosts and deploy.hosts.has_changes) and read_published_hosts(servers) != observed.hosts:
        raise OutdatedPlanError("the hosts")


def _publish(
    fleet: Fleet,
    servers: Sequence[Remote],
    plan: ApplicationPlan,
    hosts: DesiredHosts | None,
    lock: ApplicationLock,
    progress: ConsoleProgress,
) -> ApplicationPlan:
    """Make sure that no service starts without its data or assets, and publish the application or its interim state.

    Returns:
        The plan with the images that could only be resolved once Docker was installed.
    """
    cluster, services, installed = fleet.cluster, plan.services, plan.supply.docker_installs
    workers = [host for host in cluster.hosts_with_role("worker") if host.name in plan.facts]
    require_no_orphaned_workers(servers, fleet.select(workers))
    record_discovered_volumes(PlacementStore(servers), fleet.select(workers), services, progress.notice)
    if plan.after.policies:
        guard_existing_backups(servers, plan.after.policies, plan.secrets, partial(progress.notice, "backups"))
    with_docker = [host for host in workers if plan.facts[host.name].docker == "ready" or host.name in installed]
    if any(spec.assets for spec in plan.after.specs.values()):
        extract_assets(fleet, services, with_docker, fetch_published(servers) or Published(), progress)
    for subject, changes in (("services", plan.changes), ("backups", plan.backup_changes)):
        for change in changes:
            progress.step(subject, change)
    services = resolve_after_docker_install(fleet, services, plan.facts, installed, partial(progress.notice, "services"))
    after = desired_application(cluster, services, plan.after.record or ApplicationRecord()).with_windows_of(plan.before)
    handover = plan_handover(plan.before, after) if plan.handover.interim else plan.handover
    first = handover.interim or after
    save_previous_versions(servers, first.specs)
    publish_application(
        fleet, servers, ApplicationChange(before=plan.before, after=first, services=services, hosts=hosts), lock
    )
    return replace(plan, services=services, after=after, handover=handover)


def _record_commit(servers: Sequence[Remote], plan: ApplicationPlan) -> None:
    if (before := plan.before.record) and (after := record_without_changes(plan)):
        store = KvStore(servers)
        entry = store.get(keys.APPLICATIONS + plan.after.name)
        if entry.try_decode(ApplicationRecord) == before:
            store.put(entry.key, after, index=entry.index)


def _retry_failures(servers: Sequence[Remote], plan: ApplicationPlan, lock: ApplicationLock) -> None:
    if plan.retries or plan.failed_releases:
        lock.check()
    if plan.retries:
        print_message(f"{', '.join(plan.retries)}: retrying the version that failed")
        retry_rollouts(servers, plan.retries)
    unchanged = [name for name in plan.failed_releases if name not in plan.updated_services or name in plan.rollouts]
    retry_failed_releases(servers, [service for service in plan.services if service.name in unchanged])


def _wait(fleet: Fleet, plan: ApplicationPlan, awaited: Collection[str]) -> None:
    """Wait for this application's services, including those that it removes. Raises Exit if one is not ready."""
    if awaited or plan.changes or plan.updated_services or plan.failed_releases:
        removed = plan.before.service_names - plan.after.service_names
        names = {*(awaited or plan.after.specs), *removed}
        wait_for_services(fleet, plan.services, names, plan.new_services, plan.updated_services, allow_postponed=not awaited)
        StateDirectory(fleet.cluster.state).save_verified_at(time.time())  # log lines until now belong to the deploy


def _prune(
    fleet: Fleet, servers: Sequence[Remote], plan: ApplicationPlan, lock: ApplicationLock, progress: ConsoleProgress
) -> None:
    lock.check()  # the lock's next holder may have uploaded files that it has not published yet
    prune_unused(fleet, plan.facts, plan.after.name, progress, plan.supply.sources)
    if plan.supply.files.has_files or plan.changes:  # Consul may store files that no host has
        prune_service_files(fleet, servers, plan.supply.files, fetch_published(servers), plan.secrets, progress)
