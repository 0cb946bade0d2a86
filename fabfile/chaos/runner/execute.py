"""Run a drill from steady state through injection and undo to its record.

The steps are: wait for steady state, start the load, arm the undo, inject the fault, wait for recovery, undo the fault,
and wait for steady state again. Finally the leadership history is checked and the verdict is decided.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from nexus_agents.protocol.objective import Objective

from ...common.errors import HostError, NexusError, RefusedError
from ...common.refusals import Refusal
from ...health.history import Trace
from ...health.postgres.members import query_members
from ...health.verify import fetch_trace
from ...session.context import Session
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from ...session.workspace.state import StateDirectory
from ..faults import catalog, postgres, targets
from ..limits import Verdict
from ..verdict.evaluate import decide_verdict, measurement_errors
from ..verdict.record import DrillRecord, RequestStats, Sample, summarize_requests
from .drivers import AutoRevertDriver, FaultDriver, ManualRecoveryDriver, PowerSwitch
from .load import ROUTE_RATE, LoadGenerator, RequestSample
from .operator_commands import OperatorCommands
from .plan import DrillPlan
from .postgres import RowWriter
from .prober import Prober
from .state import DrillRun, EventCallback
from .waits import (
    SETTLE_TIMEOUT,
    DeferredSignals,
    RequestsCallback,
    await_recovery_or_timeout,
    await_steady_state,
    await_steady_state_again,
    check_load,
    elapsed_seconds,
    require_not_held,
    watch_routes,
)

UNDO_ATTEMPTS = 3
SLOW_REQUEST_MS = 1000.0
MAX_MEASUREMENT_GAP = 20.0  # seconds; a longer gap between probes or requests invalidates the measurement


def run_drill(
    session: Session,
    plan: DrillPlan,
    power: PowerSwitch | None,
    on_event: EventCallback,
    on_requests: RequestsCallback = lambda *_: None,
    program: Sequence[str] = (),
) -> DrillRecord:
    """Run a planned drill and return its record.

    Ctrl-C, SIGTERM and SIGHUP undo the fault and give the verdict ABORTED. The undo is always attempted, and the timers
    on the hosts are the fallback.

    Args:
        program: The command line that starts `inv`, for faults with operator commands.

    Raises:
        RefusedError: The cluster is not in a steady state.
        HostError: The undo cannot be armed.
    """
    run, began_unix, reconnects_before = (
        DrillRun(session.cluster, plan, on_event, time.monotonic()),
        time.time(),
        session.reconnect_count,
    )
    managers = sorted(session.managers, key=lambda r: r.host.name in plan.target.hosts)
    target_remotes = [session[name] for name in plan.target.hosts]
    fault_id = secrets.token_hex(6)
    driver = _select_driver(session, plan, fault_id, power)
    purpose = f"drill {plan.fault.name} on {plan.target.text}"
    locked = [*managers, *(r for r in target_remotes if r not in managers)]
    with (
        # No guard: a fault may take the managers down, and its undo must run in any case.
        session.reporting_to(lambda text: run.add_event(0.0, "note", text)).cluster_lock(
            locked, purpose, guard=False
        ) as held,
        DeferredSignals() as interrupts,
        ExitStack() as stack,
    ):
        prober = Prober(managers, run.observe, plan.watch_command, [session[name] for name in plan.watched_hosts])
        run.add_event(elapsed_seconds(run), "phase", "steady state")
        prober.start()
        stack.callback(prober.stop)
        await_steady_state(run, interrupts)
        load = (
            stack.enter_context(LoadGenerator(plan.load_target, plan.load_rate, run.started_at))
            if plan.load_target
            else None
        )
        route_loads = [stack.enter_context(LoadGenerator(route, ROUTE_RATE, run.started_at)) for route in plan.routes]
        check_load(run, load, on_requests)
        for database in plan.databases:
            stack.enter_context(_writing_rows(run, session, database))
        watch_routes(run, route_loads)
        commands = OperatorCommands(run, session, program, session.cluster.state / f"drill-{fault_id}.snap", held.release)
        stack.callback(commands.clean_up)
        commands.run_before_fault()
        held.check()
        _arm(run, driver, target_remotes)
        try:
            _inject(run, driver, target_remotes, interrupts)
            await_recovery_or_timeout(run, load, prober, on_requests, interrupts)
        except HostError as error:
            run.abort_reason, run.connection_lost = error.message, True
            run.add_event(elapsed_seconds(run), "abort", error.message)
        finally:
            if run.fault_at_s is not None and (plan.fault.injected_by == "wipe" or not run.abort_reason):
                commands.run_after_fault()
            _undo(run, driver, target_remotes)
            # The undo used every connection again. If none had been lost, the abort had another cause.
            run.connection_lost = run.connection_lost and (
                session.reconnect_count > reconnects_before or any(r.is_disconnected for r in target_remotes)
            )
        await_steady_state_again(run, load, prober, on_requests, interrupts)
        for generator in filter(None, (load, *route_loads)):
            generator.stop()
    return build_record(run, session, began_unix, prober.error, list(load.samples) if load else [], reconnects_before)


@contextmanager
def _writing_rows(run: DrillRun, session: Session, database: str) -> Iterator[None]:
    """Write rows from a member outside the target. Raises RefusedError if the database has changed since the plan."""
    plan, members = run.plan, run.plan.databases[database]
    if database in plan.failovers:
        leader = postgres.require_leader(query_members(session, [member.spec for member in members]))
        if leader.name != postgres.require_leader(members).name:
            raise RefusedError(Refusal.CONCURRENT_CHANGE, f"{leader.name} has become the leader", "run the drill again")
    client = next(member for member in members if member.is_ready and member.host not in plan.target.hosts)
    run.add_event(elapsed_seconds(run), "phase", f"writing rows to {database}")
    with RowWriter(session, client, plan.ttl + 2 * SETTLE_TIMEOUT, partial(run.observe_rows, database)) as writer:
        yield
        run.add_event(elapsed_seconds(run), "phase", f"counting rows in {database}")
    if writer.error:
        run.add_event(elapsed_seconds(run), "note", f"{writer.error}; drop the database {writer.scratch} if it still exists")


def _select_driver(session: Session, plan: DrillPlan, fault_id: str, power: PowerSwitch | None) -> FaultDriver:
    if plan.fault.injected_by == "script":
        return AutoRevertDriver(fault_id, plan.fault.name, plan.ttl, power)
    return ManualRecoveryDriver(
        StateDirectory(session.cluster.state).cluster_id if plan.fault.injected_by == "wipe" else None
    )


def _arm(run: DrillRun, driver: FaultDriver, target_remotes: Sequence[Remote]) -> None:
    """Arm the undo on all target hosts, or on none if one fails."""
    plan = run.plan
    run.add_event(elapsed_seconds(run), "phase", "arming the undo")

    def arm(remote: Remote) -> None:
        peers = targets.peer_addresses(plan.fault, remote.host.name, plan.target, run.cluster, plan.addresses)
        driver.arm(remote, catalog.script_arguments(plan.fault, plan.values, plan.target.instance, peers))

    _, errors = for_each_host(target_remotes, arm)
    if errors:
        for_each_host(target_remotes, driver.revert)
        raise errors[0]


def _inject(run: DrillRun, driver: FaultDriver, target_remotes: Sequence[Remote], interrupts: DeferredSignals) -> None:
    if interrupts.cause:
        return
    require_not_held(run)
    run.add_event(elapsed_seconds(run), "phase", "fault")
    run.mark_injected(elapsed_seconds(run))
    effects, errors = for_each_host(target_remotes, driver.inject)
    for host, text in effects.items():
        if text:
            run.add_event(elapsed_seconds(run), "note", f"{host}: {text}")
    if errors:
        raise errors[0]


def _undo(run: DrillRun, driver: FaultDriver, target_remotes: Sequence[Remote]) -> None:
    """Undo the fault with retries, and report a persistent failure prominently."""
    run.add_event(elapsed_seconds(run), "phase", "healing")
    for _ in range(UNDO_ATTEMPTS):
        _, errors = for_each_host(target_remotes, driver.revert)
        if not errors:
            if run.healed_at_s is None:
                run.mark_healed(elapsed_seconds(run))
            return
        time.sleep(1.0)
    run.problems += [f"the undo failed on {error.host}: {error.message}" for error in errors]
    for error in errors:
        run.add_event(elapsed_seconds(run), "abort", f"THE UNDO FAILED on {error.host}: {error.message}. Run inv chaos.heal")


def build_record(
    run: DrillRun,
    session: Session,
    began_unix: float,
    prober_error: str,
    request_samples: Sequence[RequestSample],
    reconnects_before: int = 0,
) -> DrillRecord:
    """Check the leadership history, decide the verdict and build the record.

    Args:
        began_unix: The start of the drill in Unix seconds.
        reconnects_before: The session's reconnect count at the start of the drill.
    """
    plan, expectation = run.plan, run.plan.expectation
    ordered = sorted(request_samples, key=lambda s: s.due_s)
    samples = tuple(Sample(round(s.due_s, 3), round(s.ms, 1), s.ok) for s in ordered)
    requests = summarize_requests(samples, SLOW_REQUEST_MS)
    trace, findings, history_error = None, None, ""
    if run.fault_at_s is not None:
        affects_managers = targets.affects_managers(plan.fault, plan.target, run.cluster)
        trace, findings, history_error = _check_primary_history(session, run, all_actions=affects_managers)
        if not affects_managers:
            history_error = ""  # this fault causes no election, so its measurements are valid without the history
    verdict, reason = _final_verdict(run, requests, samples, findings, [e for e in (prober_error, history_error) if e])
    return DrillRecord(
        plan.fault.name,
        verdict,
        began_unix,
        plan.target.text,
        plan.target.hosts,
        run.cluster.name,
        reason,
        expectation.guarantee,
        None if expectation.detection == "none" else run.detected_s,
        run.recovered_s,
        run.error_s,
        float(plan.ttl),
        run.fault_at_s,
        run.healed_at_s,
        requests,
        tuple(run.primaries),
        findings,
        tuple(sorted(run.events, key=lambda m: m.at_s)),
        samples,
        plan.force_reason,
        plan.consul_version,
        bool(plan.hold),
        trace,
        session.reconnect_count - reconnects_before,
        run.connection_lost,
        _load_objective(run),
        guarantee_key=expectation.key,
        rows=run.rows,
        routes=tuple(target.route for target in run.route_samples),
        outages=run.outages,
        protects_writes=plan.protects_writes,
    )


def _load_objective(run: DrillRun) -> Objective | None:
    return run.plan.load_target.slo if run.plan.load_target else None


def _final_verdict(
    run: DrillRun,
    requests: RequestStats,
    samples: Sequence[Sample],
    findings: tuple[str, ...] | None,
    known_errors: Sequence[str],
) -> tuple[Verdict, str]:
    """Decide the verdict. In order of precedence: lost rows, history violations, outages, problems, an abort, limits."""
    probe_times = [o.requested_at - run.started_at for o in run.observations]
    errors = measurement_errors(
        samples,
        probe_times,
        began_s=run.fault_at_s or 0.0,
        ended_s=run.healed_at_s or probe_times[-1],
        max_gap_s=MAX_MEASUREMENT_GAP,
        load_requested=run.plan.load_target is not None,
    )
    verdict, reason = decide_verdict(
        run.plan.expectation.guarantee,
        detected_s=run.detected_s,
        recovered_s=run.recovered_s,
        error_s=run.error_s,
        requests=requests,
        leadership_violations=findings,
        measurement_errors=[*known_errors, *errors],
        objective=_load_objective(run),
        rows=run.rows,
        outages=run.outages,
    )
    problems = "; ".join([*run.problems, *run.late_request_problems(samples)])
    has_outage = verdict == "FAIL" and any(outage.is_violation for outage in run.outages)
    if findings or has_outage or (run.rows and run.rows.missing):
        return verdict, f"{reason} {problems}".rstrip()
    if problems:
        return "FAIL", f"{problems[:1].upper()}{problems[1:]}."
    if run.abort_reason:
        return "ABORTED", f"{run.abort_reason[:1].upper()}{run.abort_reason[1:]}."
    return verdict, reason


def _check_primary_history(
    session: Session, run: DrillRun, all_actions: bool
) -> tuple[Trace | None, tuple[str, ...] | None, str]:
    """Check the leadership history since the epoch in which the drill started.

    Args:
        all_actions: Check all actions stored in Consul, including those from before the drill.

    Returns:
        The trace, its violations and an empty string; or None, None and the reason why it could not be read.
    """
    try:
        trace = fetch_trace(session)
    except NexusError as error:
        return None, None, f"reading the leadership history failed: {error}"
    drill_trace = trace.since_epoch(run.primaries[0].epoch) if run.primaries else trace
    checked = replace(drill_trace, actions=trace.actions) if all_actions else drill_trace
    return drill_trace, tuple(finding.text for finding in checked.violations()), ""
