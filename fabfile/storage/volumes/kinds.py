"""Choose a volume's kind: a plain directory, a volume with a standby, or the replicated volume of a database."""

from __future__ import annotations

from .context import VolumeContext
from .plain import Volume
from .postgres import ReplicatedVolume
from .standby.volume import VolumeWithStandby


def select_volume(context: VolumeContext, name: str, *, copy_on: str = "") -> Volume:
    """Return the volume as the class that implements its kind, according to the survey.

    Args:
        copy_on: The host of the only copy that the caller changes. A former member's copy is not replicated.
    """
    survey = context.survey
    if survey.group(name) and (not copy_on or copy_on in survey.members(name)):
        return ReplicatedVolume(context, name)
    if standby := survey.standby_of(name):
        return VolumeWithStandby(context, name, standby.app)
    if images := [directory.image for directory in survey.directories if directory.name == name and directory.image]:
        return VolumeWithStandby(context, name, images[0])
    return Volume(context, name)
