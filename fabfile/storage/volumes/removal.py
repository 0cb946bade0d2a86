"""Delete a volume of any kind, or one of its copies."""

from __future__ import annotations

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from .context import VolumeContext
from .kinds import select_volume
from .model import Placement, VolumeDirectory
from .users import find_volume_users


def remove_volume(context: VolumeContext, directory: VolumeDirectory, placement: Placement | None) -> None:
    """Delete the directory, and the placement if one is given. Raises RefusedError if the volume is still in use."""
    name, host = directory.name, directory.host
    volume = select_volume(context, name, copy_on=host)
    if placement and host not in context.survey.free:  # the host has been removed from the cluster
        with context.locked(name):
            volume.abandon()
            context.placements.delete_data_markers(name)
            context.placements.delete(placement)
        return
    volume.check_drop(directory, is_active=placement is not None)
    if usage := find_volume_users(context.session[host], name, ()):
        raise RefusedError(Refusal.VOLUME_IN_USE, f"{name} is in use on {host}: {usage}", "inv volume.list")
    if placement is None:
        with context.locked(name):
            volume.drop_copy(directory)
            context.placements.delete_data_markers(name, host)
        return
    with context.quiesce(placement) as (hold, _):
        hold.begin_switch()
        volume.drop(directory)
        context.placements.delete_data_markers(name)
        context.placements.delete(hold.placements[name])
