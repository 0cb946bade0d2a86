"""Hold, move and remove volumes.

An operation first quiesces the volume: it locks the volume's application, sets a hold, and waits until nothing on the host
uses the data. If the operation is interrupted at any point, the recorded host still has a complete copy.
See docs/development/operations.md.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import HostError, NexusError, RefusedError, parsing_host_data
from ...common.formatting import format_file_timestamp
from ...common.refusals import Refusal
from ...config.model.service import Services
from ...session.consul_client.application_lock import ApplicationLock, application_lock
from ...session.consul_client.kv import KvStore
from ...session.consul_client.published_services import fetch_published_services
from ...session.ssh.fleet import Fleet, for_each_host
from ...session.ssh.remote import Remote, guarded_by
from .checks import LayoutFinding, VolumeChange, check_layout, parse_layout
from .model import PERSISTENT_HOLDS, Placement, VolumeDirectory, VolumeSurvey, colocated_volumes, volume_owners
from .standby.operations import StandbyVolumes
from .store import PlacementStore
from .transfer import TransferProgress, copy_volume, run_volume_script
from .users import VolumeUsers, find_volume_users, wait_until_unused


@dataclass(frozen=True, slots=True)
class VolumeContext:
    """The connections and state that every volume operation needs.

    Attributes:
        servers: The reachable managers.
        command: The running command, as shown to other operators.
        report: Called with each progress message.
        services: The services from services.yml.
    """

    fleet: Fleet
    servers: Sequence[Remote]
    survey: VolumeSurvey
    command: str
    report: Callable[[str], None]
    services: Services

    @property
    def kv_store(self) -> KvStore:
        return KvStore(self.servers)

    @property
    def placements(self) -> PlacementStore:
        return PlacementStore(self.servers)

    @contextmanager
    def locked(self, *names: str) -> Iterator[ApplicationLock]:
        """Hold the locks of the applications that own the volumes. Waits for running deploys of these applications.

        A host cannot check a Consul session, so each command and request in the block first verifies that the locks
        are still held.

        Raises:
            LockBusyError: A command is changing the hosts, or a volume of the same application.
            RefusedError: Another service has started to use one of the volumes since the survey.
        """
        published = fetch_published_services(self.servers)
        owners = {app for name in names for app in volume_owners(name, published, self.survey.specs)}
        with ExitStack() as stack:
            for app in sorted(owners):
                lock = application_lock(self.servers, app, self.command, self.report, changes_volumes=True)
                held = stack.enter_context(lock)
                stack.enter_context(guarded_by(held.check))
            desired = self.kv_store.read(keys.DESIRED_SERVICES)
            for name in names:
                if _mounted_by(desired.services.values() if desired else (), name) - _mounted_by(self.survey.specs, name):
                    problem = f"{name}: another process has changed its services"
                    raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")
            yield held

    @contextmanager
    def quiesce(self, placement: Placement) -> Iterator[tuple[Placement, str]]:
        """Stop all use of the volume while the block runs. Yield the held placement and an ID for staged copies.

        A host that is dead or no longer in hosts.yml is not contacted.
        """
        with (
            self.locked(placement.name) as lock,
            self.hold(placement, lock, wait=placement.host in self.survey.free) as held,
        ):
            yield held, lock.holder.id

    def hold(self, placement: Placement, lock: ApplicationLock, *, wait: bool) -> AbstractContextManager[Placement]:
        """Return a context manager that holds the volume. See `hold_volume`.

        Args:
            lock: The application's lock, which the caller has acquired.
            wait: Whether to wait until the volume's host confirms that the volume is unused.
        """
        remote = self.fleet[placement.host] if wait else None
        placement, stored = self.placements.refresh(placement), self.placements.all()
        # If a volume that the services also need has already moved, they cannot run here again.
        hosts = {stored[name].host for name in colocated_volumes(self.survey.specs, placement.name)[1:] if name in stored}
        has_data = any(
            self.survey.directory(placement.name, h) for h in (placement.host, *self.survey.members(placement.name))
        )
        claimed = placement.claimed_by(
            self.command, lock.session, is_serving=wait and has_data and hosts <= {placement.host}
        )
        return hold_volume(self.placements, claimed, remote, self.hold_reason(lock), self.users(placement.name), self.report)

    def hold_reason(self, lock: ApplicationLock) -> str:
        """Return the reason of this command's holds, as shown to other operators."""
        return f"{self.command} ({lock.holder.owner})"

    def standby_volumes(self, app: str) -> StandbyVolumes:
        """Return the operations on an application's standby volumes."""
        return StandbyVolumes(
            fleet=self.fleet, servers=self.servers, app=app, survey=self.survey, command=self.command, report=self.report
        )

    def users(self, name: str) -> VolumeUsers:
        """Return the services and database members that use the volume, with their longest stop timeout."""
        services = self.survey.services(name) + self.survey.services(name, "replicated")
        return VolumeUsers(services, self.survey.stop_timeout(name))


