"""Run a deploy: plan, confirm, roll out, and wait for the services.

Every command that deploys goes through `run_deploy`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

from invoke.exceptions import Exit

from nexus_agents.protocol.rollouts import RolloutState

from ..common.errors import HostError, LockBusyError, MultipleErrors
from ..config.model.cluster import Cluster, Host
from ..config.model.service import Published, Service, Services, desired_routes
from ..config.services.warnings import find_backup_warnings
from ..console.output import confirm, print_message
from ..consul_client.lock import cluster_lock
from ..consul_client.snapshots import take_safety_snapshot
from ..facts.managers import demoted_managers, running_managers
from ..health.dns_wait import report_records
from ..health.endpoints import endpoint_lines
from ..health.wait import poll_services
from ..network.packages import require_available
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
from ..state.operations import push_inventory, push_state
from ..state.recovery import describe_recovery
from ..volumes.store import PlacementStore, record_discovered_volumes
from ..workspace.state import StateDirectory
from ..workspace.vault.service_secrets import require_secrets
from .data_risks import accept_risks, describe_accepted, fetch_deploy_risks
from .plan.dns import route_domains
from .plan.observe import (
    check_consul_upgrade,
    fetch_acl_drift,
    fetch_adoptions,
    fetch_published_services,
    fetch_workload,
    probe_hosts,
    probe_when_unlocked,
    refuse_orphans_and_duplicates,
    refuse_unlisted_members,
)
from .plan.placement import check_placement
from .plan.planner import DeployPlan, plan_deploy
from .previous_versions import retry_rollouts
from .progress_views import ConsoleProgress, create_progress
from .release_commands import ReleaseCommandRetry
from .rollout.execute import TimingChangedError, refuse_unlisted_primary, roll_out
from .rollout.existing_backups import guard_existing_backups
from .rollout.network import connect_hosts
from .uploads.build_sources import build_and_pack_sources
from .uploads.prune import has_leftovers, prune_unused
from .uploads.replicate import plan_earlier_versions
from .uploads.replication_plan import unavailable_warnings
from .uploads.resolve_images import resolve_service_images
from .uploads.service_files import prune_service_files
from .uploads.source_variants import build_source_variants
from .wait import wait_for_services


@dataclass(frozen=True, slots=True)
class DeployOptions:
    """Options that a command passes to `run_deploy`.

    Attributes:
        command: The command line, as recorded in the cluster lock and the hosts' history.
        yes: Skip the confirmation prompt.
        required_hosts: The hosts that must be reachable; other unreachable hosts are skipped. None means all selected hosts.
        wait: Wait until the changed services are ready.
        rebuild_sources: Build and pack the sources of services instead of reusing the published ones.
        show_endpoints: List the DNS records, URLs and published ports after a successful change.
        retry: The services whose failed version is tried again. Only the deploy commands set it.
        on_confirmed: Called after the operator confirms and before the rollout.
        check: Called before the confirmation prompt. Raises to reject the plan.
        upgrade: Treat the deploy as a Consul upgrade even if the version is unchanged.
        removed_host: A host that is being removed and may still be listed as alive.
        on_applied: Called once the cluster matches the plan, even an empty one, while the connections are still open.
        accepted_risks: The IDs in `--accept-risk`. None refuses every data risk, for commands without that option.
    """

    command: str
    yes: bool = False
    required_hosts: tuple[Host, ...] | None = None
    wait: bool = True
    rebuild_sources: bool = False
    show_endpoints: bool = False
    retry: Collection[str] = ()
    on_confirmed: Callable[[Fleet], None] = lambda _: None
    check: Callable[[Fleet, DeployPlan], None] = lambda *_: None
    progress: ConsoleProgress | None = None
    upgrade: bool = False
    removed_host: str = ""
    on_applied: Callable[[Fleet, PendingWork], None] = lambda *_: None
    accepted_risks: Collection[str] | None = None


@dataclass(frozen=True, slots=True)
class PendingWork:
    """The work that a deploy with `wait=False` leaves to its caller.

    Attributes:
        new_services: The services that are new to the cluster, for `wait_for_services`.
        updated_services: The services of which it rolls out a version, likewise.
        summary: Returns the success message, to print after the last step that can fail.
    """

    new_services: tuple[Service, ...] = ()
    updated_services: frozenset[str] = frozenset()
    summary: Callable[[], str] | None = None


@dataclass(frozen=True, slots=True)
class _PreparedDeploy:
    """The state observed before the first change, and the resulting plan.

    Attributes:
        selected: The selected hosts that are reachable.
        services: The desired services, with sources and images resolved.
        published: The services that are currently published in Consul.
        upgrade: Whether this is a Consul upgrade, which requires a snapshot first.
    """

    plan: DeployPlan
    selected: tuple[Host, ...]
    services: Services
    published: Published | None
    running_managers: list[Remote]
    failed_release_commands: ReleaseCommandRetry
    upgrade: bool

    @property
    def new_services(self) -> tuple[Service, ...]:
        known = (self.published or Published()).services
        return tuple(service for service in self.services if service.name not in known)

    @property
    def updated_services(self) -> frozenset[str]:
        """The services with a new revision, and those whose rollout is retried or was left unfinished."""
        known = (self.published or Published()).services
        changed = (s.name for s in self.plan.services if s.name in known and s.spec().revision != known[s.name].revision)
        resumed = (name for name, record in self.plan.rollouts.items() if record.state is not RolloutState.MONITORING)
        return frozenset((*changed, *resumed))


def run_deploy(cluster: Cluster, services: Services, selected: tuple[Host, ...], options: DeployOptions) -> PendingWork:
    """Deploy the selected hosts. Returns the remaining work, which is empty unless `options.wait` is false."""
    require_secrets(cluster, services)
    if options.rebuild_sources:
        services = build_and_pack_sources(cluster, services, print_message)
    with Fleet(cluster) as fleet:
        progress = options.progress or create_progress()
        prepared = _prepare(fleet, services, selected, options)
        for error in prepared.plan.unreachable:
            print_message(f"warning: {error.message} (skipped)")
        if not prepared.plan.has_changes:
            with _pruning_afterwards(fleet, prepared, progress):
                _finish_without_changes(fleet, prepared, options, progress)
                options.on_applied(fleet, PendingWork(updated_services=prepared.updated_services))
            return PendingWork()
        _confirm_plan(fleet, prepared, options, progress)
        with progress.running():
            _run_passes(fleet, prepared, options, progress)
        with _pruning_afterwards(fleet, prepared, progress):
            _await_services(fleet, prepared, options.wait)
            options.on_applied(fleet, PendingWork(prepared.new_services, prepared.updated_services))
            if cluster.dns and options.show_endpoints:
                _report_records(fleet, prepared.plan)

    def summary() -> str:
        changed = len(prepared.plan.changed_hosts)
        subject = f"{changed} of {len(prepared.selected)} hosts" if changed else _published_subject(prepared.plan)
        return f"deployed: {subject} changed, verified ({progress.seconds:.1f} s)"

    if options.show_endpoints:
        if any(route.domain != "*" for service in prepared.new_services for route in service.all_routes):
            needs = "a certificate" if cluster.dns else "its DNS record and a certificate"
            print_message(f"HTTPS was not checked: a new domain needs {needs}.")
        _show_endpoints(prepared.plan)
    if not options.wait:
        return PendingWork(prepared.new_services, prepared.updated_services, summary)
    print_message(summary())
    return PendingWork()


def preview_deploy(cluster: Cluster, services: Services, selected: tuple[Host, ...]) -> DeployPlan:
    """Return the plan that `deploy` would apply. Changes no host, and works while the cluster is locked."""
    require_secrets(cluster, services)
    options = DeployOptions("plan", rebuild_sources=True, retry=[service.name for service in services])
    services = build_and_pack_sources(cluster, services, print_message)
    with Fleet(cluster) as fleet:
        return _prepare(fleet, services, selected, options, read_only=True).plan


def _report_records(fleet: Fleet, plan: DeployPlan) -> None:
    if (dns := plan.cluster.dns) and (domains := route_domains(desired_routes(plan.services).routes, dns.zones)):
        report_records(poll_services(fleet), dns, domains, print_message)


def _show_endpoints(plan: DeployPlan) -> None:
    if lines := endpoint_lines(plan.cluster, plan.services):
        print_message("".join(f"\n  {line}" for line in lines) + "\n")


@contextmanager
def _pruning_afterwards(fleet: Fleet, prepared: _PreparedDeploy, progress: ConsoleProgress) -> Iterator[None]:
    """Remove unneeded sources and images after the block, even if the new version of a service failed."""
    plan = prepared.plan

    def prune() -> None:
        files, managers = plan.service_files, fleet.select(plan.reachable_managers())
        if plan.has_changes or files.has_unneeded or has_leftovers(plan.facts, plan.services.app, prepared.published):
            with (
                suppress(HostError, LockBusyError),
                cluster_lock(managers, "remove old versions", print_message),
            ):
                prune_unused(fleet, plan.facts, plan.services.app, progress, plan.source_uploads)
                if files.has_files:
                    published = fetch_published_services(fleet, plan.facts)
                    prune_service_files(fleet, managers, files, published, plan.secrets, progress)

    try:
        yield
    except Exit:
        prune()
        raise
    prune()


def _prepare(
    fleet: Fleet,
    services: Services,
    selected: tuple[Host, ...],
    options: DeployOptions,
    read_only: bool = False,
) -> _PreparedDeploy:
    """Observe the hosts and the cluster, and build the plan. Raises if a precondition fails."""
    cluster = fleet.cluster
    required = selected if options.required_hosts is None else options.required_hosts
    facts, errors = probe_hosts(fleet, required) if read_only else probe_when_unlocked(fleet, required, print_message)
    if errors and not read_only and not any(h.name in facts for h in cluster.hosts_with_role("manager")):
        raise MultipleErrors(errors)
    selected = tuple(h for h in selected if h.name in facts)
    running = fleet.select(running_managers(cluster, facts))
    published, drift = fetch_published_services(fleet, facts), fetch_acl_drift(fleet, facts)
    if not options.rebuild_sources:
        services = _with_packed_sources(cluster, services, published)
    if any(service.has_source_variants for service in services):
        services = build_source_variants(cluster, services, facts, published, print_message, rebuild=options.rebuild_sources)
    services, images = resolve_service_images(fleet, services, selected, facts, published, print_message)
    plan = plan_deploy(
        cluster,
        services,
        selected,
        facts,
        errors,
        print_message,
        published=published,
        drift=drift,
    )
    plan = replace(plan, images=images, rollouts={name: r for name, r in plan.rollouts.items() if name in options.retry})
    plan = replace(plan, replication=plan_earlier_versions(fleet, plan.services, selected, facts, published))
    for warning in unavailable_warnings(plan.replication.unavailable):
        print_message(f"warning: {warning}")
    refuse_orphans_and_duplicates(fleet, facts, selected)
    if plan.has_changes:
        refuse_unlisted_members(fleet, facts, print_message, options.removed_host)
        plan = replace(plan, data_risks=fetch_deploy_risks(running, cluster, plan.services))
    if read_only or plan.service_changes or plan.host_changes or plan.retries:
        workload = fetch_workload(fleet, plan, published)
        plan = replace(plan, placement_notes=check_placement(plan, published or Published(), workload))
    if read_only or plan.service_changes or plan.backup_changes:
        for warning in find_backup_warnings(services, cluster, (published or Published()).volume_hosts):
            print_message(f"warning: {warning}")
    plan = replace(plan, record_changes=(*plan.record_changes, *fetch_adoptions(fleet, plan, published)))
    require_available(fleet, plan.packages)
    options.check(fleet, plan)
    upgrade = check_consul_upgrade(fleet, plan, print_message) or options.upgrade
    failed = ReleaseCommandRetry(running, () if read_only else services)
    return _PreparedDeploy(plan, selected, services, published, running, failed, upgrade)


def _finish_without_changes(
    fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress
) -> None:
    """Finish a deploy whose plan is empty, retrying any release commands and versions that failed earlier."""
    accept_risks((), options.accepted_risks, yes=options.yes)
    _store_inventory(prepared)
    cluster, failed = fleet.cluster, prepared.failed_release_commands
    if failed.names:
        confirm(f"Retry the failed release command of {', '.join(failed.names)}?", options.yes)
    if retries := prepared.plan.retries:
        confirm(f"Retry the failed version of {', '.join(retries)}?", options.yes)
    if failed.names or prepared.updated_services:
        _await_services(fleet, prepared, options.wait)
        return
    hosts = "1 host matches" if len(prepared.selected) == 1 else f"{len(prepared.selected)} hosts match"
    print_message(f"nothing changed: {hosts} {cluster.source.name} ({progress.seconds:.1f} s)")


def _published_subject(plan: DeployPlan) -> str:
    """Name what a plan changes if it leaves the hosts' files as they are."""
    return "services" if plan.service_changes else "configuration"


