"""The cluster flow: make the hosts match hosts.yml.

It takes the applications from the cluster, never from a checkout, and it changes none of them.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from nexus_agents.protocol.network import DesiredHosts

from ..common.errors import OutdatedPlanError
from ..config.model.cluster import Host
from ..config.model.secrets import Secrets
from ..config.services.certificate_limits import new_balancer_warnings
from ..session.console.output import print_message, print_warnings
from ..session.consul_client.lock import Wait
from ..session.consul_client.published_backups import publish_repositories
from ..session.consul_client.published_services import publish_hosts, read_published_hosts
from ..session.consul_client.snapshots import take_safety_snapshot
from ..session.context import Session
from ..session.facts.managers import demoted_managers
from ..session.network.packages import require_available
from ..session.network.timing import Distance
from ..session.state.operations import ClusterVault, push_inventory, push_state
from ..session.state.recovery import describe_recovery
from ..session.workspace.state import StateDirectory
from .data_risks import refuse_unplanned_risks
from .delivery.plan import unavailable_warnings
from .delivery.progress import ProgressListener
from .delivery.service_files import prune_service_files
from .plan import observe
from .plan.binaries import vulnerability_warnings
from .plan.caddy_changes import describe_caddy_changes
from .plan.checks import check_host_requirements
from .plan.model import ClusterPlan, DeployPlan, Observation
from .plan.planner import cluster_warnings, plan_cluster
from .plan.resolve import resolve_cluster
from .rollout.execute import TimingChangedError, hosts_to_lock, roll_out, withdraw_former_balancers
from .rollout.existing_backups import guard_joining_workers, refuse_earlier_cluster
from .rollout.gates import has_leader
from .rollout.network import connect_hosts
from .supply import install_packages, plan_published_supply, supply_hosts


def prepare_cluster(
    session: Session,
    observed: Observation,
    selected: Collection[Host],
    *,
    removed_host: str = "",
    except_app: str | None = None,
) -> ClusterPlan:
    """Resolve, plan and check the changes to the selected hosts that are reachable. Changes no host.

    Args:
        removed_host: A host that is being removed and may still be listed as alive.
        except_app: The application whose flow follows.

    Raises:
        NexusError: A precondition fails.
    """
    cluster, facts = session.cluster, observed.facts
    selected = [host for host in selected if host.name in facts]
    check_host_requirements({host.name: facts[host.name] for host in selected})
    inputs = resolve_cluster(cluster, selected, observed, observe.fetch_acl_drift(session, facts), print_message)
    plan = plan_cluster(cluster, selected, observed, inputs)
    observe.refuse_orphans_and_duplicates(session, facts, selected)
    require_available(session, plan.packages)
    supply = plan_published_supply(session, selected, facts, observed.published, plan.secrets, except_app)
    plan = replace(plan, supply=supply, starts_upgrade=observe.check_consul_upgrade(session, plan))
    print_warnings(vulnerability_warnings(plan.binaries), cluster_warnings(plan))
    if caddy := next(iter(plan.binaries.get("caddy", {}).values()), None):
        print_warnings(describe_caddy_changes(StateDirectory(cluster.state).versions().get("caddy"), caddy.version_text))
    if observed.published:
        print_warnings(new_balancer_warnings(cluster, observed.published, plan.host_plans))
    print_warnings(unavailable_warnings(supply.artifacts.unavailable))
    if plan.has_changes:
        observe.refuse_unlisted_members(session, facts, removed_host)
    return plan


def find_applied_secrets(plan: ClusterPlan) -> Secrets | None:
    """Return the secrets that the hosts have after the plan, or None if it leaves out a reachable host."""
    return plan.secrets if plan.host_plans.keys() >= plan.facts.keys() else None


def apply_cluster(
    session: Session, deploy: DeployPlan, plan: ClusterPlan, command: str, progress: ProgressListener
) -> DesiredHosts | None:
    """Apply a confirmed plan, the `hosts` of `deploy`, under the cluster lock. Safe to re-run if interrupted.

    Returns:
        The list of hosts if it is left to the application flow, to publish together with the services.

    Raises:
        OutdatedPlanError: Another command has changed the cluster since the plan. Nothing was changed.
        NexusError: A step failed. Later steps are not started.
    """
    cluster = session.cluster
    locking = session.reporting_to(partial(progress.notice, "cluster"))
    with locking.cluster_lock(hosts_to_lock(session, plan), command, wait=Wait.ALWAYS) as lock:
        if not lock.is_first_since(plan.facts):
            raise OutdatedPlanError("the cluster")
        push_state(cluster, plan.secrets, [host for host in demoted_managers(cluster, plan.facts) if host in plan.selected])
        if plan.starts_upgrade:
            print_message(
                f"saved the cluster state as snapshot {take_safety_snapshot(session, 'upgrade')} (inv snapshot.list)"
            )
        install_packages(session, deploy.first_packages, progress)
        _change_hosts(session, plan, deploy.observed, command, progress)
        if len(plan.host_plans) == len(cluster.hosts):
            ClusterVault(cluster).release_subnets(cluster)
        print_warnings(push_inventory(cluster, plan.selected, applied=find_applied_secrets(plan)))
        if not (plan.deployed_hosts or plan.secrets.management):
            progress.notice("cluster", describe_recovery(cluster))
        # Try running managers first: a host may be reachable over SSH while its Consul is down.
        managers = sorted(plan.reachable_managers(), key=lambda host: host not in plan.running_managers())
        reachable = session.via(session.select(managers))
        if not (plan.host_changes or has_leader(reachable.managers, timeout=0)):
            progress.notice("cluster", "the list of hosts was not checked, because Consul has no leader")
            return None
        _supply_published(reachable, deploy, plan, progress)
        return _publish(reachable, deploy, plan, progress)


def _change_hosts(
    session: Session, plan: ClusterPlan, observed: Observation, command: str, progress: ProgressListener
) -> None:
    """Roll out the network if it has new links, and then the hosts. Only a measured link leads to another plan."""
    if plan.new_links and plan.running_managers():
        plan = _plan_again(session, plan, observed, connect_hosts(session, plan, command, progress))
    withdraw_former_balancers(session, plan, progress)
    try:
        roll_out(session, plan, command, progress)
    except TimingChangedError as change:
        plan = replace(_plan_again(session, plan, observed, change.distances), repeats_first_start=True)
        roll_out(session, plan, command, progress)


def _plan_again(session: Session, plan: ClusterPlan, observed: Observation, distances: tuple[Distance, ...]) -> ClusterPlan:
    observed = Observation(*observe.probe_hosts(session, plan.selected), observed.published)
    inputs = resolve_cluster(session.cluster, plan.selected, observed, plan.acl_drift or None, print_message)
    return plan_cluster(session.cluster, plan.selected, observed, inputs, distances)


def _supply_published(session: Session, deploy: DeployPlan, plan: ClusterPlan, progress: ProgressListener) -> None:
    """Supply the hosts before the primary learns of them. The applications may have been deployed since the plan."""
    supply, published = plan.supply, observe.fetch_published(session.store)
    if published and published.services and published != deploy.observed.published:
        facts, _ = observe.probe_hosts(session, plan.selected)
        app = deploy.application.services.app if deploy.application else None
        supply = plan_published_supply(session, plan.selected, facts, published, plan.secrets, app)
        print_warnings(unavailable_warnings(supply.artifacts.unavailable))
    supply_hosts(session, supply, plan.secrets, progress, deploy.first_packages if supply is plan.supply else ())
    # New managers have no services until a snapshot is restored, but the workers still run them.
    if supply.files.has_files and published and published.services:
        prune_service_files(session, supply.files, published, plan.secrets, progress)


def _publish(session: Session, deploy: DeployPlan, plan: ClusterPlan, progress: ProgressListener) -> DesiredHosts | None:
    """Publish the hosts and the backup repositories. The list is read again, because Consul may have been down."""
    cluster, listed = session.cluster, read_published_hosts(session.store)
    hosts = plan.hosts_to_publish(listed)
    if plan.backup_changes:
        refuse_unplanned_risks(session.store, deploy)
    if cluster.backups and plan.host_changes:
        workers = session.select(host for host in cluster.hosts_with_role("worker") if host.name in plan.facts)
        guard_joining_workers(session.store, workers, partial(progress.notice, "backups"))
    is_deferred = bool(deploy.application and deploy.application.publishes and _changes_labels(listed, hosts))
    if hosts != listed and not is_deferred:
        publish_hosts(session.store, hosts)
    if plan.backup_changes:
        if cluster.backups:
            refuse_earlier_cluster(session, plan.secrets)
        for change in plan.backup_changes:
            progress.step("backups", change)
        publish_repositories(session.store, cluster, round(time.time()))
    return hosts if is_deferred else None


def _changes_labels(before: DesiredHosts | None, after: DesiredHosts) -> bool:
    known = before.hosts if before else {}
    return any(name in known and known[name].labels != host.labels for name, host in after.hosts.items())