def _mounted_by(specs: Iterable[ServiceSpec], volume: str) -> set[str]:
    return {spec.name for spec in specs if any(mount.source == volume for mount in spec.volumes)}


def require_safe_layout(context: VolumeContext, name: str, host: str, change: VolumeChange) -> None:
    """Raise RefusedError if a mount or a symlink on the host makes the change unsafe."""
    check_layout(name, host, fetch_layout(context, name, host), change)


def fetch_layout(context: VolumeContext, name: str, host: str) -> list[LayoutFinding]:
    """Return how the volume on the host differs from a plain directory. Raises HostError."""
    with parsing_host_data(host, f"the layout of {name}"):
        return parse_layout(run_volume_script(context.fleet[host], "layout", name, repeat=True))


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
                context.report(
                    f"{to_move[0].name} has moved but {placement.name} has not; their services need both: run it again"
                )
            raise
    return any(cleaned_up)


def move_volume(context: VolumeContext, placement: Placement, host: str) -> None:
    """Copy the volume to the host, verify the copy, and update the placement. The old copy is renamed and retained."""
    source, target, name = context.fleet[placement.host], context.fleet[host], placement.name
    with context.quiesce(placement) as (held, copy_id):
        with staging_area(target, name):
            copy_volume(source, target, name, copy_id, TransferProgress(context.survey.size(placement), context.report))
            context.report(f"{name}: copied; verifying checksums")
            _verify_copy(source, target, name, copy_id)
            if usage := find_volume_users(source, name, context.survey.services(name)):
                raise HostError(source.host.name, f"{name} came into use during the copy: {usage}", "inv events")
            if host in placement.fenced:
                wait_until_unused(target, name, context.users(name), context.report)
            held = context.placements.begin_switch(held)
            run_volume_script(target, "commit", name, copy_id, old_copy_suffix("moved"))
        context.placements.write(held, host, None)
        context.report(f"{name}: now placed on {host}")
        rename_old_copies(context, name, [source])


def adopt_volume(context: VolumeContext, placement: Placement, host: str) -> Placement:
    """Place the volume on a host that already has its data. Raises RefusedError if another copy is in use."""
    others = [d.host for d in context.survey.directories if d.name == placement.name and d.host != host]
    with context.locked(placement.name):
        for other in others:
            if usage := find_volume_users(context.fleet[other], placement.name, context.survey.services(placement.name)):
                raise RefusedError(
                    Refusal.VOLUME_IN_USE,
                    f"{placement.name} is in use on {other}: {usage}",
                    f"inv volume.move {placement.name} {other}",
                )
        return context.placements.write(placement, host, None)


def clean_up_interrupted(context: VolumeContext, placement: Placement) -> bool:
    """Clean up after an interrupted command, leaving the volume on its recorded host.

    Returns:
        Whether there was a hold to release, a placement to record, or a stale copy to rename.
    """
    active = {placement.host, *context.survey.members(placement.name)}
    stale_hosts = [d.host for d in context.survey.directories if d.name == placement.name and d.host not in active]
    with context.locked(placement.name):
        held = (
            context.placements.write(placement, placement.host, None)
            if not placement.index
            else release_hold(context.placements, placement.name)
        )
        context.kv_store.delete(keys.PENDING_RESTORES.of(placement.name))
        rename_old_copies(context, placement.name, [context.fleet[host] for host in stale_hosts])
        for_each_host(
            (r for r in context.fleet if r.host.name in context.survey.free),
            lambda r: run_volume_script(r, "clean", placement.name),
        )
    return bool(held or stale_hosts)