def _confirm_plan(fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress) -> None:
    """Show the plan and prompt for confirmation. Raises if the operator declines."""
    refuse_unlisted_primary(fleet, prepared.plan)
    progress.plan(prepared.plan, diffs=not options.yes)
    accept_risks(prepared.plan.data_risks, options.accepted_risks, yes=options.yes)
    targets = ", ".join(prepared.plan.changed_hosts) or f"the {_published_subject(prepared.plan)}"
    confirm(f"Change {targets} of cluster {fleet.cluster.name}{describe_accepted(prepared.plan.data_risks)}?", options.yes)
    demoted = [host for host in demoted_managers(fleet.cluster, prepared.plan.facts) if host in prepared.selected]
    push_state(fleet.cluster, prepared.plan.secrets, demoted)
    if prepared.upgrade:
        print_message(f"saved the cluster state as snapshot {take_safety_snapshot(fleet, 'upgrade')} (inv snapshot.list)")
    options.on_confirmed(fleet)


def _run_passes(fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress) -> None:
    """Roll out pass by pass: the network if it has new links, then the hosts."""
    cluster, initial, selected, services = fleet.cluster, prepared.plan, prepared.selected, prepared.services
    distances, is_first_pass = initial.distances, True

    def plan_pass() -> DeployPlan:
        """Plan the next pass. The hosts are probed again if an earlier one has changed them."""
        nonlocal is_first_pass
        facts, errors, published = initial.facts, initial.unreachable, prepared.published
        if not is_first_pass:
            facts, errors = probe_hosts(fleet, selected)
            published = fetch_published_services(fleet, facts)
        is_first_pass, drift = False, initial.acl_drift or None
        plan = plan_deploy(
            cluster,
            services,
            selected,
            facts,
            errors,
            print_message,
            warn=False,
            published=published,
            drift=drift,
            distances=distances,
        )
        return replace(plan, data_risks=initial.data_risks, replication=initial.replication)

    if initial.new_links and initial.running_managers():
        distances += connect_hosts(fleet, plan_pass(), options.command, progress)
    plan = replace(plan_pass(), images=initial.images)
    try:
        roll_out(fleet, plan, options.command, progress, _volume_discovery_hook(fleet, plan, progress))
    except TimingChangedError as change:
        distances = change.distances
        plan = replace(plan_pass(), images=initial.images, repeats_first_start=True)
        roll_out(fleet, plan, options.command, progress, _volume_discovery_hook(fleet, plan, progress))
    _store_inventory(prepared)
    if not initial.deployed_hosts:
        progress.notice("cluster", describe_recovery(cluster))


