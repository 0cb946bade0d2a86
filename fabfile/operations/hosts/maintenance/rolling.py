"""Run a resumable operation on one drained host at a time.

For each host: wait until the cluster can spare it, drain it, do the work, wait until it is healthy, and undrain it.
The unfinished hosts are stored in Consul's KV store, so any operator can resume an interrupted run with the same command.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.hosts import DrainPurpose
from nexus_agents.protocol.keys import ROLLING_OPERATIONS

from ....common.errors import HostError, MultipleErrors, RefusedError, parsing_host_data
from ....common.formatting import format_local_time, join_truncated
from ....common.operator_name import operator_name
from ....common.polling import Attempts
from ....common.refusals import Refusal
from ....common.scripts import load_shell_script
from ....config.model.cluster import Host
from ....config.placement.capacity import Workload
from ....deploy.rollout import gates
from ....health.model import ClusterHealth
from ....health.queries import fetch_cluster_health, fetch_services_health
from ....health.services import ServicesHealth
from ....session.console.output import print_message
from ....session.context import Session
from ....session.facts.diagnostics import HostDiagnostics, parse_host_diagnostics
from ....session.ssh.fleet import for_each_host
from ....session.ssh.remote import Remote
from ....storage.volumes.standby.drain import move_volumes_off, wait_for_copies
from .. import drain
from ..drain import evacuate
from .checks import healthy_revisions, maintenance_blockers, maintenance_order
from .model import HostBaseline, RollingState, parse_rolling_state
from .restart import caddy_has_routes

NeedsWork = Callable[[str, HostDiagnostics, bool], bool]

CLUSTER_READY_TIMEOUT = 120.0  # seconds without progress while instances start and Consul's members and voters return
HOST_READY_TIMEOUT = 180.0  # seconds without progress while the units of a booted host start
_POLL_INTERVAL = 1.0
_MAX_LISTED_SERVICES = 8
_PURPOSES = {"host.reboot": DrainPurpose.REBOOT, "host.update": DrainPurpose.UPDATE}
# Seconds. The silence must expire, because the host may never come back and the run may be unattended.
_ALERT_SILENCE_DURATION = 1800.0


@dataclass(frozen=True, slots=True)
class RollingPlan:
    """The plan of a rolling operation.

    Attributes:
        order: The hosts to process, in order.
        state: The state to store, with each host's baseline.
        diagnostics: The diagnostics of the reachable hosts.
        resumed: Whether the plan continues an interrupted run.
        unhealthy: The services that were unhealthy before the operation, which does not wait for them.
        to_drain: The hosts that an operator has not drained already.
    """

    order: tuple[Host, ...]
    state: RollingState
    diagnostics: Mapping[str, HostDiagnostics]
    resumed: bool
    unhealthy: tuple[str, ...] = ()
    to_drain: tuple[str, ...] = ()
    workload: Workload = field(default_factory=Workload)


@dataclass(frozen=True, slots=True)
class RollingOperation:
    """The work to do on each host.

    Attributes:
        command: The command's name, such as `host.reboot`.
        reason: The reason to record for each drain.
        work: Called for each host once it is drained. Must be safe to repeat.
    """

    command: str
    reason: str
    allow_downtime: bool
    work: Callable[[Remote, HostBaseline], None]


def plan_rolling(session: Session, selected: Collection[Host], command: str, needs_work: NeedsWork) -> RollingPlan:
    """Choose the hosts to process and their order. When resuming, skip the hosts that are already done.

    Args:
        needs_work: Called with a host's name, its diagnostics, and whether it has rebooted since the operation started.

    Raises:
        MultipleErrors: A host is unreachable, and is not pending in an interrupted run that may have shut it down.
        RefusedError: The cluster cannot spare the first host.
    """
    names = [host.name for host in selected]
    health = fetch_cluster_health(session)
    drained_by_command, drained_by_operator = _drained_by_owner(health.consul.services_health, command)
    previous = _load_or_start(session, command, drained_by_operator)
    pending = [name for name in names if name in previous.pending]
    hosts = [host for host in selected if not pending or host.name not in previous.done]
    captured, errors = for_each_host(
        session.select(hosts), lambda remote: capture_baseline(remote, remote.host.name in drained_by_operator)
    )
    if fatal := [error for error in errors if error.host not in pending]:
        raise MultipleErrors(fatal)
    in_progress = {name for name in pending if name not in captured or name in drained_by_command | drained_by_operator}
    rebooted = {name for name in pending if name in captured and captured[name][0].boot_id != previous.pending[name].boot_id}
    to_process = [h for h in hosts if h.name in in_progress or needs_work(h.name, captured[h.name][1], h.name in rebooted)]
    order = maintenance_order(
        to_process, health.consul.leader, health.consul.services_health.primary, in_progress | drained_by_command
    )
    if order and not pending:
        _check_can_go_down(health, session, order[0].name)
    services = health.consul.services_health.services
    # A service that an interrupted run has broken still blocks, unless it has been deployed again since.
    awaited = {n: r for b in previous.pending.values() for n, r in b.healthy_services.items()} | healthy_revisions(services)
    baselines = {
        host.name: replace(previous.pending.get(host.name) or captured[host.name][0], healthy_services=awaited)
        for host in order
    }
    others = {name: baseline for name, baseline in previous.pending.items() if name not in names}
    done = (*previous.done, *(name for name in pending if name not in baselines))
    state = replace(previous, pending={**others, **baselines}, done=done)
    if pending and not order:
        save_rolling_state(session, command, state)  # the previous run was interrupted just before it finished
    return RollingPlan(
        order=tuple(order),
        state=state,
        diagnostics={name: diagnostics for name, (_, diagnostics) in captured.items()},
        resumed=bool(pending),
        workload=health.consul.services_health.workload,
        unhealthy=tuple(service.name for service in services if awaited.get(service.name) != service.revision),
        to_drain=tuple(name for name, baseline in baselines.items() if not baseline.drained),
    )


def _drained_by_owner(health: ServicesHealth, command: str) -> tuple[set[str], set[str]]:
    """Return the hosts drained by an interrupted run of this command, and those drained by operators."""
    by_command = {state.host for state in health.drained if state.purpose is _PURPOSES[command]}
    return by_command, {state.host for state in health.drained} - by_command


def _is_drained_by_operator(session: Session, name: str, command: str) -> bool:
    """Return whether an operator has drained the host, possibly after planning. Such a drain must stay in place."""
    return name in _drained_by_owner(fetch_services_health(session), command)[1]


def _load_or_start(session: Session, command: str, drained_by_operator: Collection[str]) -> RollingState:
    """Load the state of an interrupted run, or start an empty one. Hosts in `drained_by_operator` will stay drained."""
    previous = load_rolling_state(session, command)
    if previous is None or previous.is_expired(time.time()):
        return RollingState(time.time(), operator_name())
    return replace(
        previous, pending={n: replace(b, drained=b.drained or n in drained_by_operator) for n, b in previous.pending.items()}
    )


def _check_can_go_down(health: ClusterHealth, session: Session, first: str) -> None:
    if blockers := maintenance_blockers(health, gates.fetch_stable_quorum(session.managers), first, {}):
        hint = "inv doctor suggests fixes; inv host.undrain returns a drained host to service"
        raise RefusedError(Refusal.CLUSTER_UNHEALTHY, f"{first} cannot go down now: {'; '.join(blockers)}", hint)


def rolling_notes(session: Session, plan: RollingPlan) -> Iterator[str]:
    """Yield the notes to show before the confirmation prompt."""
    cluster = session.cluster
    if plan.resumed and plan.order:
        started_at = format_local_time(plan.state.since, "%Y-%m-%d %H:%M")
        done = ", ".join(plan.state.done)
        note = f"resuming the run that {plan.state.started_by} started at {started_at}"
        yield f"{note}; already done: {done}" if done else note
    if plan.unhealthy and plan.order:
        yield f"already unhealthy, so not waiting for: {join_truncated(plan.unhealthy, _MAX_LISTED_SERVICES)}"
    for host in plan.order:
        others = [other.name for other in cluster.hosts_with_role("loadbalancer") if other != host]
        if host.has_role("loadbalancer") and not (others and cluster.dns):
            advice = f"point DNS to {' or '.join(others)} first" if others else "it is the only one, so services go offline"
            yield f"{host.name} is a load balancer that users connect to: {advice}"
        if host.has_role("manager") and len(cluster.hosts_with_role("manager")) < 3:
            yield f"Consul has no leader while {host.name} is down: services keep running, but there is no failover"


def run_rolling(session: Session, plan: RollingPlan, operation: RollingOperation) -> None:
    """Process the hosts in order under the cluster lock. Stops with RefusedError or HostError at the first failure."""
    state = plan.state
    locked = _hosts_that_accept_ssh(session.managers)
    with session.cluster_lock(locked, operation.command):
        save_rolling_state(session, operation.command, state)
        for host in plan.order:
            started_at = time.monotonic()
            stays_drained = _process_host(session, session[host.name], state.pending[host.name], operation, plan.workload)
            state = state.with_done(host.name)
            save_rolling_state(session, operation.command, state)
            outcome = "done, and still drained as before" if stays_drained else "back in service"
            print_message(f"{host.name} is {outcome} ({time.monotonic() - started_at:.0f} s)")
        last = plan.order[-1].name
        wait_for_spare_capacity(session, last if stays_drained else "", plan.state.pending[last].healthy_services)


def _process_host(
    session: Session, remote: Remote, baseline: HostBaseline, operation: RollingOperation, workload: Workload
) -> bool:
    """Drain the host, do the work, and wait until it is healthy. Return whether it stays drained."""
    name = remote.host.name
    wait_for_spare_capacity(session, name, baseline.healthy_services)
    baseline = replace(baseline, drained=baseline.drained or _is_drained_by_operator(session, name, operation.command))
    if not baseline.drained:
        drain.drain_host(
            session,
            name,
            operation.reason,
            operation.allow_downtime,
            _ALERT_SILENCE_DURATION,
            purpose=_PURPOSES[operation.command],
        )
    try:
        move_volumes_off(session, workload, name, operation.command, allow_downtime=operation.allow_downtime)
        _require_evacuated(session, remote.host, baseline.drained)
        operation.work(remote, baseline)
    except RefusedError:
        if not (baseline.drained or _is_drained_by_operator(session, name, operation.command)):
            drain.undrain_host(session, name)  # it is still up, and is needed all the more if other hosts are down
        raise
    wait_for_host_ready(session, remote, baseline)
    stays_drained = baseline.drained or _is_drained_by_operator(session, name, operation.command)
    if not stays_drained:
        drain.undrain_host(session, name)
    wait_for_copies(session, workload, name, operation.command, allow_downtime=operation.allow_downtime)
    return stays_drained


def _require_evacuated(session: Session, host: Host, drained_by_operator: bool) -> None:
    """Wait for the drain. Raises RefusedError if an instance or the primary role would go down with the host."""
    print_message(f"{host.name}: draining")
    state, primary = evacuate(session, host)
    if primary and len(session.cluster.hosts_with_role("manager")) == 1:
        primary = ""  # there is no other manager to hand over to
    if state.remaining or primary:
        remaining = "; ".join(
            [*(f"{service.name}: {service.reason}" for service in state.remaining), *([primary] if primary else [])]
        )
        option = f"inv host.drain {host.name} --allow-downtime, which" if drained_by_operator else "--allow-downtime"
        hint = f"{option} temporarily stops services that cannot move"
        raise RefusedError(Refusal.HOST_HAS_SERVICES, f"{host.name} cannot be drained: {remaining}", hint)


def _hosts_that_accept_ssh(remotes: Sequence[Remote]) -> list[Remote]:
    """Return the hosts that accept an SSH connection. A manager that an interrupted run rebooted may still be down.

    No command is tried, so a manager that is up but cannot run one fails the lock instead of being left out of it.
    """
    reachable, _ = for_each_host(remotes, lambda remote: remote.open())
    return [remote for remote in remotes if remote.host.name in reachable]


def load_rolling_state(session: Session, command: str) -> RollingState | None:
    """Return the state of an interrupted run of the command, or None. Raises HostError if no manager is reachable."""
    key = ROLLING_OPERATIONS.of(command)
    values = session.store.view(key)
    if not values.entry(key).value:
        return None
    with parsing_host_data("cluster", f"the saved state of {command}", f"inv consul -- kv delete {key}"):
        return parse_rolling_state(values.data(key))


def save_rolling_state(session: Session, command: str, state: RollingState) -> None:
    """Store the state in Consul, or delete it if no hosts are pending."""
    store = session.store
    if state.pending:
        store.put(ROLLING_OPERATIONS.of(command), state.json())
    else:
        store.delete(ROLLING_OPERATIONS.of(command))


def fetch_boot_id(remote: Remote) -> str:
    """Return the ID of the host's current boot."""
    return (
        remote.run_script(load_shell_script("boot"), "", timeout=20, repeat=True).stdout.decode("ascii", "replace").strip()
    )


