"""The session and the survey with which a volume command starts, and its locks and holds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import NexusError, RefusedError
from ...common.refusals import Refusal
from ...config.model.service import Services
from ...session.consul_client.application_lock import ApplicationLock
from ...session.consul_client.published_services import fetch_published_services
from ...session.context import Session
from ...session.ssh.remote import Remote, guarded_by
from .hold import Hold
from .model import PERSISTENT_HOLDS, Placement, VolumeSurvey, colocated_volumes, volume_owners
from .store import PlacementStore, placement_conflict
from .transfer import run_volume_script
from .users import VolumeUsers, wait_until_unused


@dataclass(frozen=True, slots=True)
class VolumeContext:
    """The session and the state that every volume operation needs.

    Attributes:
        session: Uses the reachable managers.
        command: The running command, as shown to other operators.
        services: The services from services.yml.
    """

    session: Session
    survey: VolumeSurvey
    command: str
    services: Services

    @property
    def placements(self) -> PlacementStore:
        return PlacementStore(self.session.store)

    @contextmanager
    def locked(self, *names: str) -> Iterator[ApplicationLock]:
        """Hold the locks of the applications that own the volumes. Waits for running deploys of these applications.

        A host cannot check a Consul session, so each command and write in the block first verifies that the locks
        are still held.

        Raises:
            LockBusyError: A command is changing the hosts, or a volume of the same application.
            RefusedError: Another service has started to use one of the volumes since the survey.
        """
        published = fetch_published_services(self.session.store)
        owners = {app for name in names for app in volume_owners(name, published, self.survey.specs)}
        with ExitStack() as stack:
            for app in sorted(owners):
                lock = self.session.application_lock(app, self.command, changes_volumes=True)
                held = stack.enter_context(lock)
                stack.enter_context(guarded_by(held.check))
            desired = self.session.store.read(keys.DESIRED_SERVICES)
            for name in names:
                if _mounted_by(desired.services.values() if desired else (), name) - _mounted_by(self.survey.specs, name):
                    problem = f"{name}: another process has changed its services"
                    raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")
            yield held

    @contextmanager
    def quiesce(self, placement: Placement) -> Iterator[tuple[Hold, str]]:
        """Lock the application and hold the volume while the block runs. Yield the hold and an ID for staged copies.

        A host that is dead or no longer in hosts.yml is not contacted.
        """
        with (
            self.locked(placement.name) as lock,
            self.holding(placement, lock, wait=placement.host in self.survey.free) as hold,
        ):
            yield hold, lock.holder.id

    @contextmanager
    def holding(self, placement: Placement, lock: ApplicationLock, *, wait: bool) -> Iterator[Hold]:
        """Hold the volume while the block runs.

        Args:
            lock: The application's lock, which the caller has acquired.
            wait: Whether to wait until the volume's host confirms that the volume is unused.
        """
        name, host = placement.name, placement.host
        remote = self.session[host] if wait else None
        placement, stored = self.placements.refresh(placement), self.placements.all()
        # If a volume that the services also need has already moved, they cannot run here again.
        hosts = {stored[other].host for other in colocated_volumes(self.survey.specs, name)[1:] if other in stored}
        has_data = any(self.survey.directory(name, each) for each in (host, *self.survey.members(name)))
        is_serving = wait and has_data and hosts <= {host}
        hold = self.new_hold(placement, lock)
        hold.take(host, command=self.command, reason=self.hold_reason(lock), is_serving=is_serving)
        undo = partial(self._undo_hold, hold, hold.placements[name], remote, was_placed=bool(placement.index))
        with hold.lifted_afterwards(on_failure=undo):
            if remote:
                wait_until_unused(remote, name, self.users(name), self.session.report)
            yield hold

    def _undo_hold(self, hold: Hold, held: Placement, remote: Remote | None, *, was_placed: bool) -> None:
        """Let the services start again after a failure, or report that they cannot. `held` is the hold's first write."""
        hint = f"inv volume.move {held.name} {held.host} releases it"
        try:
            if remote:
                # The directory must be back in place before services start.
                run_volume_script(remote, "clean", held.name)
            if (current := self.placements.get(held.name)) and current.hold in PERSISTENT_HOLDS:
                self.session.report(f"{held.name} is still held until a restore finishes, or {hint}")
            elif was_placed:
                hold.lift()
            else:
                self.placements.delete(held)
        except NexusError as error:
            self.session.report(f"{held.name} may still be held ({error.first_line}); if so, {hint}")

    def new_hold(self, placement: Placement, lock: ApplicationLock) -> Hold:
        """Return a hold on one volume, which is not taken yet."""
        return Hold(self.session.store, lock, [placement], placement_conflict(placement.name))

    def hold_reason(self, lock: ApplicationLock) -> str:
        """Return the reason of this command's holds, as shown to other operators."""
        return f"{self.command} ({lock.holder.owner})"

    def users(self, name: str) -> VolumeUsers:
        """Return the services and database members that use the volume, with their longest stop timeout."""
        services = self.survey.services(name) + self.survey.services(name, "replicated")
        return VolumeUsers(services, self.survey.stop_timeout(name))


def _mounted_by(specs: Iterable[ServiceSpec], volume: str) -> set[str]:
    return {spec.name for spec in specs if any(mount.source == volume for mount in spec.volumes)}
