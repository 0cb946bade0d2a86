"""Choose which volumes of a removed or replaced host are restored from backups, and where. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.model.service import Services
from ...config.placement.capacity import Workload, added_shortages
from ...storage.volumes.model import VolumeSurvey, colocated_volumes, named_volumes
from .checks import Removal


def backed_up_volumes(removal: Removal, services: Services) -> tuple[str, ...]:
    """Return the host's volumes that have a backup schedule, if any repository is outside the host."""
    if all(destination.host == removal.host.name for destination in removal.cluster.backups.values()):
        return ()
    return tuple(name for name in sorted(removal.volumes) if any(s.volume_backups.get(name) for s in services))


def plan_restores(
    removal: Removal, backed_up: Collection[str], *, requested: bool, can_prompt: bool, is_replaced: bool
) -> Removal:
    """Return the removal with the volumes to restore.

    A restore discards the changes since the backup, so --yes alone never implies it.

    Args:
        requested: The value of --restore.
        can_prompt: Whether the operator will be prompted, so that the restore can be offered.
        is_replaced: Whether a new machine takes over the host's name, and with it the volumes.

    Raises:
        InputError: A restore was requested, but the host still has the current data.
        RefusedError: No other worker can run a volume's services.
    """
    name = removal.host.name
    if not removal.dead:
        if requested:
            hint = f"move the current data with inv volume.move, or add --dead if {name} is permanently lost"
            raise InputError(["--restore requires --dead, because a backup lacks the latest changes"], hint)
        return removal
    restores: dict[str, str] = {}
    if requested or (can_prompt and not removal.leave_volumes):
        workload = replace(removal.workload, dead=removal.workload.dead | {name})
        newer = removal.newer_copies
        for volume in (volume for volume in backed_up if volume not in newer):  # `check_removal` suggests the standby
            restores[volume] = name if is_replaced else _choose_worker(workload, volume)
            workload = workload.with_volumes_on(restores[volume], colocated_volumes(workload.specs.values(), volume))
    return replace(removal, backed_up=tuple(backed_up), restores=restores)


def _choose_worker(workload: Workload, volume: str) -> str:
    """Return the worker that has a colocated volume already, or else the suitable one with the most free memory."""
    group = colocated_volumes(workload.specs.values(), volume)
    specs = [spec for spec in workload.specs.values() if not named_volumes(spec).isdisjoint(group)]
    before = workload.forecast()
    workers = sorted(workload.workers_for(*specs) - workload.dead - workload.drained)
    if started := [name for name in workers if name in map(workload.volume_hosts.get, group)]:
        return started[0]
    for name in sorted(workers, key=lambda name: -before.free_mb.get(name, 0)):
        if not added_shortages(before.shortages, workload.with_volumes_on(name, group).forecast().shortages):
            return name
    raise RefusedError(
        Refusal.NO_CAPACITY,
        f"cannot restore {volume}: no other worker has the labels, architecture and memory that its services need",
        "use a new machine with inv host.replace, or remove the host with --leave-volumes and restore later",
    )


def unrestored_volumes(survey: VolumeSurvey, host: str, volumes: Collection[str]) -> list[str]:
    """Return the volumes that a resumed replacement must still restore. One that is in service may have new data."""
    return [
        name
        for name in volumes
        if host in survey.free and (placement := survey.placements.get(name)) and placement.host == host
        if survey.directory(name, host) is None or placement.command.startswith("volume.restore")
    ]