def capture_baseline(remote: Remote, drained: bool) -> tuple[HostBaseline, HostDiagnostics]:
    """Return the host's current baseline and diagnostics. `drained` is whether an operator has drained it."""
    diagnostics = parse_host_diagnostics(
        remote.host.name, remote.run_script(load_shell_script("doctor"), "", "", repeat=True).stdout
    )
    failed = tuple(unit for unit, (state, _) in diagnostics.units.items() if state == "failed")
    has_routes = remote.host.has_role("loadbalancer") and caddy_has_routes(remote)
    return HostBaseline(fetch_boot_id(remote), failed, has_routes, drained), diagnostics


def fetch_blockers(session: Session, name: str, awaited: Mapping[str, str]) -> tuple[tuple[str, ...], Hashable]:
    """Return the reasons why the host cannot go down (without a name: all problems), and the instances' states.

    The states show progress that the reasons do not, such as an image pull that ends.
    """
    health = fetch_cluster_health(session)
    services = [service for service in health.consul.services_health.services if service.name in awaited]
    states = frozenset((s.name, i.place, i.state) for s in services for i in s.instances)
    return maintenance_blockers(health, gates.fetch_stable_quorum(session.managers), name, awaited), states


def wait_for_spare_capacity(session: Session, name: str, awaited: Mapping[str, str]) -> None:
    """Wait until the cluster can spare the host or, without a `name`, has recovered. See `maintenance_blockers`.

    Raises:
        RefusedError: There was no progress for `CLUSTER_READY_TIMEOUT`.
    """
    attempts, reported = Attempts(CLUSTER_READY_TIMEOUT, _POLL_INTERVAL), ""
    for _ in attempts:
        blockers, states = fetch_blockers(session, name, awaited)
        if not blockers:
            return
        attempts.observe((blockers, states))
        if (text := "; ".join(blockers)) != reported:
            session.report(f"waiting: {text}")
            reported = text
    summary = f"{name} cannot go down now" if name else "the cluster has not recovered"
    raise RefusedError(
        Refusal.TIMED_OUT, f"{summary}: {text}", "inv doctor suggests fixes; then run the command again to resume"
    )


