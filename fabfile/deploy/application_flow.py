"""The application flow: make one application match its services.yml.

It never changes agents, Consul, a host's own firewall rules or another application. On a worker, it installs only Docker.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial

from invoke.exceptions import Exit

from nexus_agents.protocol import keys
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.network import DesiredHosts

from ..common.errors import HostError, OutdatedPlanError
from ..config.model.application import application_in
from ..config.model.handover import Handover
from ..config.model.secrets import Secrets
from ..config.model.service import Published, Services
from ..config.placement.capacity import Workload
from ..config.placement.pins import PinInputs, with_pins
from ..config.services.conflicts import with_domain_owners
from ..health.services import ServicesHealth
from ..health.url_checks import UrlTarget, find_working_urls
from ..session.console.output import print_message, print_warnings
from ..session.consul_client.application_lock import ApplicationLock, application_lock
from ..session.consul_client.kv import KvStore
from ..session.facts.managers import reachable_managers, running_managers
from ..session.facts.model import Facts
from ..session.facts.service_files import app_of_path
from ..session.ssh.fleet import Fleet
from ..session.ssh.remote import Remote, guarded_by
from ..session.state.operations import require_current_state
from ..session.workspace.state import StateDirectory
from ..session.workspace.vault.store import Vault
from ..storage.postgres.logins import apply_password_changes, with_password_changes
from ..storage.postgres.operations import plan_databases, prepare_volumes, retire_former_members
from ..storage.postgres.passwords import store_passwords
from ..storage.postgres.setup import apply_setups, verify_extensions
from ..storage.volumes.store import PlacementStore, record_discovered_volumes
from .checkouts import describe_checkout, record_without_changes
from .data_risks import refuse_unplanned_risks
from .delivery.application_build import build_application, resolve_remaining_tags
from .delivery.build_images import hidden_file_warnings, unset_argument_warnings
from .delivery.file_contents import with_secret_digests
from .delivery.file_plan import list_needed_files, plan_service_files
from .delivery.images import extract_assets
from .delivery.plan import unavailable_warnings
from .delivery.planner import plan_delivery
from .delivery.prune import has_leftovers, prune_unused
from .delivery.service_files import prune_service_files, store_service_files
from .delivery.transfer import wait_for_second_copies
from .forced_stops import forced_stop_warnings
from .handover import finish_handover
from .host_paths import check_host_paths
from .outcome import Readings, urls_to_check
from .plan.application import application_warnings, check_application, plan_application, with_completed_build
from .plan.model import ApplicationPlan, DeployPlan, Supply
from .plan.observe import read_under_lock
from .postgres import reconnect_previous_versions
from .previous_versions import HISTORY_PREFIXES, retry_rollouts, save_previous_versions
from .progress_views import ConsoleProgress
from .publish import ApplicationChange, is_same_deploy, publish_application
from .recovery_time import print_time_before_release, upload_before_release
from .release_commands import (
    fetch_undone_releases,
    find_failed_releases,
    forget_repaired_releases,
    plan_repeats,
    retry_failed_releases,
)
from .rollout.existing_backups import guard_existing_backups
from .rollout.new_managers import require_no_orphaned_workers
from .standby import apply_standby, wait_for_standby
from .supply import plan_docker_installs, supply_hosts
from .wait import wait_for_services


def prepare_application(
    fleet: Fleet,
    services: Services,
    facts: Mapping[str, Facts],
    published: Published,
    secrets: Secrets,
    workload: Callable[[], Workload | None],
) -> ApplicationPlan:
    """Check the services, build them, and plan the changes. Changes no host.

    Args:
        facts: Those of the reachable hosts that are deployed, or are about to be.
        published: The state that the cluster flow leaves, if that runs first.
        workload: See `PinInputs`.

    Raises:
        NexusError: A precondition or a build fails.
    """
    cluster, hosts = fleet.cluster, [host for host in fleet.cluster.hosts if host.name in facts]
    expanded = plan_databases(fleet, with_domain_owners(services, published), facts, published, secrets)
    check_application(cluster, expanded.services, facts, expanded.published)
    missing_paths = check_host_paths(fleet, services, facts, published)
    docker_installs = plan_docker_installs(fleet, expanded.services, hosts, facts)
    print_warnings(unset_argument_warnings(services))  # before the build, which may fail because of them
    build = build_application(fleet, expanded.services, facts, expanded.published, expanded.secrets, print_message)
    pins = PinInputs(expanded.published, workload, missing_paths.by_host)
    build = replace(build, services=with_pins(build.services, pins))
    expanded = with_password_changes(fleet, expanded, build.services)
    supply = Supply(
        docker_installs=docker_installs,
        files=plan_service_files(cluster, facts, expanded.published, expanded.secrets, build.services),
        artifacts=plan_delivery(fleet, facts.keys(), facts, expanded.published, build),
    )
    record, ancestry = describe_checkout(build.services, published.records.get(services.app, ApplicationRecord()))
    plan = plan_application(cluster, build, expanded, facts=facts, record=record, supply=supply)
    active = [service for service in services if service.name not in published.stops]
    servers = fleet.select(running_managers(cluster, facts))
    failed, undone = find_failed_releases(servers, active), fetch_undone_releases(servers, build.services, published)
    print_warnings(application_warnings(cluster, plan, expanded.published, time.time()))
    recovering = {name for name, stop in published.stops.items() if stop.for_recovery}  # their earlier versions are lost
    unavailable = [e for e in supply.artifacts.unavailable if e.need.is_current or e.need.service not in recovering]
    print_warnings(unavailable_warnings(unavailable), hidden_file_warnings(services))
    plan = replace(
        plan, ancestry=ancestry, failed_releases=tuple(f.service for f in failed), absent_paths=missing_paths.everywhere
    )
    return plan.with_undone_releases(undone)


def apply_application(
    fleet: Fleet,
    deploy: DeployPlan,
    plan: ApplicationPlan,
    command: str,
    progress: ConsoleProgress,
    *,
    hosts: DesiredHosts | None = None,
    awaited: Collection[str] = (),
) -> Readings:
    """Apply a confirmed plan, the `application` of `deploy`, under the application's lock. Safe to re-run if interrupted.

    Args:
        hosts: The result of `apply_cluster`.
        awaited: The services that must be ready in the end. By default, those of the application if it changes.

    Returns:
        The observations made while waiting for the services, for `check_application_works`.

    Raises:
        OutdatedPlanError: Another command has changed the application since the plan. Nothing was published.
        Exit: A service did not become ready.
        NexusError: Another step failed.
    """
    servers = _servers(fleet, plan)
    plan = _record_commit(servers, plan)
    if not (plan.has_work or _has_leftovers(deploy, plan)):
        readings = _wait(fleet, plan, awaited)
        wait_for_second_copies(servers, plan.supply.artifacts.second_copies, print_message)
        return readings
    with application_lock(servers, plan.after.name, command, print_message) as lock:
        delivered = _deliver_and_publish(fleet, deploy, plan, hosts, lock, progress)
        published_at = time.monotonic()
        _retry_failures(servers, delivered, lock)
        prune = cache(partial(_prune, fleet, deploy, delivered, lock, progress))  # so that it runs only once
        try:
            finish_handover(fleet, servers, delivered, lock)
            readings = _wait(fleet, delivered, awaited, prune)
        except Exit:  # a failed version leaves files behind too
            print_time_before_release(fleet, delivered)
            forget_repaired_releases(servers, plan.undone_releases)
            reconnect_previous_versions(fleet, servers, delivered, lock)
            _prune(fleet, deploy, delivered, lock, progress)
            raise
        forget_repaired_releases(servers, plan.undone_releases)
        _report_forced_stops(fleet, delivered, time.monotonic() - published_at)
        retire_former_members(fleet, plan.databases.plans, print_message)
        prune()
        verify_extensions(fleet, plan.databases.setups)
    wait_for_standby(fleet, servers, plan.standby)
    wait_for_second_copies(servers, plan.supply.artifacts.second_copies, print_message)
    return readings


def publish_stopped(
    fleet: Fleet, deploy: DeployPlan, plan: ApplicationPlan, command: str, progress: ConsoleProgress
) -> ApplicationPlan:
    """Apply the plan of an application whose services are stopped, and return it with its final digests."""
    with application_lock(_servers(fleet, plan), plan.after.name, command, print_message) as lock:
        stopped = replace(plan, handover=Handover())
        return _deliver_and_publish(fleet, deploy, stopped, None, lock, progress, is_recovery=True)


def _deliver_and_publish(
    fleet: Fleet,
    deploy: DeployPlan,
    plan: ApplicationPlan,
    hosts: DesiredHosts | None,
    lock: ApplicationLock,
    progress: ConsoleProgress,
    *,
    is_recovery: bool = False,
) -> ApplicationPlan:
    store_passwords(fleet.cluster, plan.databases.passwords)
    _require_current(fleet, deploy, plan, lock)
    with progress.running():
        delivered = _deliver(fleet, _servers(fleet, plan), deploy, plan, progress)
        _publish(fleet, deploy, delivered, hosts, lock, progress, is_recovery=is_recovery)
    return delivered


def _has_leftovers(deploy: DeployPlan, plan: ApplicationPlan) -> bool:
    return plan.supply.files.has_unneeded or has_leftovers(plan.facts, plan.after.name, deploy.observed.published)


def _servers(fleet: Fleet, plan: ApplicationPlan) -> list[Remote]:
    """Return the reachable managers. Those on which Consul was running come first."""
    running = running_managers(fleet.cluster, plan.facts)
    return fleet.select(sorted(reachable_managers(fleet.cluster, plan.facts), key=lambda host: host not in running))


def _require_current(fleet: Fleet, deploy: DeployPlan, plan: ApplicationPlan, lock: ApplicationLock) -> None:
    """Raise OutdatedPlanError if the application, its secrets or the hosts have changed since they were observed."""
    name, observed = plan.after.name, deploy.observed.published
    if plan.supply.files.has_files or any(route.accounts for route in plan.after.routes):
        require_current_state(fleet.cluster)
        current = Vault(fleet.cluster.state).load() or plan.secrets
        if with_secret_digests(plan.services, current) != plan.services:
            raise OutdatedPlanError(f"the secrets of {name}")
    published = read_under_lock(_servers(fleet, plan), lock).published
    if plan.publishes and not is_same_deploy(application_in(published, name), plan.before):
        raise OutdatedPlanError(f"the application {name}")
    if observed and not (deploy.hosts and deploy.hosts.has_changes) and published.hosts != observed.hosts:
        raise OutdatedPlanError("the hosts")


def _deliver(
    fleet: Fleet, servers: Sequence[Remote], deploy: DeployPlan, plan: ApplicationPlan, progress: ConsoleProgress
) -> ApplicationPlan:
    """Bring the artifacts and its assets to the hosts. Returns the plan with the digests that only they could provide."""
    cluster, installed = fleet.cluster, plan.supply.docker_installs
    digests = supply_hosts(fleet, servers, plan.supply, plan.secrets, progress, deploy.first_packages)
    built = plan.build.with_build_digests(digests)
    build = resolve_remaining_tags(fleet, built, plan.facts, installed, partial(progress.notice, "services"))
    with_docker = [cluster.host(name) for name, fact in plan.facts.items() if fact.docker == "ready" or name in installed]
    extract_assets(fleet, build.services, with_docker, deploy.observed.published or Published(), progress)
    return with_completed_build(cluster, plan, build)


def _publish(
    fleet: Fleet,
    deploy: DeployPlan,
    plan: ApplicationPlan,
    hosts: DesiredHosts | None,
    lock: ApplicationLock,
    progress: ConsoleProgress,
    *,
    is_recovery: bool,
) -> None:
    """Make sure that no service starts without its files or data, and publish the application or its interim state."""
    servers = _servers(fleet, plan)
    state = read_under_lock(servers, lock, HISTORY_PREFIXES)  # again, because the delivery can take long
    store_service_files(servers, plan.supply.files, plan.secrets)
    notice = partial(progress.notice, "services")
    if not plan.publishes:
        if plan.standby:
            apply_standby(fleet, servers, plan.standby, plan.before.specs.values(), progress)
        upload_before_release(fleet, servers, plan.before, plan.releasing_services, notice)  # for a retry
        return
    workers = fleet.select(host for host in fleet.cluster.hosts_with_role("worker") if host.name in plan.facts)
    refuse_unplanned_risks(servers, deploy, state.values)
    require_no_orphaned_workers(state.values, workers)
    # A recovery goes on to restore the volumes, and the operator has confirmed those that start empty.
    in_use = {volume for spec in plan.before.specs.values() for volume in spec.pinned_volumes}
    record_discovered_volumes(
        PlacementStore(servers), workers, plan.services, progress.notice, in_use=in_use, only_warn=is_recovery
    )
    if plan.after.policies:
        guard_existing_backups(servers, plan.after.policies, plan.secrets, partial(progress.notice, "backups"))
    if plan.standby:
        apply_standby(fleet, servers, plan.standby, plan.before.specs.values(), progress)
    for subject, lines in (("services", plan.changes), ("backups", plan.backup_changes)):
        for line in lines:
            progress.step(subject, line)
    first = plan.handover.interim or plan.after
    apply_setups(fleet, plan.databases.setups)
    save_previous_versions(servers, first.specs, state.values)
    upload_before_release(fleet, servers, plan.before, plan.releasing_services, notice)
    with guarded_by(lock.check):
        volume_writes = prepare_volumes(
            fleet, servers, plan.databases.plans, plan.after.specs, state.published, partial(progress.notice, "databases")
        )
        apply_password_changes(fleet, plan.databases.password_changes)  # late, because it locks out the running clients
    writes = (*volume_writes, *plan_repeats(servers, [plan.after.specs[name] for name in plan.undone_releases], notice))
    change = ApplicationChange(before=plan.before, after=first, services=plan.services, hosts=hosts, writes=writes)
    publish_application(fleet, servers, change, lock, state.values)


def _record_commit(servers: Sequence[Remote], plan: ApplicationPlan) -> ApplicationPlan:
    """Return the plan with the stored record, because an image that is built again leads to a publication after all."""
    if not plan.publishes and (before := plan.before.record) and (after := record_without_changes(plan)):
        store = KvStore(servers)
        key = keys.APPLICATIONS.of(plan.after.name)
        values = store.view(key)
        if values.get(key) == before and store.put(key, after, index=values.index(key)):
            return replace(plan, before=replace(plan.before, record=after))
    return plan


def _retry_failures(servers: Sequence[Remote], plan: ApplicationPlan, lock: ApplicationLock) -> None:
    if plan.retries or plan.failed_releases:
        lock.check()
    if plan.retries:
        print_message(f"{', '.join(plan.retries)}: retrying the version that failed")
        retry_rollouts(servers, plan.retries)
    unchanged = {name for name in plan.failed_releases if name not in plan.updated_services or name in plan.rollouts}
    unchanged -= {*plan.undone_releases}  # already requested
    retry_failed_releases(servers, [service for service in plan.services if service.name in unchanged])


def _wait(
    fleet: Fleet, plan: ApplicationPlan, awaited: Collection[str], prune: Callable[[], None] = lambda: None
) -> Readings:
    """Wait for this application's services, including those that it removes. Raises Exit if one is not ready.

    To save time, `prune` and the URL checks run near the end of the period in which a new version is watched for failures.
    """
    if not (awaited or plan.affects_services):
        return Readings()
    working_urls: list[UrlTarget] = []
    watch_end = math.inf

    def during_watch(health: ServicesHealth, deadline: float) -> None:
        nonlocal watch_end
        watch_end = deadline
        # After a revert, nothing may delay the restart that gives the previous version its new password.
        if not plan.databases.password_changes:
            with suppress(HostError):  # pruning is retried after the wait, which outlasts a leader election
                prune()
        if (seconds := deadline - time.monotonic()) > 0:
            working_urls.extend(find_working_urls(urls_to_check(fleet.cluster, plan, awaited, health), seconds))

    removed = plan.before.service_names - plan.after.service_names
    health = wait_for_services(
        fleet,
        plan.services,
        names={*(plan.with_members(awaited) or plan.after.specs), *removed},
        new=plan.new_services,
        updated=plan.updated_services,
        allow_postponed=not awaited,
        during_watch=during_watch,
    )
    StateDirectory(fleet.cluster.state).save_verified_at(time.time())  # earlier log lines are attributed to the deploy
    return Readings(health=health, read_at=min(time.monotonic(), watch_end), working_urls=tuple(working_urls))


def _report_forced_stops(fleet: Fleet, plan: ApplicationPlan, seconds: float) -> None:
    workers = (fleet[host.name] for host in fleet.cluster.hosts_with_role("worker") if host.name in plan.facts)
    print_warnings(forced_stop_warnings(workers, plan.before.specs, plan.after.specs, seconds))


def _prune(
    fleet: Fleet, deploy: DeployPlan, plan: ApplicationPlan, lock: ApplicationLock, progress: ConsoleProgress
) -> None:
    servers, app = _servers(fleet, plan), plan.after.name
    # The lock's next holder may have uploaded files that it has not published yet.
    published = read_under_lock(servers, lock).published
    if published.needed is not None:
        prune_unused(fleet, plan.facts, app, published.needed, plan.supply.artifacts, progress)
    # Consul may store files that no host has.
    _, stored = list_needed_files(fleet.cluster, deploy.observed.published or Published(), plan.secrets)
    if plan.supply.files.has_files or any(app_of_path(file.path) == app for file in stored):
        prune_service_files(fleet, servers, plan.supply.files, published, plan.secrets, progress)
