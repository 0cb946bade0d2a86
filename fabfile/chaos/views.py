"""Print drill plans and results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.table import Table
from rich.text import Text

from nexus_agents.protocol.codec import to_data

from ..common.paths import validate_output_path
from ..config.placement.outages import Effect, describe_impacts
from ..session.console.output import print_json, print_message, substitute_program_name
from ..session.console.terminal import create_console
from .faults.standbys import describe_possible_loss
from .report.junit import render_junit
from .report.terminal import render_summary
from .runner.load import ROUTE_RATE
from .runner.plan import DrillPlan
from .verdict.record import DrillRecord

EXIT_PASSED = 0
EXIT_FAILED = 1
EXIT_NO_VERDICT = 3  # UNKNOWN or ABORTED: the drill proves nothing about the cluster


def plan_lines(plan: DrillPlan) -> Iterator[tuple[str, str]]:
    """Yield the (label, text) rows that describe the plan. Upper-case labels are warnings."""
    values = ", ".join(f"{name} {value}" for name, value in plan.values.items())
    yield "drill", plan.fault.name + (f" ({values})" if values else "")
    yield "action", plan.fault.description
    yield "target", plan.target.text
    if plan.unmanaged_containers:
        yield "ALSO STOPS", f"{', '.join(plan.unmanaged_containers)}: not managed by Nexus Ops; restarted by the undo"
    yield from _impact_lines(plan)
    if plan.protects_writes is not None:
        label, state = ("writes", "protected") if plan.protects_writes else ("WRITES", "not protected")
        yield label, f"{state}: a takeover can lose {describe_possible_loss(plan.protects_writes)}"
    if plan.ineligible_services:
        yield "ineligible", "; ".join(plan.ineligible_services)
    duration = f"{plan.hold} s" if plan.hold else "until the cluster recovers, or three times the guaranteed time"
    if plan.fault.publishes_version:
        duration = f"until shortly after the revert, at most {duration}"
    if plan.hold and (plan.routes or plan.databases):
        duration += ", or longer to measure an outage"
    if plan.fault.injected_by == "script":
        yield "duration", f"{duration}; the host undoes the fault automatically after {plan.ttl} s"
    yield from (("first", f"inv {_format_command(argv, plan)}") for argv in plan.fault.commands_before)
    yield from (("runs", f"inv {_format_command(argv, plan)}") for argv in plan.fault.commands)
    if plan.fault.injected_by == "wipe":
        yield "NO UNDO", "only these commands recover the cluster. If the drill is interrupted, run them manually"
    yield "guarantee", plan.expectation.guarantee.text
    if load := plan.load_target:
        yield "requests", f"{plan.load_rate} per second to https://{load.route.removesuffix('/')} at {load.address}"
        if load.slo:
            yield "objective", load.slo.description
    elif not plan.routes:
        yield "requests", f"none: {plan.no_load_reason}"
    if plan.routes:
        yield "routes", f"{len(plan.routes)}, with {ROUTE_RATE} request per second each"
    if plan.databases:
        yield "rows", f"written to a scratch database in {', '.join(plan.databases)}, and counted"
    if plan.refusal_reasons:
        yield "FORCED", f"{' '.join(plan.refusal_reasons)} Reason: {plan.force_reason}"


def _impact_lines(plan: DrillPlan) -> Iterator[tuple[str, str]]:
    if plan.failover_s:
        labels = {Effect.DOWN: "DOWNTIME", Effect.FAILOVER: "FAILOVER", Effect.DEGRADED: "degraded"}
        yield from ((labels[impact.effect], text) for text, impact in describe_impacts(plan.outage.impacts))
        others = f"other services keep serving; a failover takes at most {plan.failover_s:g} s"
        yield "prediction", others if plan.outage.impacts else "all services keep serving"
        return
    if plan.stopped_services:
        yield "DOWNTIME", f"{', '.join(plan.stopped_services)}: the data is on {', '.join(plan.target.hosts)}"
    if plan.failovers:
        yield "FAILOVER", f"{', '.join(plan.failovers)}: queries fail until a standby has taken over"


def _format_command(argv: Sequence[str], plan: DrillPlan) -> str:
    """Format an operator command, with placeholders for the values that are not known yet."""
    placeholders = {"{hosts}": ",".join(plan.target.hosts), "{file}": "FILE"}
    return " ".join(placeholders.get(argument, argument) for argument in argv).removeprefix("-")


def plan_json(plan: DrillPlan) -> dict[str, Any]:
    """Return the plan for `--json`."""
    return {
        "drill": plan.fault.name,
        "target": plan.target.text,
        "hosts": plan.target.hosts,
        "service": plan.target.service,
        "arguments": dict(plan.values),
        "detection": plan.expectation.detection,
        "guarantee": plan.expectation.guarantee.text,
        "hold_s": plan.hold,
        "ttl_s": plan.ttl,
        "load": plan.load_target.domain if plan.load_target else None,
        "load_rate": plan.load_rate if plan.load_target else 0,
        "unmanaged_containers": list(plan.unmanaged_containers),
        "stopped_services": list(plan.stopped_services),
        "failovers": list(plan.failovers),
        "protects_writes": plan.protects_writes,
        "prediction": plan.outage.json() if plan.failover_s else None,
        "routes": [target.route for target in plan.routes],
        "databases": list(plan.databases),
        "ineligible_services": list(plan.ineligible_services),
        "refusal_reasons": list(plan.refusal_reasons),
        "force_reason": plan.force_reason,
        "commands": [f"inv {_format_command(argv, plan)}" for argv in (*plan.fault.commands_before, *plan.fault.commands)],
    }


def show_plan(plan: DrillPlan, stderr: bool = True) -> None:
    """Print the plan as a table."""
    show_rows(plan_lines(plan), stderr)


def show_rows(rows: Iterable[tuple[str, str]], stderr: bool) -> None:
    """Print (label, text) rows, and highlight upper-case labels as warnings."""
    grid = Table.grid(padding=(0, 2, 0, 0))
    for name, text in rows:
        grid.add_row(Text(name, "bold red" if name.isupper() else "dim"), Text(substitute_program_name(text)))
    create_console(stderr).print(grid)


def show_record(record: DrillRecord, history: Sequence[DrillRecord], page: Path | None) -> None:
    """Print the summary of a drill. `history` holds the saved records of any drill."""
    create_console().print(render_summary(record, history, page))


def record_json(record: DrillRecord, page: Path | None) -> dict[str, Any]:
    """Return the record for `--json`, without the individual requests, which are only in its file."""
    values = {key: value for key, value in to_data(record).items() if key != "samples"}
    return {**values, "report": str(page) if page else None}


def print_records(records: Sequence[tuple[DrillRecord, Path | None]]) -> None:
    """Print drill records as JSON. Each is paired with the path of its HTML report, if it has one."""
    print_json([record_json(record, page) for record, page in records])


def write_junit(path: str, records: Sequence[DrillRecord]) -> None:
    """Write the records as JUnit XML. Does nothing if `path` is empty."""
    if path:
        Path(path).write_text(render_junit(records))
        print_message(f"JUnit: {path}")


def check_junit_path(path: str) -> None:
    """Validate the `--junit` path up front, so that a drill does not run only to lose its result."""
    if path:
        validate_output_path("--junit", path)


def drill_exit_code(records: Sequence[DrillRecord]) -> int:
    """Return the exit code of the worst result: FAIL, then no verdict. If all drills were skipped, there is no verdict."""
    verdicts = {record.verdict for record in records}
    if "FAIL" in verdicts:
        return EXIT_FAILED
    return EXIT_NO_VERDICT if verdicts & {"UNKNOWN", "ABORTED"} or "PASS" not in verdicts else EXIT_PASSED