def wait_for_host_ready(session: Session, remote: Remote, baseline: HostBaseline) -> None:
    """Wait until the host's units, Consul agent and Raft vote are back, and no unit has failed since the baseline.

    Raises:
        HostError: There was no progress for `HOST_READY_TIMEOUT`. The host stays drained, so no service depends on it.
    """
    name, reported = remote.host.name, ""
    attempts = Attempts(HOST_READY_TIMEOUT, _POLL_INTERVAL)
    for _ in attempts:
        if not (problem := _not_ready_reason(session, remote, baseline)):
            return
        attempts.observe(problem)
        if problem != reported:
            session.report(f"{name}: not healthy yet: {problem}")
            reported = problem
    hint = f"fix it and run the command again; {name} stays drained until then, or run inv host.undrain {name}"
    raise HostError(name, f"up, but not healthy after {HOST_READY_TIMEOUT:.0f} s: {problem}", hint)


def _not_ready_reason(session: Session, remote: Remote, baseline: HostBaseline) -> str:
    """Return why the host is not healthy yet, or "" if it is."""
    name = remote.host.name
    try:
        health = next(host for host in fetch_cluster_health(session).hosts if host.host.name == name)
        if not health.reachable:
            return health.error or "it is unreachable"
        if inactive := [f"{unit} is {state}" for unit, state in health.units.items() if state != "active"]:
            return ", ".join(inactive)
        if health.consul != "alive" or health.agent_errors:
            return next((f"{unit} {message}" for unit, message in health.agent_errors.items()), f"Consul is {health.consul}")
        if remote.host.has_role("manager"):
            quorum = gates.fetch_stable_quorum(session.managers)
            if problem := quorum.describe_unhealthy([name]) if quorum else "the cluster has no Raft leader":
                return problem
        if baseline.had_routes and not caddy_has_routes(remote):
            return "Caddy has no routes yet"
        if newly_failed := [unit for unit in fetch_failed_units(remote) if unit not in baseline.failed_units]:
            return f"{', '.join(newly_failed)} failed (to ignore this: systemctl reset-failed)"
    except HostError as error:
        return error.first_line
    return ""


def fetch_failed_units(remote: Remote) -> tuple[str, ...]:
    """Return all failed units on the host, including unmanaged ones."""
    argv = ["systemctl", "list-units", "--state=failed", "--plain", "--no-legend", "--no-pager"]
    lines = remote.run(argv, repeat=True).stdout.decode("utf-8", "replace").splitlines()
    return tuple(line.split()[0] for line in lines if line.split())
