"""Prepare and run a drill."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from nexus_agents.protocol.timing import TimingProfile

from ..common.errors import InputError, RefusedError
from ..common.refusals import Refusal
from ..config.model.cluster import Cluster
from ..lab.power import find_power_switch
from ..session.console.command import self_argv
from ..session.console.output import print_message
from ..session.context import Session
from ..session.network.timing import choose_profile
from .faults.catalog import get_fault
from .faults.guarantees import GUARANTEES, tighten_guarantees
from .limits import DrillGuarantee, guarantee_for
from .report import files
from .report.live import LiveView
from .runner.drivers import PowerSwitch
from .runner.execute import run_drill
from .runner.plan import DrillPlan, DrillRequest, plan_drill
from .runner.preflight import list_unmanaged_containers, read_cluster_state, refuse_container_data_loss
from .verdict.evaluate import outage_hint
from .verdict.record import DrillRecord


@dataclass(frozen=True, slots=True)
class PreparedDrill:
    """A drill that is ready to run. `power` is set if the fault powers a host off."""

    plan: DrillPlan
    power: PowerSwitch | None


def prepare_drill(session: Session, name: str, request: DrillRequest) -> PreparedDrill:
    """Read the cluster's state and plan the drill. Changes nothing.

    Raises:
        InputError: The fault, target or an argument is invalid.
        RefusedError: The drill cannot run safely on this cluster.
    """
    fault, state = get_fault(name), read_cluster_state(session)
    plan = plan_drill(fault, request, state, cluster_guarantees(session.cluster, state.timing))
    if not request.force:
        refuse_container_data_loss(session, plan, state.services_health.workload)
    if plan.fault.stops_containers:
        plan = replace(plan, unmanaged_containers=list_unmanaged_containers([session[host] for host in plan.target.hosts]))
    return PreparedDrill(plan, _require_power_switch(plan, session.cluster))


def cluster_guarantees(cluster: Cluster, timing: TimingProfile | None = None) -> Mapping[str, DrillGuarantee]:
    """Return the guarantee table with the stricter limits from hosts.yml applied.

    Args:
        timing: The deployed profile. The default is the one that hosts.yml sets, or LAN.
    """
    timing = timing or choose_profile(cluster, None, ())
    table = {key: guarantee_for(key, guarantee, timing) for key, guarantee in GUARANTEES.items()}
    try:
        return tighten_guarantees(table, cluster.guarantees)
    except InputError as error:
        raise InputError([f"{cluster.source.name}: {problem}" for problem in error.problems], error.hint or "") from None


def _require_power_switch(plan: DrillPlan, cluster: Cluster) -> PowerSwitch | None:
    """Return the power switch if the plan needs one. Raises RefusedError if the target has none."""
    if not plan.cuts_power:
        return None
    power = find_power_switch([(name, cluster.host(name).ssh) for name in plan.target.hosts])
    if power is None:
        raise RefusedError(
            Refusal.NOT_CONFIGURED,
            f"cannot power off {', '.join(plan.target.hosts)}: there is no way to restore the power",
            f"on a server: {plan.fault.no_power_switch_hint}",
        )
    return power


def run_prepared_drill(session: Session, drill: PreparedDrill) -> tuple[DrillRecord, Path]:
    """Run the drill with live progress on stderr, save its record, and return the record and the report's path."""
    title = f"{drill.plan.fault.name} on {drill.plan.target.text}"
    with LiveView(title, sys.stderr.isatty()) as view:
        record = run_drill(session, drill.plan, drill.power, view.show_event, view.show_requests, self_argv())
    if hint := outage_hint(record.outages):
        print_message(f"hint: {hint}")
    return record, files.save_record(records_directory(session.cluster), record)


def records_directory(cluster: Cluster) -> Path:
    """Return the directory that stores drill records and reports."""
    return cluster.state / "drills"
