"""The `chaos.*` commands: list, hold, unhold, heal, report, gameday, restore-volume, and one command per fault."""

from __future__ import annotations

import inspect
import webbrowser
from collections.abc import Callable
from typing import Any

from invoke.collection import Collection
from invoke.context import Context
from invoke.exceptions import Exit

from ..common.errors import InputError
from ..config.model.cluster import ROLES, Cluster
from ..lab.power import find_power_switch, is_lab_node
from ..session.console.audit_hooks import record_change_start
from ..session.console.command import command
from ..session.console.inputs import load_inventory
from ..session.console.names import resolve_service
from ..session.console.options import parse_comma_list
from ..session.console.output import confirm, print_errors, print_json, print_message, substitute_program_name
from ..session.console.terminal import create_console
from ..session.context import Session
from ..storage.volumes.commands import load_volume, open_context
from . import operations, restore_drill, store, views
from .faults.catalog import ALL_FAULTS, get_fault
from .faults.guarantees import GUARANTEES
from .faults.model import TARGET_FORMS, Fault
from .faults.schedule import repeat_per_host, select_drills
from .gameday import gameday_exit_code, preview_gameday, run_gameday, show_gameday
from .report import files
from .report.explain import fault_json, show_faults
from .report.terminal import render_runs_table
from .runner.drivers import revert_leftover_faults
from .runner.load import DEFAULT_RATE
from .runner.plan import DrillRequest

DRILL_HELP = {
    "ttl": "seconds until the host undoes the fault automatically",
    "dry_run": "show the target and the guarantee without running the drill",
    "force": "run even if the quorum or the last instance would be lost; give a reason, which is saved in the report",
    "no_load": "do not send requests",
    "rate": "requests per second (default: 20); half of them use keep-alive connections",
    "junit": "write the result to this file as JUnit XML",
}
# The options that every fault command has, with their defaults.
_DRILL_OPTIONS: dict[str, str | bool] = {
    "target": "",
    "ttl": "",
    "dry_run": False,
    "force": "",
    "no_load": False,
    "rate": "",
    "yes": False,
    "json": False,
    "junit": "",
    "inventory_": "",
    "debug": False,
}


@command(
    name="list",
    help={
        "drill": "show only this drill",
        "inventory_": "show the guarantees of this inventory (default: the built-in ones)",
    },
)
def list_(c: Context, drill: str = "", json: bool = False, inventory_: str = "", debug: bool = False) -> None:
    """Describe each drill: what it does, what it measures, its guarantee and its possible targets."""
    faults = [get_fault(drill)] if drill else list(ALL_FAULTS.values())
    table = operations.cluster_guarantees(load_inventory(inventory_)) if inventory_ else GUARANTEES
    if json:
        print_json([fault_json(fault, table) for fault in faults])
    else:
        show_faults(faults, table, create_console())
        if not drill:
            print(substitute_program_name("To test a backup: inv chaos.restore-volume NAME"))


@command(positional=["reason"], help={"reason": "shown to other operators by status and by every refused drill"})
def hold(c: Context, reason: str, inventory_: str = "", debug: bool = False) -> None:
    """Block all drills, for all operators, until chaos.unhold. Each drill checks this before it injects a fault."""
    if not reason.strip():
        raise InputError(["REASON must not be empty: other operators will see it"], "inv chaos.hold 'a launch until Friday'")
    with Session(load_inventory(inventory_), changes=True) as session:
        record_change_start("block all drills")
        print_message(f"{store.hold_drills(session, reason.strip())}; to allow them again: inv chaos.unhold")
        print_message("a drill that has already injected its fault runs to completion; inv chaos.heal ends it")


@command()
def unhold(c: Context, inventory_: str = "", debug: bool = False) -> None:
    """Allow drills to run again."""
    with Session(load_inventory(inventory_), changes=True) as session:
        record_change_start("allow drills again")
        previous_hold = store.unhold_drills(session)
    print_message(f"drills are allowed again; previously: {previous_hold}" if previous_hold else "drills were not on hold")


