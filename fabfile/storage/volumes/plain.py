"""The interface of a volume, and its simplest kind: a plain directory on one host.

The other kinds override the steps in which they differ, and `kinds.select_volume` chooses the class. The caller of a step
owns the order of the steps, the lock and the hold.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...common.errors import RefusedError
from ...common.formatting import format_bytes, format_minute
from ...common.refusals import Refusal
from ...config.placement.capacity import check_change_fits
from ...health.queries import fetch_services_health
from ...session.console.output import confirm, print_message
from . import operations
from .checks import VolumeChange, plan_move
from .context import VolumeContext
from .downtime import downtime_note, wait_for_services
from .model import AWAITING_RESTORE, Placement, VolumeDirectory
from .risk_review import review_risks
from .transfer import check_matching_uids, pull_missing_images, run_volume_script


@dataclass(frozen=True, slots=True)
class Volume:
    """A volume whose data is a plain directory. Methods raise HostError if a host or Consul fails."""

    context: VolumeContext
    name: str

    def check_restore(self, host: str) -> list[str]:
        """Return the warnings about a restore on the host. Raises RefusedError if the data cannot be replaced there."""
        operations.require_safe_layout(self.context, self.name, host, VolumeChange.REPLACE)
        return []

    def require_unchanged(self, planned: Placement) -> None:
        """Raise RefusedError if another command has changed the volume since a restore was planned. Needs the lock."""
        if (self.context.placements.get(self.name) or Placement(self.name, "")).index != planned.index:
            problem = f"{self.name}: another process has changed its placement"
            raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")

    def stage(self, host: str, copy_id: str) -> None:
        """Put an incoming copy where `commit` needs it, while the services run. For a directory, it is there already."""

    def placement_to_hold(self, planned: Placement) -> Placement:
        """Return the placement that a restore must hold, given the one with which it was planned."""
        return planned

    def commit(self, host: str, copy_id: str) -> None:
        """Replace the volume's data with the staged copy, and retain the previous data. Needs the hold."""
        suffix = operations.old_copy_suffix("replaced")
        for line in run_volume_script(self.context.session[host], "commit", self.name, copy_id, suffix):
            copy = line.removeprefix("saved ")
            self.context.session.report(f"the previous data is saved as {copy}; inv volume.remove {copy} deletes it")

    def wait_for_copy(self, host: str) -> None:
        """Wait until a standby, if the volume has one, has the data that was committed on the host."""

    def allow_empty(self, host: str) -> None:
        """Prepare the host for a start without data. A worker creates a missing directory itself."""

    def move(self, host: str, *, yes: bool, accept_risk: str) -> None:
        """Plan and confirm a move to the host, apply it, and wait for the services. Takes the lock and the hold itself.

        The volumes that must be on the same host move too. `yes` and `accept_risk` are the command's options.
        """
        context, name = self.context, self.name
        review_risks((), accept_risk, yes=yes)
        placements = plan_move(context.survey, context.session.cluster, name, host)
        placements = [
            _confirm_and_adopt(context, placement, host, yes) if context.survey.can_adopt(placement, host) else placement
            for placement in placements
        ]
        to_move = [placement for placement in placements if placement.host != host]
        for placement in to_move:
            check_matching_uids(context.survey, placement.name, context.session[placement.host], context.session[host])
        if to_move:
            workload = fetch_services_health(context.session).workload
            check_change_fits(workload, workload.with_volumes_on(host, [placement.name for placement in to_move]))
            _confirm_move(context, to_move, host, yes)
            for placement in to_move:
                pull_missing_images(context.survey, placement.name, context.session[host], print_message)
        was_held = any(placement.hold not in (None, AWAITING_RESTORE) for placement in placements)
        stopped_at = context.placements.stopped_at([placement.name for placement in placements])
        cleaned_up = operations.move_volumes(context, placements, host)
        if to_move:
            wait_for_services(context, name, stopped_at)
        else:
            print_message(f"{name} is on {host}{'; cleaned up after an interrupted command' if cleaned_up else ' already'}")
            if cleaned_up:
                wait_for_services(context, name, stopped_at if was_held else None)

    def check_drop(self, directory: VolumeDirectory, *, is_active: bool) -> None:  # noqa: ARG002  for other kinds
        """Raise RefusedError if deleting the directory is unsafe. `is_active` is False for a leftover or an old copy."""
        operations.require_safe_layout(self.context, self.name, directory.host, VolumeChange.REMOVE)

    def drop(self, directory: VolumeDirectory) -> None:
        """Delete the volume's active copy. Needs the hold."""
        run_volume_script(self.context.session[directory.host], "drop", self.name)

    def drop_copy(self, directory: VolumeDirectory) -> None:
        """Delete a directory that is not the active copy. Needs the lock."""
        run_volume_script(self.context.session[directory.host], "drop", self.name)

    def abandon(self) -> None:
        """Delete this kind's own records of a volume whose host has left the cluster. Needs the lock."""


def _confirm_and_adopt(context: VolumeContext, placement: Placement, host: str, yes: bool) -> Placement:
    directory = context.survey.directory(placement.name, host)
    changed = f", last changed {format_minute(directory.changed)}" if directory and directory.changed else ""
    status = (
        f"is {placement.host}, which is not in {context.session.cluster.source.name}" if placement.host else "is unknown"
    )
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
