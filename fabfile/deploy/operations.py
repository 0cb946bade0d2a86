"""Run a deploy: plan, confirm, roll out, and wait for the services.

Every command that deploys goes through `run_deploy`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from invoke.exceptions import Exit

from ..common.errors import MultipleErrors
from ..config.model.cluster import Cluster, Host
from ..config.model.image import ImagePlan
from ..config.model.service import Published, Service, Services, startup_allowance
from ..console.output import confirm, print_message
from ..consul_client.secrets_version import check_vault_current, record_secrets_version
from ..facts.managers import running_managers
from ..ssh.fleet import Fleet
from ..ssh.remote import Remote
from ..workspace.vault.service_secrets import require_secrets
from ..workspace.vault.sync import needs_sync, shared_file_path
from .plan.observe import (
    check_consul_upgrade,
    fetch_acl_drift,
    fetch_published_services,
    probe_hosts,
    refuse_if_locked,
    refuse_orphans_and_duplicates,
    refuse_unlisted_members,
)
from .views import ConsoleProgress

if TYPE_CHECKING:
    from ..health.services import RecentRestarts, ServicesHealth
    from .plan.planner import DeployPlan
    from .release_commands import ReleaseCommandRetry


@dataclass(frozen=True, slots=True)
class DeployOptions:
    """Options that a command passes to `run_deploy`.

    Attributes:
        command: The command line, as recorded in the cluster lock and the hosts' history.
        yes: Skip the confirmation prompt.
        adopt: Take over a running cluster whose state directory was lost.
        required_hosts: The hosts that must be reachable; other unreachable hosts are skipped. None means all selected hosts.
        wait: Wait until the changed services are ready.
        rebuild_sources: Build and pack the sources of services instead of reusing the published ones.
        on_confirmed: Called after the operator confirms and before the rollout.
        check: Called before the confirmation prompt. Raises to reject the plan.
        upgrade: Treat the deploy as a Consul upgrade even if the version is unchanged.
        removed_host: A host that is being removed and may still be listed as alive.
    """

    command: str
    yes: bool = False
    adopt: bool = False
    required_hosts: tuple[Host, ...] | None = None
    wait: bool = True
    rebuild_sources: bool = False
    on_confirmed: Callable[[Fleet], None] = lambda _: None
    check: Callable[[Fleet, DeployPlan], None] = lambda *_: None
    progress: ConsoleProgress | None = None
    upgrade: bool = False
    removed_host: str = ""


@dataclass(frozen=True, slots=True)
class PendingWork:
    """The work that a deploy with `wait=False` leaves to its caller.

    Attributes:
        new_services: The services that are new to the cluster, for `wait_for_services`.
        summary: Returns the success message, to print after the last step that can fail.
    """

    new_services: tuple[Service, ...] = ()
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


def run_deploy(cluster: Cluster, services: Services, selected: tuple[Host, ...], options: DeployOptions) -> PendingWork:
    """Deploy the selected hosts. Returns the remaining work, which is empty unless `options.wait` is false."""
    require_secrets(cluster, services)
    if options.rebuild_sources:
        services = with_packed_sources(cluster, services)
    progress = options.progress or ConsoleProgress()
    with Fleet(cluster) as fleet:
        prepared = _prepare(fleet, services, selected, options)
        for error in prepared.plan.unreachable:
            print_message(f"warning: {error.message} (skipped)")
        if not prepared.plan.has_changes:
            _finish_without_changes(fleet, prepared, options, progress)
            return PendingWork()
        _confirm_plan(fleet, prepared, options, progress)
        _run_passes(fleet, prepared, options, progress)
        _await_services(fleet, prepared, options.wait)

    def summary() -> str:
        changed = len(prepared.plan.changed_hosts)
        return f"deployed: {changed} of {len(prepared.selected)} hosts changed, verified ({progress.seconds:.1f} s)"

    if needs_sync(cluster):
        print_message(
            f"the secrets changed since {shared_file_path(cluster).name} was written: run inv secrets.sync and commit it"
        )
    if not options.wait:
        return PendingWork(prepared.new_services, summary)
    print_message(summary())
    return PendingWork()


def _prepare(fleet: Fleet, services: Services, selected: tuple[Host, ...], options: DeployOptions) -> _PreparedDeploy:
    """Observe the hosts and the cluster, and build the plan. Raises if a precondition fails."""
    cluster = fleet.cluster
    facts, errors = probe_hosts(fleet, selected if options.required_hosts is None else options.required_hosts)
    from ..network.packages import require_available  # after the probe, which imports these while it waits for the hosts
    from .plan.planner import plan_deploy
    from .release_commands import ReleaseCommandRetry
    from .uploads.resolve_images import resolve_service_images

    if errors and not any(h.name in facts for h in cluster.hosts_with_role("manager")):
        raise MultipleErrors(errors)
    selected = tuple(h for h in selected if h.name in facts)
    refuse_if_locked(facts)
    running = fleet.select(running_managers(cluster, facts))
    if not options.adopt:
        check_vault_current(running, cluster)
    published, drift = fetch_published_services(fleet, facts), fetch_acl_drift(fleet, facts)
    if not options.rebuild_sources:
        services = with_packed_sources(cluster, services, published)
    services, images = resolve_service_images(fleet, services, selected, facts, published, print_message)
    plan = plan_deploy(
        cluster, services, selected, facts, errors, print_message, options.adopt, published=published, drift=drift
    )
    plan = replace(plan, images=images)
    refuse_orphans_and_duplicates(fleet, facts, selected)
    if plan.has_changes:
        refuse_unlisted_members(fleet, facts, print_message, options.removed_host)
    require_available(fleet, plan.packages)
    options.check(fleet, plan)
    upgrade = check_consul_upgrade(fleet, plan, print_message) or options.upgrade
    return _PreparedDeploy(plan, selected, services, published, running, ReleaseCommandRetry(running, services), upgrade)


def _finish_without_changes(
    fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress
) -> None:
    """Finish a deploy whose plan is empty, retrying any release commands that failed earlier."""
    cluster, failed = fleet.cluster, prepared.failed_release_commands
    if failed.names:
        confirm(f"Retry the failed release command of {', '.join(failed.names)}?", options.yes)
        failed.retry()
        if options.wait:
            wait_for_services(fleet, prepared.services)
        return
    if options.adopt:
        record_secrets_version(prepared.running_managers, cluster)  # otherwise the next command would be refused again
    hosts = len(prepared.selected)
    print_message(f"nothing changed: {hosts} hosts match {cluster.source.name} ({progress.seconds:.1f} s)")


def _confirm_plan(fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress) -> None:
    """Show the plan and prompt for confirmation. Raises if the operator declines."""
    from ..consul_client.snapshots import take_safety_snapshot
    from .rollout.execute import refuse_unlisted_primary  # lazy: a no-op deploy does not need the Consul client

    refuse_unlisted_primary(fleet, prepared.plan)
    progress.plan(prepared.plan, diffs=not options.yes)
    targets = ", ".join(prepared.plan.changed_hosts) or "the published configuration"
    confirm(f"Change {targets} of cluster {fleet.cluster.name}?", options.yes)
    # Recorded before the first change, so that operators with older secrets are refused from now on.
    record_secrets_version(prepared.running_managers, fleet.cluster, force=options.adopt)
    if prepared.upgrade:
        print_message(f"saved the cluster state as snapshot {take_safety_snapshot(fleet, 'upgrade')} (inv snapshot.list)")
    options.on_confirmed(fleet)


def _run_passes(fleet: Fleet, prepared: _PreparedDeploy, options: DeployOptions, progress: ConsoleProgress) -> None:
    """Roll out pass by pass: the network if it has new links, then each security level."""
    from .mesh_migration import migrate
    from .plan.planner import plan_deploy
    from .rollout.execute import roll_out
    from .rollout.network import connect_hosts

    cluster, initial, selected, services = fleet.cluster, prepared.plan, prepared.selected, prepared.services
    images, is_first_pass = initial.images, True

    def plan_pass(level: int, old_ports_open: bool = False) -> DeployPlan:
        """Plan the next pass. The hosts are probed again if an earlier one has changed them."""
        nonlocal is_first_pass
        facts, errors, published = initial.facts, initial.unreachable, prepared.published
        if not is_first_pass:
            facts, errors = probe_hosts(fleet, selected)
            published = fetch_published_services(fleet, facts)
        is_first_pass, drift = False, initial.acl_drift or None
        return plan_deploy(
            cluster, services, selected, facts, errors, print_message, options.adopt, level, published, drift, old_ports_open
        )

    def deploy_levels(levels: Sequence[int], old_ports_open: bool = False, publishes: bool = True) -> None:
        nonlocal images
        for level in levels:
            if len(levels) > 1:
                print_message(f"security level {level} of {levels[-1]}")
            plan = replace(plan_pass(level, old_ports_open), images=images, publishes=publishes)
            roll_out(fleet, plan, options.command, progress, _volume_discovery_hook(fleet, plan, progress))
            images = ImagePlan()  # already uploaded

    def replace_instances() -> None:
        deploy_levels(initial.levels[-1:], old_ports_open=True)
        if services.entries:
            prepared.failed_release_commands.retry()
            wait_for_services(fleet, services, new=prepared.new_services)

    levels = initial.levels
    if initial.moves_to_mesh:
        migrate(
            fleet,
            initial,
            options.command,
            progress,
            replan=partial(plan_pass, levels[0], old_ports_open=True),
            upgrade_hosts=partial(deploy_levels, levels, old_ports_open=True, publishes=False),
            replace_instances=replace_instances,
            close_old_ports=partial(deploy_levels, levels[-1:]),
        )
    else:
        if initial.new_links and initial.running_managers():
            connect_hosts(fleet, plan_pass(levels[0]), options.command, progress)
        deploy_levels(levels)
    record_secrets_version(fleet.select(initial.reachable_managers()), cluster)


def _volume_discovery_hook(fleet: Fleet, plan: DeployPlan, progress: ConsoleProgress) -> Callable[[Sequence[Remote]], None]:
    def discover(servers: Sequence[Remote]) -> None:
        from ..volumes.store import PlacementStore, record_discovered_volumes

        workers = fleet.select(host for host in fleet.cluster.hosts_with_role("worker") if host.name in plan.facts)
        record_discovered_volumes(PlacementStore(servers), workers, plan.services, progress.step)

    return discover


def _await_services(fleet: Fleet, prepared: _PreparedDeploy, wait: bool) -> None:
    """Retry failed release commands, then wait for the services if there is anything to wait for."""
    from ..workspace.state import StateDirectory

    if prepared.plan.moves_to_mesh:  # the migration has done both
        return
    if (prepared.failed_release_commands.retry() or prepared.plan.service_changes) and wait:
        wait_for_services(fleet, prepared.services, new=prepared.new_services)
        StateDirectory(fleet.cluster.state).save_verified_at(time.time())  # log lines until now belong to the deploy


def with_packed_sources(cluster: Cluster, services: Services, published: Published | None = None) -> Services:
    """Build and pack the sources of services. Sources that are in `published` are reused."""
    if not any(service.source or service.static for service in services):
        return services
    from .uploads.build_sources import build_and_pack_sources  # lazy: most clusters have no sources

    return build_and_pack_sources(cluster, services, print_message, published)


def wait_for_services(fleet: Fleet, services: Services, names: set[str] | None = None, new: Sequence[Service] = ()) -> None:
    """Wait until the services match services.yml and are ready.

    Args:
        names: The services to wait for. None means all.
        new: The services that are new to the cluster.

    Raises:
        Exit: With code 1 on timeout, or if a ready instance crashed during the wait, even if it is ready again.
    """
    from ..health.services import CrashDetector, ServicesHealth
    from ..health.wait import SERVICE_READY_TIMEOUT, wait_until_converged
    from .release_commands import retry_premature_release_commands, show_failed_release_commands

    desired = {s.name for s in services}

    def lists_all(health: ServicesHealth) -> bool:
        return desired <= {s.name for s in health.services}

    changed = [s for s in services if names is None or s.name in names]
    seconds = SERVICE_READY_TIMEOUT + startup_allowance(changed, len(fleet.cluster.hosts_with_role("worker")))
    crash_detector = CrashDetector(names, {s.name for s in new})
    latest = ServicesHealth()

    def observe(health: ServicesHealth) -> None:
        nonlocal latest
        latest = health
        crash_detector.observe(health)

    converge = partial(
        wait_until_converged,
        fleet,
        names,
        seconds,
        lambda text: print_message(f"services: {text}"),
        lists_all,
        observe,
    )
    if converge() or (retry_premature_release_commands(fleet, new) and converge()):
        _fail_on_crashes(crash_detector.crashed)
        print_message("All services are ready.")
        return
    show_failed_release_commands(fleet, changed)
    _report_not_ready(fleet, latest, names, desired)
    raise Exit(code=1)


def _report_not_ready(fleet: Fleet, health: ServicesHealth, names: set[str] | None, desired: set[str]) -> None:
    """Print the services that are not ready, and the rollbacks that could help."""
    from ..health.queries import manager_remotes
    from ..health.routing import find_loopback_listeners, probe_routers
    from .previous_versions import can_roll_back

    pending = [s for s in health.services if not s.is_converged and (names is None or s.name in names)]
    not_ready = sorted({s.name for s in pending} | (desired - {s.name for s in health.services}))
    print_message("error: not all services are ready" + (f": {', '.join(not_ready)}" if not_ready else ""))
    print_message(f"hint: inv service.list; inv events; inv service.logs {not_ready[0] if len(not_ready) == 1 else 'NAME'}")
    failing = {i.host for service in pending for i in service.instances if i.check_output}
    probes, _ = probe_routers([fleet[host] for host in sorted(failing) if host in fleet.remotes], health.network)
    for problem in find_loopback_listeners(health.network, probes):
        print_message(f"hint: {problem.text}")
    if "all" in health.paused:
        return
    for service in pending:
        # If all instances pass, the service only lacks hosts, and its version is not the cause.
        version_works = bool(service.instances) and all(i.current and i.passing for i in service.instances)
        if not version_works and can_roll_back(manager_remotes(fleet), service.name):
            print_message(f"hint: to return to the previous version: inv service.rollback {service.name}")


def _fail_on_crashes(crashed: Mapping[tuple[str, str], RecentRestarts]) -> None:
    if not crashed:
        return
    for (name, host), restarts in crashed.items():
        print_message(f"error: {name} on {host} crashed after it was ready: {restarts.text}")
    name, _ = next(iter(crashed))
    print_message(f"hint: the change is applied; inv service.logs {name} shows the cause")
    raise Exit(code=1)