@command()
def heal(c: Context, inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """Find and undo leftover faults on all hosts. This also ends a running drill. Safe to re-run."""
    cluster = load_inventory(inventory_)
    nodes = [(h.name, h.ssh) for h in cluster.hosts if is_lab_node(h.ssh)]
    with Session(cluster) as session:
        record_change_start("undo leftover faults")
        undone, errors = revert_leftover_faults(session, find_power_switch(nodes) if nodes else None, print_message)
    if json:
        print_json({"undone": [f"{host}: {fault}" for host, fault in undone], "failed": [e.message for e in errors]})
    print_errors(*errors)
    if errors:
        raise Exit(code=1)
    print_message(
        f"undone: {len(undone)}" if undone else f"no leftover faults on the {len(cluster.hosts)} hosts of {cluster.name}"
    )


@command(
    help={
        "drill": "show only this drill, with the details of its last run",
        "last": "number of runs to list (default: 20; 0: all)",
        "open_": "open the newest report in a browser",
        "junit": DRILL_HELP["junit"],
    },
)
def report(
    c: Context,
    drill: str = "",
    last: int = 20,
    open_: bool = False,
    json: bool = False,
    junit: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """List past drills, newest last. With --drill, compare its last run with earlier ones."""
    cluster = load_inventory(inventory_)
    directory = operations.records_directory(cluster)
    views.check_junit_path(junit)
    drill = get_fault(drill).name if drill else ""
    history = files.load_records(directory, drill or None, max(last, files.COMPARED_RUNS + 1) if last else None)
    pages = [(record, path.with_suffix(".html")) for path, record in history[-last:]]
    views.write_junit(junit, [record for record, _ in pages])
    if json:
        views.print_records(pages)
        return
    create_console().print(render_runs_table([record for record, _ in pages]))
    if not history:
        print_message("next: inv chaos.list, inv chaos.kill-service --dry-run")
    elif drill:
        print()
        views.show_record(pages[-1][0], [r for _, r in history], pages[-1][1])
    else:
        print(f"newest: {files.newest_page(directory, pages[-1][1])}")
    if history and open_:
        webbrowser.open(files.newest_page(directory, pages[-1][1]).as_uri())


@command(
    help={
        "only": "run only these drills (comma-separated)",
        "skip": "skip these drills (comma-separated)",
        "repeat": "number of rounds (default: 1)",
        "each": "run on each host of this role in turn, such as worker",
        "dry_run": "show each drill's target, or why it would be skipped",
        "no_load": DRILL_HELP["no_load"],
        "junit": DRILL_HELP["junit"],
    },
)
def gameday(
    c: Context,
    only: str = "",
    skip: str = "",
    repeat: int = 1,
    each: str = "",
    dry_run: bool = False,
    no_load: bool = False,
    yes: bool = False,
    json: bool = False,
    junit: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Run all applicable drills in sequence, waiting for steady state between them, and write one report."""
    cluster = load_inventory(inventory_)
    views.check_junit_path(junit)
    schedule = select_drills(parse_comma_list("--only", only), parse_comma_list("--skip", skip), repeat)
    if each:
        schedule = repeat_per_host(schedule, _hosts_with_role(cluster, each)) * repeat
    with Session(cluster, changes=not dry_run) as session:
        if dry_run:
            preview_gameday(session, schedule, json)
            return
        confirm(f"Run {len(schedule)} drills on {cluster.name}, one after another?", yes)
        records, page = run_gameday(session, schedule, not no_load)
    show_gameday(records, page, json)
    views.write_junit(junit, records)
    if code := gameday_exit_code(records):
        raise Exit(code=code)


@command(
    name="restore-volume",
    positional=["name"],
    help={
        "name": "the volume, as shown by volume.list",
        "host": "the worker that runs the copy (default: one that does not hold the volume, if possible)",
        "from_": "use only this entry of `backups` in hosts.yml (default: the one with the newest backup)",
        "dry_run": "show the backup, the worker and the check without running the drill",
        "junit": DRILL_HELP["junit"],
    },
)
def restore_volume(
    c: Context,
    name: str,
    host: str = "",
    from_: str = "",
    dry_run: bool = False,
    yes: bool = False,
    json: bool = False,
    junit: str = "",
    env: str = "",
    inventory_: str = "",
    debug: bool = False,
) -> None:
    """Restore a volume's newest backup into an isolated copy of its service, and run the service's check.

    The copy has no network, and is deleted afterwards. The running service and its data are not touched.
    A database with continuous backups is restored twice: to its newest recovery point, and from its newest dump.
    """
    views.check_junit_path(junit)
    cluster, name = load_volume(inventory_, name, env)
    with open_context(cluster, f"chaos.restore-volume {name}", name, changes=not dry_run) as context:
        plans = restore_drill.prepare(context, name, host=host, destination=from_)
        if dry_run and json:
            print_json(restore_drill.combined_json([plan.json() for plan in plans]))
        else:
            views.show_rows([row for plan in plans for row in plan.rows()], stderr=not dry_run)
        if dry_run:
            return
        confirm(f"Run this drill on {cluster.name}?", yes)
        results = [restore_drill.run(context, plan) for plan in plans]
    records = [restore_drill.to_record(plan, result, cluster.name) for plan, result in zip(plans, results, strict=True)]
    if json:
        print_json(restore_drill.combined_json(list(map(restore_drill.result_json, plans, results, records, strict=True))))
    if restore_drill.is_only_a_risk(results):
        print_message(f"warning: only the continuous backup restores {records.pop().message}")
    for record in () if json else records:
        print(f"{record.verdict}  {record.message}")
    views.write_junit(junit, records)
    if code := views.drill_exit_code(records):
        print_message("hint: see docs/guides/backups.md#test-that-backups-restore")
        raise Exit(code=code)


def _hosts_with_role(cluster: Cluster, role: str) -> list[str]:
    hosts = [h.name for h in cluster.hosts if role in h.roles]
    if not hosts:
        raise InputError([f"--each {role}: no host has that role"], f"valid roles: {', '.join(ROLES)}")
    return hosts


def build_chaos_collection() -> Collection:
    """Build the `chaos` command namespace."""
    namespace = Collection("chaos")
    fixed_tasks = (list_, hold, unhold, heal, report, gameday, restore_volume)
    tasks: list[Callable[..., Any]] = [*fixed_tasks, *(make_fault_task(fault) for fault in ALL_FAULTS.values())]
    for task in tasks:
        namespace.add_task(task)  # type: ignore[arg-type]
    return namespace


def make_fault_task(fault: Fault) -> Any:
    """Generate the command for a fault. Each of the fault's arguments becomes an option."""
    arguments = {a.name.replace("-", "_"): a for a in fault.arguments}

    def body(c: Context, **options: Any) -> None:
        values = {a.name: str(options[name]) for name, a in arguments.items()}
        _run_drill_command(fault, values, options)

    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    defaults: dict[str, str | bool] = {**{name: a.default for name, a in arguments.items()}, **_DRILL_OPTIONS}
    if "service" in fault.target_kinds:
        defaults["env"] = ""
    parameters = [inspect.Parameter(name, kind, default=default) for name, default in defaults.items()]
    body.__signature__ = inspect.Signature([inspect.Parameter("c", kind), *parameters])  # type: ignore[attr-defined]
    body.__name__ = fault.name.replace("-", "_")
    summary = f"Run a drill that {fault.description[0].lower()}{fault.description[1:]}"
    body.__doc__ = f"{summary}\n\nTo see the guarantee: inv chaos.list --drill {fault.name}"
    argument_help = {name: f"{a.description} (default: {a.default}); must be {a.expected}" for name, a in arguments.items()}
    forms = {**TARGET_FORMS, "one": "one (chosen automatically)"}
    targets = ", ".join(forms.get(kind, kind) for kind in fault.target_kinds)
    target_help = f"where to inject the fault: {targets} (default: {fault.default_target})"
    return command(name=fault.name, help={**DRILL_HELP, **argument_help, "target": target_help})(body)


def _run_drill_command(fault: Fault, values: dict[str, str], options: dict[str, Any]) -> None:
    cluster = load_inventory(options["inventory_"])
    views.check_junit_path(options["junit"])
    request = DrillRequest(
        _qualify_target(cluster, options["target"], options.get("env", "")),
        values,
        _parse_positive_int("ttl", "seconds", options["ttl"]),
        options["force"].strip(),
        not options["no_load"],
        _parse_positive_int("rate", "requests per second", options["rate"]) or DEFAULT_RATE,
    )
    with Session(cluster, changes=not options["dry_run"]) as session:
        prepared = operations.prepare_drill(session, fault.name, request)
        if options["dry_run"]:
            if options["json"]:
                print_json(views.plan_json(prepared.plan))
            else:
                views.show_plan(prepared.plan, stderr=False)
            return
        views.show_plan(prepared.plan)
        confirm(f"Run this drill on {cluster.name}?", options["yes"])
        record, page = operations.run_prepared_drill(session, prepared)
    if options["json"]:
        print_json(views.record_json(record, page))
    else:
        history = files.load_records(operations.records_directory(cluster), record.drill, files.COMPARED_RUNS + 1)
        views.show_record(record, [r for _, r in history], page)
    views.write_junit(options["junit"], [record])
    if code := views.drill_exit_code([record]):
        raise Exit(code=code)


def _qualify_target(cluster: Cluster, target: str, env: str) -> str:
    """Resolve the name in `service:NAME@HOST`. Other targets are not specific to an application."""
    kind, _, rest = target.partition(":")
    if kind != "service":
        if env:
            raise InputError(["--env: requires --target service:NAME"], "other targets are chosen from all applications")
        return target
    name, separator, host = rest.partition("@")
    return f"service:{resolve_service(cluster, name, env)}{separator}{host}"


def _parse_positive_int(option: str, unit: str, text: str) -> int | None:
    if not text:
        return None
    if not text.isdecimal() or len(text) > 5 or not int(text):
        raise InputError([f"--{option} {text}: must be a number of {unit} (1-99999)"], "omit it to use the default")
    return int(text)
