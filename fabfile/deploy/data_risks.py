"""Read the data risks of a command from the cluster, and refuse those that its plan did not show."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.view import KvView

from ..common.errors import RefusedError
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..config.model.service import Services
from ..session.consul_client.kv import KvStore
from ..session.consul_client.published_services import read_key_trees
from ..session.context import Session
from ..session.facts import paths
from ..session.state.cache import read_cached_state
from ..session.state.inventory import find_undeployed_edits, require_deployed_hosts
from ..session.workspace.hosts_file import HOSTS_FILE
from ..storage.volumes.risk_review import accept_risks, risk_refusal
from ..storage.volumes.risks import (
    STATE_PREFIXES,
    DataRisk,
    DataState,
    RiskKind,
    find_data_risks,
    parse_data_state,
    with_cluster,
    with_services,
)
from .checkouts import hosts_checkout_risks
from .plan.diff import HostPlan
from .plan.model import DeployPlan

_BACKUP_FILES = (paths.BACKUP_SETTINGS_FILE, paths.BACKUP_SERVER_SETTINGS_FILE, paths.BACKUP_MANAGER_SECRETS_FILE)


def _fetch_risks(store: KvStore, change: Callable[[DataState], DataState]) -> tuple[DataRisk, ...]:
    """Read the cluster's state, and return the risks of replacing it with the result of `change`.

    Raises:
        RefusedError: No server responds.
    """
    current = parse_data_state(_read_state(store))
    return find_data_risks(current, change(current))


def _read_state(store: KvStore) -> KvView:
    if (values := read_key_trees(store, STATE_PREFIXES)) is None:
        raise RefusedError(Refusal.NO_LEADER, "cannot check for data risks, because no manager responds", "inv status")
    return values


def _deploy_risks(plan: DeployPlan, values: KvView) -> tuple[DataRisk, ...]:
    application = plan.application
    current = replace(parse_data_state(values), absent_paths=application.absent_paths if application else frozenset())
    state = with_cluster(current, plan.cluster) if plan.hosts else current
    return find_data_risks(current, with_services(state, plan.cluster, application.services) if application else state)


def find_deploy_risks(plan: DeployPlan) -> tuple[DataRisk, ...]:
    """Return the risks for a plan. A deploy must be able to start Consul, so an unreadable cluster counts as empty."""
    outdated = hosts_checkout_risks(plan.cluster) if plan.hosts and plan.hosts.has_changes else ()
    return (*_deploy_risks(plan, plan.observed.values), *outdated)


def refuse_outdated_hosts(cluster: Cluster) -> None:
    """Raise RefusedError if a newer hosts.yml has been deployed. Call it before a command edits that file."""
    if risks := hosts_checkout_risks(cluster):
        raise risk_refusal(risks, f"nothing was changed; {risks[0].hint}")


def refuse_undeployed_edits(cluster: Cluster, except_host: str = "") -> None:
    """Raise RefusedError unless hosts.yml is the deployed one. Call it before applying that file without showing a plan."""
    refuse_outdated_hosts(cluster)
    state = read_cached_state(cluster.state)
    edits = find_undeployed_edits(cluster, state.inventory) if state and state.inventory else ()
    if names := ", ".join(name for name in edits if name != except_host):
        message = f"{cluster.source.name} has changes that are not deployed, and this command would apply them: {names}"
        raise RefusedError(Refusal.UNDEPLOYED_EDITS, message, "undo them, or deploy them first: inv deploy")


def unlisted_host_risks(cluster: Cluster) -> tuple[DataRisk, ...]:
    """Return the refusal of `require_deployed_hosts` as a risk, for a command that must also work in a recovery."""
    try:
        require_deployed_hosts(cluster)
    except RefusedError as error:
        return (DataRisk(RiskKind.BEHIND, (HOSTS_FILE,), error.message, error.hint),)
    return ()


def fetch_spec_risks(store: KvStore, spec: ServiceSpec, services: Services) -> tuple[DataRisk, ...]:
    """Return the risks of publishing another spec of one service. Raises RefusedError if no server responds."""
    writers = services.declared_writers()
    return _fetch_risks(store, lambda current: replace(current, specs={**current.specs, spec.name: spec}, writers=writers))


def fetch_restore_risks(store: KvStore, cluster: Cluster, snapshot: KvView) -> tuple[DataRisk, ...]:
    """Return the risks of restoring a snapshot with these KV values. Raises RefusedError if no server responds."""

    def restore(current: DataState) -> DataState:
        # New managers have no services to compare with, and a snapshot without services leaves the instances running.
        specs = parse_data_state(snapshot).specs if current.specs and keys.DESIRED_SERVICES in snapshot else current.specs
        backups = with_cluster(current, cluster).backups if cluster.backups else current.backups
        return replace(current, specs=specs, backups=backups)

    return _fetch_risks(store, restore)


def refuse_unplanned_risks(store: KvStore, plan: DeployPlan, values: KvView | None = None) -> None:
    """Raise RefusedError for risks that the plan did not show, because Consul was down or has changed since.

    Call it under a lock, before publishing. `values` are the KV values, if they have just been read.
    """
    risks = _deploy_risks(plan, _read_state(store) if values is None else values)
    if unplanned := [risk for risk in risks if risk not in plan.data_risks]:
        raise risk_refusal(unplanned, "the services and backup policies were not published; review them with inv plan")


def refuse_pending_risks(session: Session, leaving: str = "") -> None:
    """Raise RefusedError now if the deploy at the end of a longer operation would be refused, leaving it half finished.

    The host `leaving` may be dead, so it is queried last.
    """
    managers = sorted(session.managers, key=lambda remote: remote.host.name == leaving)
    try:
        risks = _fetch_risks(session.via(managers).store, partial(with_cluster, cluster=session.cluster))
    except RefusedError:  # no manager responds, and the deploy checks again
        risks = ()
    accept_risks(risks, None, yes=True)
    refuse_undeployed_edits(session.cluster, leaving)


def host_rollback_risks(plans: Iterable[HostPlan]) -> Iterator[DataRisk]:
    """Yield a risk for each host whose backup settings a rollback replaces. It publishes no service or policy."""
    for plan in plans:
        if any(change.actual and change.path in _BACKUP_FILES for change in plan.files):
            message = f"{plan.host} returns to other backup settings or none, so backups may stop or use another repository"
            yield DataRisk(RiskKind.BACKUP_HOST, (plan.host,), message, "change hosts.yml and deploy instead")
