"""Move, adopt and clean up the plain directories of volumes.

An operation first quiesces the volume: it locks the volume's application, sets a hold, and waits until nothing on the host
uses the data. If the operation is interrupted at any point, the recorded host still has a complete copy.
See docs/development/operations.md.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from nexus_agents.protocol import keys

from ...common.errors import HostError, NexusError, RefusedError, parsing_host_data
from ...common.formatting import format_file_timestamp
from ...common.refusals import Refusal
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from .checks import LayoutFinding, VolumeChange, check_layout, parse_layout
from .context import VolumeContext
from .model import Placement
from .transfer import TransferProgress, copy_volume, run_volume_script
from .users import find_volume_users, wait_until_unused


def require_safe_layout(context: VolumeContext, name: str, host: str, change: VolumeChange) -> None:
    """Raise RefusedError if a mount or a symlink on the host makes the change unsafe."""
    check_layout(name, host, fetch_layout(context, name, host), change)


def fetch_layout(context: VolumeContext, name: str, host: str) -> list[LayoutFinding]:
    """Return how the volume on the host differs from a plain directory. Raises HostError."""
    with parsing_host_data(host, f"the layout of {name}"):
        return parse_layout(run_volume_script(context.session[host], "layout", name, repeat=True))


def move_volumes(context: VolumeContext, placements: Sequence[Placement], host: str) -> bool:
    """Move the volumes to the host, one at a time.

    For a volume that is already on the host, clean up after any interrupted command instead.

    Returns:
        Whether there was anything to clean up.
    """
    to_move = [placement for placement in placements if placement.host != host]
    for placement in to_move:
        require_safe_layout(context, placement.name, placement.host, VolumeChange.MOVE)
        require_safe_layout(context, placement.name, host, VolumeChange.REPLACE)
    cleaned_up = [clean_up_interrupted(context, placement) for placement in placements if placement.host == host]
    for index, placement in enumerate(to_move):
        try:
            move_volume(context, placement, host)
        except BaseException:
            if index:
                context.session.report(
                    f"{to_move[0].name} has moved but {placement.name} has not; their services need both: run it again"
                )
            raise
    return any(cleaned_up)


def move_volume(context: VolumeContext, placement: Placement, host: str) -> None:
    """Copy the volume to the host, verify the copy, and update the placement. The old copy is renamed and retained."""
    source, target, name = context.session[placement.host], context.session[host], placement.name
    with context.quiesce(placement) as (hold, copy_id):
        with staging_area(target, name):
            copy_volume(
                source, target, name, copy_id, TransferProgress(context.survey.size(placement), context.session.report)
            )
            context.session.report(f"{name}: copied; verifying checksums")
            _verify_copy(source, target, name, copy_id)
            if usage := find_volume_users(source, name, context.survey.services(name)):
                raise HostError(source.host.name, f"{name} came into use during the copy: {usage}", "inv events")
            if host in placement.fenced:
                wait_until_unused(target, name, context.users(name), context.session.report)
            hold.begin_switch()
            run_volume_script(target, "commit", name, copy_id, old_copy_suffix("moved"))
        hold.write(hold.placements[name].active_on(host))
        context.session.report(f"{name}: now placed on {host}")
        rename_old_copies(context, name, [source])


def adopt_volume(context: VolumeContext, placement: Placement, host: str) -> Placement:
    """Place the volume on a host that already has its data. Raises RefusedError if another copy is in use."""
    others = [d.host for d in context.survey.directories if d.name == placement.name and d.host != host]
    with context.locked(placement.name):
        for other in others:
            if usage := find_volume_users(context.session[other], placement.name, context.survey.services(placement.name)):
                raise RefusedError(
                    Refusal.VOLUME_IN_USE,
                    f"{placement.name} is in use on {other}: {usage}",
                    f"inv volume.move {placement.name} {other}",
                )
        return context.placements.write(placement, host, None)


def clean_up_interrupted(context: VolumeContext, placement: Placement) -> bool:
    """Clean up after an interrupted command, leaving the volume on its recorded host.

    Returns:
        Whether there was a hold to lift, a placement to record, or a stale copy to rename.
    """
    active = {placement.host, *context.survey.members(placement.name)}
    stale_hosts = [d.host for d in context.survey.directories if d.name == placement.name and d.host not in active]
    with context.locked(placement.name) as lock:
        current = context.placements.get(placement.name) if placement.index else placement
        is_changed = current is not None and (current.hold is not None or not current.index)
        if current and is_changed:  # this is how an operator ends even one of PERSISTENT_HOLDS
            context.new_hold(current, lock).write(current.active_on(current.host))
        context.session.store.delete(keys.PENDING_RESTORES.of(placement.name))
        rename_old_copies(context, placement.name, [context.session[host] for host in stale_hosts])
        for_each_host(
            (r for r in context.session if r.host.name in context.survey.free),
            lambda r: run_volume_script(r, "clean", placement.name),
        )
    return is_changed or bool(stale_hosts)


@contextmanager
def staging_area(target: Remote, name: str) -> Iterator[None]:
    """Delete staged copies of the volume before the block, and again if the block fails."""
    run_volume_script(target, "clean", name)
    try:
        yield
    except BaseException:
        with suppress(NexusError):
            if not target.is_disconnected:
                run_volume_script(target, "clean", name)
        raise


def _verify_copy(source: Remote, target: Remote, name: str, copy_id: str) -> None:
    """Raise HostError if the copy's checksum differs from the volume's."""
    args = {source.host.name: (name,), target.host.name: (name, copy_id)}
    checksums, errors = for_each_host(
        [source, target], lambda r: run_volume_script(r, "checksum", *args[r.host.name], repeat=True)
    )
    if errors:
        raise errors[0]
    if checksums[source.host.name] != checksums[target.host.name]:
        raise HostError(
            target.host.name,
            f"the copy of {name} does not match the original, and was discarded",
            "run the same command again; check the disks and file systems of both hosts",
        )


def rename_old_copies(context: VolumeContext, name: str, remotes: Iterable[Remote]) -> None:
    """Rename the volume's directory on these hosts to an old copy.

    A failure is only reported. The next `volume.move` to the volume's current host retries the rename.
    """
    for remote in remotes:
        try:
            lines = run_volume_script(remote, "retire", name, old_copy_suffix("moved"))
        except HostError as error:
            context.session.report(f"renaming the old copy failed ({error.message}); volume.list shows it")
            continue
        for line in lines:
            copy = line.removeprefix("saved ")
            context.session.report(
                f"{remote.host.name}: the old copy is saved as {copy}; inv volume.remove {copy} deletes it"
            )


def old_copy_suffix(reason: str) -> str:
    """Return the timestamped suffix for a directory that is being renamed to an old copy."""
    return f"{reason}-{format_file_timestamp(time.time())}"