def remove_volume(context: VolumeContext, directory: VolumeDirectory, placement: Placement | None) -> None:
    """Delete the directory, and the placement if one is given. Raises RefusedError if the volume is still in use."""
    if placement and directory.host not in context.survey.free:  # the host has been removed from the cluster
        with context.locked(directory.name):
            _forget_standby(context, directory.name, retain=True)
            context.placements.delete_data_markers(directory.name)
            context.placements.delete(placement)
        return
    remote = context.fleet[directory.host]
    if not (directory.image or (placement and context.survey.standby_of(directory.name))):
        require_safe_layout(context, directory.name, directory.host, VolumeChange.REMOVE)
    if usage := find_volume_users(remote, directory.name, ()):
        raise RefusedError(
            Refusal.VOLUME_IN_USE, f"{directory.name} is in use on {directory.host}: {usage}", "inv volume.list"
        )
    if placement is None:
        with context.locked(directory.name):
            _drop(context, directory)
            context.placements.delete_data_markers(directory.name, directory.host)
        return
    with context.quiesce(placement) as (held, _):
        held = context.placements.begin_switch(held)
        if directory.image:
            _drop(context, directory)
        _forget_standby(context, directory.name, retain=False)
        run_volume_script(remote, "drop", directory.name)
        context.placements.delete_data_markers(directory.name)
        context.placements.delete(held)


def _drop(context: VolumeContext, directory: VolumeDirectory) -> None:
    if directory.image:
        context.standby_volumes(directory.image).run(directory.host, "drop", directory.name)
    else:
        run_volume_script(context.fleet[directory.host], "drop", directory.name)


def _forget_standby(context: VolumeContext, name: str, *, retain: bool) -> None:
    if standby := context.survey.standby_of(name):
        context.standby_volumes(standby.app).forget([name], retain=retain)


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
            context.report(f"renaming the old copy failed ({error.message}); volume.list shows it")
            continue
        for line in lines:
            copy = line.removeprefix("saved ")
            context.report(f"{remote.host.name}: the old copy is saved as {copy}; inv volume.remove {copy} deletes it")


def old_copy_suffix(reason: str) -> str:
    """Return the timestamped suffix for a directory that is being renamed to an old copy."""
    return f"{reason}-{format_file_timestamp(time.time())}"


@contextmanager
def hold_volume(
    store: PlacementStore,
    placement: Placement,
    remote: Remote | None,
    reason: str,
    users: VolumeUsers,
    report: Callable[[str], None],
) -> Iterator[Placement]:
    """Hold the volume while the block runs, and release it afterwards. Only PERSISTENT_HOLDS outlast a failure.

    An existing hold is taken over. The caller has the application's lock, so no other command can be relying on that hold.
    The primary may release the hold if this command dies, so the block must call `begin_switch` before it changes data.

    Args:
        remote: The volume's host, which must confirm that the volume is unused. None if the host is dead.
    """
    held = store.write(placement, placement.host, placement.hold if placement.hold in PERSISTENT_HOLDS else reason)
    try:
        if remote:
            wait_until_unused(remote, placement.name, users, report)
        yield held
    except BaseException:
        release_hint = f"inv volume.move {placement.name} {placement.host} releases it"
        try:
            if remote:
                # The directory must be back in place before services start.
                run_volume_script(remote, "clean", placement.name)
            if (current := store.get(placement.name)) and current.hold in PERSISTENT_HOLDS:
                report(f"{placement.name} is still held until a restore finishes, or {release_hint}")
            elif not placement.index:  # there was no placement before
                store.delete(held)
            else:
                release_hold(store, placement.name)
        except NexusError as error:
            report(f"{placement.name} may still be held ({error.first_line}); if so, {release_hint}")
        raise
    release_hold(store, placement.name)


def release_hold(store: PlacementStore, name: str) -> bool:
    """Release the volume's hold, so that its services can start on its current host. Return whether it was held."""
    current = store.get(name)
    if current is None or current.hold is None:
        return False
    store.write(current, current.host, None)
    return True