def _store_inventory(prepared: _PreparedDeploy) -> None:
    for warning in push_inventory(prepared.plan.cluster, prepared.selected):
        print_message(f"warning: {warning}")


def _volume_discovery_hook(fleet: Fleet, plan: DeployPlan, progress: ConsoleProgress) -> Callable[[Sequence[Remote]], None]:
    def discover(servers: Sequence[Remote]) -> None:
        workers = fleet.select(host for host in fleet.cluster.hosts_with_role("worker") if host.name in plan.facts)
        record_discovered_volumes(PlacementStore(servers), workers, plan.services, progress.notice)
        if plan.cluster.backups:
            guard_existing_backups(servers, workers, plan.services, plan.secrets, partial(progress.notice, "backups"))

    return discover


def _await_services(fleet: Fleet, prepared: _PreparedDeploy, wait: bool) -> None:
    """Retry failed release commands and versions, then wait for the services if there is anything to wait for."""
    if retries := prepared.plan.retries:
        print_message(f"{', '.join(retries)}: retrying the version that failed")
        retry_rollouts(prepared.running_managers, retries)
    if (prepared.failed_release_commands.retry() or prepared.plan.service_changes or prepared.updated_services) and wait:
        wait_for_services(fleet, prepared.services, new=prepared.new_services, updated=prepared.updated_services)
        StateDirectory(fleet.cluster.state).save_verified_at(time.time())  # log lines until now belong to the deploy


def _with_packed_sources(cluster: Cluster, services: Services, published: Published | None) -> Services:
    """Build and pack the sources of services. Sources that are in `published` are reused."""
    if not any(service.source or service.static for service in services):
        return services
    return build_and_pack_sources(cluster, services, print_message, published)
