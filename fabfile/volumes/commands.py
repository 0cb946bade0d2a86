"""The volume.* commands."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from invoke.context import Context
from invoke.exceptions import Exit

from ..common.errors import RefusedError
from ..common.formatting import format_bytes, format_local_time, format_seconds
from ..common.refusals import Refusal
from ..console.command import command
from ..console.inputs import load_with_services
from ..console.output import confirm, confirm_by_name, print_json, print_message, print_table

if TYPE_CHECKING:
    from ..config.model.service import Service
    from .model import Placement
    from .operations import VolumeContext


_NAME_HELP = "the volume's name in services.yml"


@contextmanager
def _open_context(inventory: str, command_line: str, name: str = "", read_only: bool = False) -> Iterator[VolumeContext]:
    """Connect to the hosts and survey one volume, or all volumes if `name` is empty."""
    from ..ssh.fleet import Fleet
    from .checks import check_volume_name
    from .operations import VolumeContext
    from .store import survey_volumes

    if name:
        check_volume_name(name)
    cluster, services = load_with_services(inventory, warn=bool(name))
    with Fleet(cluster) as fleet:
        survey, servers = survey_volumes(fleet, services, name, read_only)
        yield VolumeContext(fleet, servers, survey, command_line, print_message, services)


def _wait_for_services(context: VolumeContext, name: str, stopped_at: float | None) -> None:
    """Wait until the volume's services are ready, and print their downtime since `stopped_at`. Exits with 1 on timeout."""
    from ..health.wait import SERVICE_READY_TIMEOUT, wait_until_converged

    services = context.survey.services(name)
    if not services:
        return
    timeout = SERVICE_READY_TIMEOUT + context.survey.start_period(name)
    if not wait_until_converged(
        context.fleet, set(services), timeout, lambda text: print_message(f"services: {text}"), lambda _: True
    ):
        print_message(f"error: {', '.join(services)} did not become ready within {timeout:.0f} s")
        print_message("hint: inv service.list; inv events; inv service.logs NAME")
        raise Exit(code=1)
    if stopped_at is not None:
        verb = "was" if len(services) == 1 else "were"
        print_message(f"{', '.join(services)} {verb} stopped for {format_seconds(time.monotonic() - stopped_at)}")


def _downtime_note(services: Sequence[str]) -> str:
    return f"{', '.join(services)} will be stopped temporarily" if services else "no service uses it"


@command(name="list")
def list_(c: Context, inventory_: str = "", json: bool = False, debug: bool = False) -> None:
    """List volumes with their host, size, services and state."""
    from .model import list_volume_states

    with _open_context(inventory_, "volume.list") as context:
        states = list_volume_states(context.survey)
    if json:
        print_json([state.json() for state in states])
    else:
        print_table(
            ["volume", "host", "size", "changed", "services", "state"],
            [
                [
                    s.name,
                    s.host or "all",
                    "-" if s.size is None else format_bytes(s.size),
                    format_local_time(s.changed, "%Y-%m-%d %H:%M") if s.changed else "-",
                    " ".join(s.services) or "-",
                    s.state,
                ]
                for s in states
            ],
        )
        for host, reason in context.survey.unreachable.items():
            print_message(f"{host} is unreachable: {reason}")
    if not all(state.ok for state in states):
        raise Exit(code=1)


@command(positional=["name", "host"], help={"name": _NAME_HELP, "host": "the target host"})
def move(c: Context, name: str, host: str, inventory_: str = "", yes: bool = False, debug: bool = False) -> None:
    """Move a volume and its services to another host, retaining the old copy. If interrupted, re-run it or move it back."""
    from ..health.capacity import check_change_fits
    from ..health.queries import fetch_services_health
    from . import operations
    from .checks import plan_move
    from .transfer import check_matching_uids, pull_missing_images

    with _open_context(inventory_, f"volume.move {name} {host}", name) as context:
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
        started_at = time.monotonic()
        cleaned_up = operations.move_volumes(context, placements, host)
        if to_move:
            _wait_for_services(context, name, started_at)
        else:
            print_message(f"{name} is on {host}{'; cleaned up after an interrupted command' if cleaned_up else ' already'}")
            if cleaned_up:
                _wait_for_services(context, name, None)


def _confirm_and_adopt(context: VolumeContext, placement: Placement, host: str, yes: bool) -> Placement:
    from . import operations

    directory = context.survey.directory(placement.name, host)
    changed = (
        f", last changed {format_local_time(directory.changed, '%Y-%m-%d %H:%M')}" if directory and directory.changed else ""
    )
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
        f"to {host}, which has {format_bytes(context.survey.free[host])} free: {summary}; {_downtime_note(sorted(services))}"
    )
    confirm(f"Move {', '.join(placement.name for placement in to_move)} to {host}?", yes)


