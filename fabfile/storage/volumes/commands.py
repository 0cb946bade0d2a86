"""The commands that list, move, salvage and remove volumes, and the steps that they share with `backups.commands`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from invoke.context import Context
from invoke.exceptions import Exit

from nexus_agents.protocol.salvage import Outcome, StrandedFile

from ...common.errors import HostError, InputError, RefusedError
from ...common.formatting import format_bytes, format_minute, format_seconds, format_utc, pluralize, sanitize_line
from ...common.refusals import Refusal
from ...config.model.application import with_undeployed
from ...config.model.cluster import Cluster
from ...config.model.service import OLD_COPY_PATTERN, Services
from ...config.placement.capacity import check_change_fits
from ...health.backups import BACKUP_COLUMNS, backup_notes, backup_problems, backup_rows, volume_backups_json
from ...health.newest_data import find_newer_backups
from ...health.queries import check_balancers, fetch_backup_health, fetch_services_health
from ...health.standbys import STANDBY_COLUMNS, standby_json, standby_problems, standby_rows, stranded_problems
from ...health.wait import SERVICE_READY_TIMEOUT, wait_until_converged
from ...session.console.command import command
from ...session.console.inputs import load_inventory
from ...session.console.names import resolve_volume
from ...session.console.output import confirm, confirm_by_name, print_json, print_message, print_table, print_warnings
from ...session.consul_client.published_services import read_deployed_services
from ...session.ssh.fleet import Fleet
from ...session.state.inventory import require_deployed_hosts
from ...session.workspace.services_file import load_services_file
from . import operations
from .checks import check_volume_name, lacks_quorum, plan_move, plan_removal, require_host
from .model import AWAITING_RESTORE, Placement, VolumeSurvey, list_volume_states
from .operations import VolumeContext
from .risk_review import review_risks
from .standby.move import MoveKind, apply_standby_move, copy_times, describe_missing_releases, plan_standby_move
from .standby.salvage import (
    describe_files,
    describe_results,
    fetch_stranded_files,
    find_standby,
    salvage_files,
    source_hosts,
)
from .store import survey_volumes
from .transfer import check_matching_uids, pull_missing_images

NAME_HELP = "the volume's name in services.yml"


@contextmanager
def open_context(cluster: Cluster, command_line: str, name: str = "", read_only: bool = False) -> Iterator[VolumeContext]:
    """Connect to the hosts and survey one volume, or all volumes if `name` is empty."""
    try:
        configured = load_services_file(cluster)
    except InputError as error:  # the volume may belong to another application, and may be needed urgently
        print_message(f"warning: {error.problems[0]}; using only the deployed services")
        configured = Services()
    with Fleet(cluster) as fleet:
        survey, servers = survey_volumes(fleet, configured, name, read_only)
        services = with_undeployed(read_deployed_services(servers), configured)
        yield VolumeContext(fleet, servers, survey, command_line, print_message, services)


def load_volume(inventory: str, name: str, env: str) -> tuple[Cluster, str]:
    """Return the cluster, and the cluster-wide name of a volume. Raises InputError if `name` is invalid."""
    check_volume_name(name)
    cluster = load_inventory(inventory)
    return cluster, resolve_volume(cluster, name, env)


def wait_for_services(context: VolumeContext, name: str, stopped_at: float | None, others: Sequence[str] = ()) -> None:
    """Wait until the volume's services are ready, and print their downtime since `stopped_at`. Exits with 1 on timeout.

    Args:
        stopped_at: The monotonic time at which the services began to stop. With None, no downtime is printed.
        others: Other volumes whose services were stopped at the same time.
    """
    services = sorted({service for volume in (name, *others) for service in affected_services(context.survey, volume)})
    if not services or lacks_quorum(context.survey, name):
        return
    awaited = {*services, *(member.name for member in context.survey.available_members(name).values())}
    timeout = SERVICE_READY_TIMEOUT + max(map(context.survey.start_period, (name, *others)))
    if not wait_until_converged(
        context.fleet, awaited, timeout, lambda text: print_message(f"services: {text}"), lambda _: True
    ):
        print_message(f"error: {', '.join(services)} did not become ready within {timeout:.0f} s")
        print_message("hint: inv service.list; inv events; inv service.logs NAME")
        raise Exit(code=1)
    if stopped_at is not None:
        verb = "was" if len(services) == 1 else "were"
        print_message(f"{', '.join(services)} {verb} stopped for {format_seconds(time.monotonic() - stopped_at)}")


def affected_services(survey: VolumeSurvey, name: str) -> tuple[str, ...]:
    """Return the services that use a volume. A replicated database counts as a single service."""
    return (group,) if (group := survey.group(name)) else survey.services(name)


def downtime_note(services: Sequence[str]) -> str:
    """Return the part of a confirmation prompt that names the services that will be stopped."""
    return f"{', '.join(services)} will be stopped temporarily" if services else "no service uses it"


@command(name="list")
def list_(c: Context, inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """List volumes with their host, size, services and state, their last good backup and last proven restore."""
    with open_context(load_inventory(inventory_, warn=False), "volume.list") as context:
        states = list_volume_states(context.survey)
        health = fetch_backup_health(context.servers) if context.fleet.cluster.backups else None
        checked = check_balancers(context.fleet, context.survey.standbys, context.survey.unreachable)
    scheduled = health.volumes if health else {}
    if json:
        records = {name: volume_backups_json(volume) for name, volume in scheduled.items()}
        standbys = {name: standby_json(standby) for standby in checked for name in standby.record.volumes}
        print_json([{**s.json(), "backup": records.get(s.name), "standby": standbys.get(s.name)} for s in states])
    else:
        print_table(
            ["volume", "host", "size", "changed (UTC)", "services", "state"],
            [
                [
                    s.name,
                    s.host or "all",
                    "-" if s.size is None else format_bytes(s.size),
                    format_utc(s.changed, "%Y-%m-%d %H:%M") if s.changed else "-",
                    " ".join(s.services) or "-",
                    s.state,
                ]
                for s in states
            ],
        )
        if context.survey.standbys:
            print()
            print_table(STANDBY_COLUMNS, standby_rows(checked))
            for problem in standby_problems(context.survey.standbys, context.fleet.cluster, health):
                print_message(problem.line)
            for problem in stranded_problems(context.survey.standbys):
                print_message(problem.line_with_fix)
        if health:
            print()
            print_table(BACKUP_COLUMNS, backup_rows(health, context.survey.placements))
            for name, backups in scheduled.items():
                if backups.downtime:
                    print_message(f"note: the last backup of {name} caused an outage of {backups.downtime:.1f} s")
            for note in backup_notes(health):
                print_message(f"note: {note.line}")
            for problem in backup_problems(health):
                print_message(problem.line)
        for host, reason in context.survey.unreachable.items():
            print_message(f"{host} is unreachable: {reason}")
    has_problem = any(v.has_problem for v in scheduled.values()) or any(s.problem for s in context.survey.standbys)
    if has_problem or not all(state.ok for state in states):
        raise Exit(code=1)


@command(positional=["name", "host"], help={"name": NAME_HELP, "host": "the target host"})
def move(
    c: Context,
    name: str,
    host: str,
    env: str = "",
    inventory_: str = "",
    yes: bool = False,
    accept_risk: str = "",
    debug: bool = False,
) -> None:
    """Move a volume and its services to another host, retaining the old copy. If interrupted, re-run it or move it back."""
    cluster, name = load_volume(inventory_, name, env)
    with open_context(cluster, f"volume.move {name} {host}", name) as context:
        standby, images = context.survey.standby_of(name), (d.image for d in context.survey.directories if d.name == name)
        if app := standby.app if standby else next(filter(None, images), ""):
            _move_standby_volumes(context, app, name, host, yes=yes, accept_risk=accept_risk)
            return
        review_risks((), accept_risk, yes=yes)
        placements = plan_move(context.survey, context.fleet.cluster, name, host)
        placements = [
            _confirm_and_adopt(context, placement, host, yes) if context.survey.can_adopt(placement, host) else placement
            for placement in placements
        ]
        to_move = [placement for placement in placements if placement.host != host]
        for placement in to_move:
            check_matching_uids(context.survey, placement.name, context.fleet[placement.host], context.fleet[host])
        if to_move:
            workload = fetch_services_health(context.servers).workload
            check_change_fits(workload, workload.with_volumes_on(host, [placement.name for placement in to_move]))
            _confirm_move(context, to_move, host, yes)
            for placement in to_move:
                pull_missing_images(context.survey, placement.name, context.fleet[host], print_message)
        was_held = any(placement.hold not in (None, AWAITING_RESTORE) for placement in placements)
        stopped_at = context.placements.stopped_at([placement.name for placement in placements])
        cleaned_up = operations.move_volumes(context, placements, host)
        if to_move:
            wait_for_services(context, name, stopped_at)
        else:
            print_message(f"{name} is on {host}{'; cleaned up after an interrupted command' if cleaned_up else ' already'}")
            if cleaned_up:
                wait_for_services(context, name, stopped_at if was_held else None)


def _move_standby_volumes(context: VolumeContext, app: str, name: str, host: str, *, yes: bool, accept_risk: str) -> None:
    """Move all standby volumes of the application, and wait for their services and their standby."""
    require_host(context.fleet.cluster, host)
    volumes, workload = context.standby_volumes(app), fetch_services_health(context.servers).workload
    planned = plan_standby_move(volumes.fetch_state(workload, context.survey.free), host)
    names = planned.record.volumes
    if name not in names and planned.kind is not MoveKind.ADOPT:
        problem = f"{name} is an old copy in a standby image, or has not finished joining the standby volumes"
        raise RefusedError(Refusal.UNFINISHED_OPERATION, problem, f"deploy the application {app} again")
    backups = fetch_backup_health(context.servers) if planned.kind is MoveKind.PROMOTE else None
    copied_at = copy_times(planned.state.images.get(host), names)
    newer = find_newer_backups(context.fleet.cluster, backups, planned.record.active, copied_at)
    print_warnings(describe_missing_releases(volumes, planned))
    accepted = review_risks(planned.risks(time.time(), newer), accept_risk, yes=yes)
    if planned.kind is not MoveKind.STAY:
        check_change_fits(workload, workload.with_volumes_on(host, names))
        services = context.survey.services_of_all(names)
        if planned.kind is MoveKind.SWAP:
            print_message(f"{planned.record.active} becomes the standby; {downtime_note(services)}")
        confirm(f"Move {', '.join(names) or name} to {host}{accepted}?", yes)
    stopped_at = apply_standby_move(volumes, planned)
    if stopped_at is None and planned.kind is not MoveKind.PROMOTE:
        print_message(f"{name} is on {host}")
    wait_for_services(context, name, stopped_at, names)
    if planned.record.active in context.survey.free:
        volumes.warn_unless_current()


def _confirm_and_adopt(context: VolumeContext, placement: Placement, host: str, yes: bool) -> Placement:
    directory = context.survey.directory(placement.name, host)
    changed = f", last changed {format_minute(directory.changed)}" if directory and directory.changed else ""
    status = f"is {placement.host}, which is not in {context.fleet.cluster.source.name}" if placement.host else "is unknown"
    print_message(
        f"the host of {placement.name} {status}; "
        f"{host} has a copy ({format_bytes(directory.size if directory else 0)}{changed})"
    )
    confirm(f"Place {placement.name} on {host}, using the data that is already there?", yes)
    return operations.adopt_volume(context, placement, host)


def _confirm_move(context: VolumeContext, to_move: Sequence[Placement], host: str, yes: bool) -> None:
    services = {service for placement in to_move for service in context.survey.services(placement.name)}
    summary = ", ".join(
        f"{placement.name} from {placement.host} ({format_bytes(context.survey.size(placement))})" for placement in to_move
    )
    print_message(
        f"to {host}, which has {format_bytes(context.survey.free[host])} free: {summary}; {downtime_note(sorted(services))}"
    )
    confirm(f"Move {', '.join(placement.name for placement in to_move)} to {host}?", yes)


@command(positional=["name"], help={"name": "the volume, or one of its old copies"})
def salvage(c: Context, name: str, env: str = "", inventory_: str = "", yes: bool = False, debug: bool = False) -> None:
    """List the files that a volume lost in a failover, and copy them back from the former active host's old copy.

    It overwrites nothing, skips databases and deleted files, and stops no service. It can be repeated.
    """
    cluster, name = load_volume(inventory_, name, env)
    volume = copy["name"] if (copy := OLD_COPY_PATTERN.fullmatch(name)) else name
    with open_context(cluster, f"volume.salvage {name}", volume) as context:
        standby = find_standby(context.survey, volume)
        hosts = source_hosts(standby, volume)
        reachable = [host for host in hosts if host in context.survey.free]
        found = {host: fetch_stranded_files(context.fleet[host], standby.app, name) for host in reachable}
        for host, files in found.items():
            for line in describe_files(host, files):
                print(line, flush=True)
        certain = {host: selected for host, files in found.items() if (selected := [f for f in files if f.is_certain])}
        is_complete = not certain or _confirm_and_salvage(context, standby.app, volume, certain, yes)
        for host, old in sorted({(host, f.copy) for host, files in found.items() for f in files if not f.is_certain}):
            is_complete = False
            print_message(f"error: {host} cannot tell which files of {old} were deleted on purpose, so none is copied")
            print_message(f"hint: copy those that you need by hand, then: inv volume.remove {old} --host {host}")
        if missing := [host for host in hosts if host not in found]:
            raise HostError(missing[0], "is unreachable, so its old copies were not checked", "repeat this when it is back")
        if not any(found.values()):
            print_message(f"no old copy has files to salvage for {volume}")
    if not is_complete:
        raise Exit(code=1)


def _confirm_and_salvage(
    context: VolumeContext, app: str, volume: str, by_host: Mapping[str, Sequence[StrandedFile]], yes: bool
) -> bool:
    """Copy the files after a confirmation, and return whether none has failed."""
    sizes = [file.size for files in by_host.values() for file in files]
    confirm(f"Copy {pluralize(len(sizes), 'file')} ({format_bytes(sum(sizes))}) into {volume}?", yes)
    results = salvage_files(context.standby_volumes(app), volume, by_host)
    for failure in (failures := [result for result in results if result.outcome is Outcome.FAILED]):
        print_message(sanitize_line(f"error: {failure.file.path}: {failure.error}"))
    print_message(f"{volume}: {describe_results(results)}")
    return not failures


@command(
    positional=["name"],
    help={"name": "the volume, or a copy shown by volume.list", "host": "the host to delete it from, if several have it"},
)
def remove(
    c: Context, name: str, host: str = "", env: str = "", inventory_: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Permanently delete a volume or an old copy. Fails if a service uses it."""
    cluster, name = load_volume(inventory_, name, env)
    require_deployed_hosts(cluster)
    with open_context(cluster, f"volume.remove {name}", name) as context:
        directory, placement = plan_removal(context.survey, name, host)
        changed = f", last changed {format_minute(directory.changed)}" if directory.changed else ""
        question = (
            f"{name} on {directory.host} ({format_bytes(directory.size)}{changed}; no service uses it) "
            "will be permanently deleted."
        )
        if stranded := context.survey.stranded_in(directory):
            print_message(f"warning: it has {stranded.summary}; inv volume.salvage {stranded.volume} copies them")
        confirm_by_name(question, name, yes)
        operations.remove_volume(context, directory, placement)
        print_message(f"{name}: removed from {directory.host}")
