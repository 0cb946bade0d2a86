"""Preview or run a series of drills and summarize the results."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from ..common.errors import HostError, InputError, LockBusyError, NexusError, RefusedError
from ..session.console.output import print_json, print_message, print_table
from ..session.console.terminal import create_console
from ..session.context import Session
from . import operations, views
from .faults.schedule import ScheduledDrill
from .limits import Verdict
from .report import files
from .report.terminal import render_runs_table
from .runner.drivers import FaultUnsupportedError
from .runner.plan import DrillPlan, DrillRequest
from .runner.preflight import wait_until_settled
from .verdict.record import DrillRecord
from .verdict.soak import RECOVERY_COLUMNS, summarize_soak

SETTLE_TIMEOUT = 180.0  # seconds to wait between drills for all voters to return


def preview_gameday(session: Session, schedule: Sequence[ScheduledDrill], json: bool) -> None:
    """Print each drill's target and guarantee, or why it would be skipped. Changes nothing."""
    rows = []
    for scheduled in schedule:
        try:
            request = DrillRequest(scheduled.target, scheduled.values)
            plan = operations.prepare_drill(session, scheduled.fault, request).plan
            rows.append((scheduled.title, _describe_impact(plan), plan.expectation.guarantee.text))
        except (InputError, RefusedError, HostError) as error:
            rows.append((scheduled.title, "skipped", error.message))
    if json:
        print_json([{"drill": drill, "target": target, "guarantee": guarantee} for drill, target, guarantee in rows])
    else:
        print_table(("drill", "target", "guarantee"), rows)


def _describe_impact(plan: DrillPlan) -> str:
    """Describe the target, and the unmanaged containers, stateful services and databases that it interrupts."""
    containers = f"; also stops {', '.join(plan.unmanaged_containers)}" if plan.unmanaged_containers else ""
    downtime = f"; down during the drill: {', '.join(plan.down_services)}" if plan.down_services else ""
    failovers = f"; fails over: {', '.join(plan.failovers)}" if plan.failovers else ""
    return f"{plan.target.text}{containers}{downtime}{failovers}"


def run_gameday(session: Session, schedule: Sequence[ScheduledDrill], load: bool) -> tuple[list[DrillRecord], Path]:
    """Run the drills in order, and return their records and the path of the report.

    A drill that does not apply to the cluster is SKIPPED. If a drill is aborted or leaves the cluster unsteady, the
    remaining drills are not run and are UNKNOWN. A lost SSH connection does not end the gameday: the next drill reconnects.
    """
    records: list[DrillRecord] = []
    stop_reason = ""
    for number, scheduled in enumerate(schedule, 1):
        print_message(f"\n{number} of {len(schedule)}: {scheduled.title}")
        if stop_reason:
            record = _not_run_record(session, scheduled, f"not run: {stop_reason}", "UNKNOWN")
        else:
            record = _run_scheduled(session, scheduled, load)
        records.append(record)
        stop_reason = stop_reason or _stop_reason(session, record)
        print_message(f"{record.verdict}: {record.message}")
    return records, files.save_gameday(operations.records_directory(session.cluster), records)


def _run_scheduled(session: Session, scheduled: ScheduledDrill, load: bool) -> DrillRecord:
    request, reconnects_before = DrillRequest(scheduled.target, scheduled.values, load=load), session.reconnect_count
    try:
        prepared = operations.prepare_drill(session, scheduled.fault, request)
    except (InputError, RefusedError) as error:
        return _not_run_record(session, scheduled, error.message)
    except HostError as error:
        return _not_run_record(session, scheduled, error.message, "UNKNOWN", session.reconnect_count - reconnects_before)
    if prepared.plan.unmanaged_containers:
        print_message(
            f"also stops {', '.join(prepared.plan.unmanaged_containers)}: not managed by Nexus Ops; restarted by the undo"
        )
    if prepared.plan.down_services:
        print_message(f"down during the drill: {', '.join(prepared.plan.down_services)}")
    try:
        return operations.run_prepared_drill(session, prepared)[0]
    except FaultUnsupportedError as error:
        return _not_run_record(session, scheduled, error.message)
    except (RefusedError, HostError, LockBusyError) as error:
        return _not_run_record(session, scheduled, error.message, "UNKNOWN", session.reconnect_count - reconnects_before)


def _stop_reason(session: Session, record: DrillRecord) -> str:
    """Return why no further drill may start, or an empty string to continue."""
    if record.verdict == "ABORTED" and not record.connection_lost:
        return f"the earlier drill {record.drill} was aborted"
    if record.verdict == "SKIPPED":
        return ""
    try:
        problems = wait_until_settled(session, SETTLE_TIMEOUT)
    except NexusError as error:
        problems = (error.message,)
    return f"not steady {SETTLE_TIMEOUT:.0f} s after {record.drill}: {'; '.join(problems)}" if problems else ""


def _not_run_record(
    session: Session, scheduled: ScheduledDrill, reason: str, verdict: Verdict = "SKIPPED", reconnects: int = 0
) -> DrillRecord:
    sentence, cluster = " ".join(reason.split()), session.cluster.name
    return DrillRecord(
        scheduled.fault, verdict, time.time(), scheduled.target, cluster=cluster, message=sentence, reconnects=reconnects
    )


def show_gameday(records: Sequence[DrillRecord], page: Path, json: bool) -> None:
    """Print the results of a gameday, its summary and the path of its report."""
    soak = summarize_soak(records)
    if json:
        print_json({"summary": soak.to_json(), "drills": [views.record_json(record, page) for record in records]})
        return
    create_console().print(render_runs_table(records))
    for record in records:
        if record.verdict in ("FAIL", "UNKNOWN", "ABORTED"):
            print(f"{record.verdict} {record.drill}: {record.message}")
    if len(soak.times) < len(records):  # some drill was run more than once
        print()
        print_table(RECOVERY_COLUMNS, [row.cells for row in soak.times])
    print()
    for line in soak.lines:
        print(line)
    print(f"report: {page}")


def gameday_exit_code(records: Sequence[DrillRecord]) -> int:
    """Return the drills' exit code, or the failure code if their merged trace violates a guarantee."""
    return views.EXIT_FAILED if summarize_soak(records).findings else views.drill_exit_code(records)