@command(
    positional=["name", "file"],
    help={
        "name": _NAME_HELP,
        "file": "the output file (tar.gz); - for stdout",
        "live": "do not stop the services during the backup",
        "files": "archive the files even if the service has a `backup` command",
    },
)
def backup(
    c: Context,
    name: str,
    file: str,
    live: bool = False,
    files: bool = False,
    inventory_: str = "",
    yes: bool = False,
    debug: bool = False,
) -> None:
    """Back up a volume's files to an archive with a checksum. Stops its services during the backup, unless --live."""
    from ..workspace.maintenance_history import record_backup
    from . import operations
    from .backup_file import check_backup_target, open_backup_for_writing
    from .checks import find_only_copy, plan_backup, service_with_backup_command

    check_backup_target(file)
    with _open_context(inventory_, f"volume.backup {name}", name, read_only=live) as context:
        if not context.servers:
            copy = find_only_copy(context.survey, name)
            print_message(
                f"warning: no manager can confirm the placement of {name} or that it is complete: "
                f"saving the copy on {copy.host}, changed {format_local_time(copy.changed)}"
            )
        placement = plan_backup(context.survey, name)
        services = context.survey.services(name)
        if (service := service_with_backup_command(context.services, name)) and not files:
            with open_backup_for_writing(file) as write:
                progress = operations.back_up_with_command(context, placement, service, write)
            record_backup(context.fleet.cluster.state, name)
            print_message(f"{name}: {format_bytes(progress.done)} saved by the backup command of {service.name}")
            return
        if services and not live:
            confirm(f"Back up {name} on {placement.host}? {_downtime_note(services)}.", yes)
        started_at = time.monotonic()
        with open_backup_for_writing(file) as write:
            progress = operations.back_up_volume(context, placement, write, live)
        record_backup(context.fleet.cluster.state, name)
        print_message(f"{name}: {format_bytes(progress.done)} saved")
        if not live:
            _wait_for_services(context, name, started_at)


@command(
    positional=["name", "file"],
    help={
        "name": _NAME_HELP,
        "file": "a file written by volume.backup; - for stdin",
        "host": "the target host, if the volume has no host or its host is dead",
    },
)
def restore(
    c: Context, name: str, file: str, host: str = "", inventory_: str = "", yes: bool = False, debug: bool = False
) -> None:
    """Restore a volume from a backup, retaining the old files. Stops its services; a dump is loaded while they run."""
    from . import operations
    from .backup_file import open_backup_for_reading, verify_backup
    from .checks import plan_restore, service_with_backup_command

    size, kind = verify_backup(file)
    with _open_context(inventory_, f"volume.restore {name}", name) as context:
        placement, target = plan_restore(context.survey, context.fleet.cluster, name, host, size)
        service = service_with_backup_command(context.services, name) if kind == "output" else None
        if service and placement.host != target.name:
            raise RefusedError(
                Refusal.VOLUME_TRANSFER_BLOCKED,
                f"a dump can be restored only on the volume's own host, and {placement.host} is dead",
                f"replace or remove {placement.host} first: docs/runbook/lost-volume-host.md",
            )
        if kind == "output" and (service is None or not placement.index):
            raise RefusedError(
                Refusal.NOT_CONFIGURED,
                f"this backup was made by a service's backup command, but no such service uses {name} on {target.name}",
                "deploy the service first, with its `backup` and `restore` commands: inv deploy --hosts all",
            )
        if placement.host != target.name:
            print_message(f"{placement.host} is dead: changes to {name} since the backup will be missing on {target.name}")
        if service:
            print_message(
                f"{service.name} restarts empty, and its clients can reach it while the backup loads: stop them first"
            )
        downtime = "" if service else f" {_downtime_note(context.survey.services(name))}."
        confirm(f"Replace {name} on {target.name} with the backup?{downtime}", yes)
        started_at = time.monotonic()
        with open_backup_for_reading(file) as content:
            if service:
                _restore_dump(context, placement, service, content)
            else:
                operations.restore_volume(context, placement, target.name, content)
        print_message(f"{name}: restored on {target.name}")
        _wait_for_services(context, name, started_at)


def _restore_dump(context: VolumeContext, placement: Placement, service: Service, content: Iterator[bytes]) -> None:
    from ..health.wait import SERVICE_READY_TIMEOUT, wait_until_converged
    from . import operations

    def wait() -> bool:
        timeout = SERVICE_READY_TIMEOUT + context.survey.start_period(placement.name)
        # The restore command runs inside the instance, so another host's router must not make it revert.
        return wait_until_converged(context.fleet, {service.name}, timeout, print_message, lambda _: True, routed=False)

    operations.restore_with_command(context, placement, service, content, wait)


@command(
    positional=["name"],
    help={"name": "the volume, or a copy shown by volume.list", "host": "the host to delete it from, if several have it"},
)
def remove(c: Context, name: str, host: str = "", inventory_: str = "", yes: bool = False, debug: bool = False) -> None:
    """Permanently delete a volume or an old copy. Fails if a service uses it."""
    from . import operations
    from .checks import plan_removal

    with _open_context(inventory_, f"volume.remove {name}", name) as context:
        directory, placement = plan_removal(context.survey, name, host)
        changed = f", last changed {format_local_time(directory.changed, '%Y-%m-%d %H:%M')}" if directory.changed else ""
        question = (
            f"{name} on {directory.host} ({format_bytes(directory.size)}{changed}; no service uses it) "
            "will be permanently deleted."
        )
        confirm_by_name(question, name, yes)
        operations.remove_volume(context, directory, placement)
        print_message(f"{name}: removed from {directory.host}")
