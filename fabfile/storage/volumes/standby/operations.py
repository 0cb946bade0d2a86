"""Change an application's `StandbyRecord`, and move volumes into and out of its image.

A volume is added to the record only after its data is in the image, and is removed from the record only after its data
has been copied out. The next plan can therefore continue from the state that an interrupted command leaves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from nexus_agents.protocol import calls, keys
from nexus_agents.protocol.call_messages import StandbyImport, StandbyVolume
from nexus_agents.protocol.call_rows import Call
from nexus_agents.protocol.standby import Progress, StandbyRecord

from ....common.errors import HostError, NexusError, OutdatedPlanError, RefusedError
from ....common.refusals import Refusal
from ....config.placement.capacity import Workload
from ....session.consul_client.application_lock import ApplicationLock
from ....session.consul_client.kv import KvConflictError, Put
from ....session.context import Session
from ....session.ssh.remote import guarded_by
from ..context import VolumeContext
from ..hold import Hold, put_placement
from ..model import PERSISTENT_HOLDS, Placement, VolumeSurvey
from ..store import PlacementStore
from ..users import VolumeUsers, wait_until_unused
from .hosts import Storage, apply_on_host, fetch_images, flush, run_standby
from .plan import StandbyPlan, StandbySettings, StandbyState, require_current_record

type VolumeCall = Call[StandbyVolume, Progress]


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyVolumes:
    """The operations on one application's standby volumes. Methods raise HostError if a host or Consul fails.

    Attributes:
        session: Uses the reachable managers.
        survey: Provides the services that use each volume.
        command: The running command, as shown to other operators.
    """

    session: Session
    app: str
    survey: VolumeSurvey
    command: str

    @classmethod
    def of(cls, context: VolumeContext, app: str) -> StandbyVolumes:
        """Return the operations on an application's standby volumes, for a volume command."""
        return cls(session=context.session, app=app, survey=context.survey, command=context.command)

    @contextmanager
    def locked(self) -> Iterator[ApplicationLock]:
        """Hold the application's lock, and verify before each request that it is still held. Every change needs the lock."""
        acquired = self.session.application_lock(self.app, self.command, changes_volumes=True)
        with acquired as lock, guarded_by(lock.check):
            yield lock

    def read_record(self) -> StandbyRecord:
        """Return the record in Consul, or an empty one."""
        return self.session.store.read(keys.STANDBY_RECORDS.of(self.app)) or StandbyRecord()

    def fetch_state(self, workload: Workload, hosts: Iterable[str], volumes: Collection[str] = ()) -> StandbyState:
        """Read the record and the placements, and inspect the recorded volumes and any further `volumes` on `hosts`."""
        record = self.read_record()
        remotes = (self.session[host] for host in hosts if host in self.session.remotes)
        images = fetch_images(remotes, self.app, sorted({*record.volumes, *volumes}))
        placements = PlacementStore(self.session.store).all()
        return StandbyState(app=self.app, record=record, images=images, workload=workload, placements=placements)

    def change(
        self, before: StandbyRecord, after: StandbyRecord, placements: Iterable[Placement] = (), *, generation: int = 0
    ) -> StandbyRecord:
        """Write `after` as the next generation of the record, in one transaction with the placements.

        Args:
            before: The record on which the change is based.
            generation: The highest generation that a host has applied, in case it is higher than Consul's.

        Returns:
            The record that was written.

        Raises:
            RefusedError: The record or a placement has changed since it was read.
        """
        key = keys.STANDBY_RECORDS.of(self.app)
        values = self.session.store.view(key)
        stored = values.get(key) or StandbyRecord()
        if (stored.generation, StandbySettings.of(stored)) != (before.generation, StandbySettings.of(before)):
            raise self._conflict()
        after = replace(after, generation=max(before.generation, generation) + 1)
        self._transact([Put(key, after, index=values.index(key)), *map(put_placement, placements)])
        return after

    def change_settings(self, settings: StandbySettings) -> None:
        """Store the settings within the record's generation. The agents watch the record. Raises RefusedError."""
        key = keys.STANDBY_RECORDS.of(self.app)
        values = self.session.store.view(key)
        if (record := values.get(key)) and StandbySettings.of(record) != settings:
            self._transact([Put(key, settings.applied_to(record), index=values.index(key))])

    def apply(self, record: StandbyRecord, hosts: Iterable[str]) -> None:
        """Apply the record on these hosts immediately. The agents on other hosts apply it when they read it from Consul."""
        for host in dict.fromkeys(filter(None, hosts)):
            apply_on_host(self.session[host], self.app, record, self.session.report)

    def stage(self, host: str, name: str, directory: str = "") -> None:
        """Prepare a new copy of a volume in the host's image: from a directory among its volumes, or an empty one."""
        run_standby(self.session[host], calls.STANDBY_STAGE, StandbyImport(self.app, name, directory), self.session.report)

    def run(self, host: str, row: VolumeCall, name: str) -> None:
        """Make a call for one volume of the host's image."""
        run_standby(self.session[host], row, StandbyVolume(self.app, name), self.session.report)

    @contextmanager
    def holding(
        self, names: Collection[str], host: str, lock: ApplicationLock, *, wait: bool = True, is_serving: bool = True
    ) -> Iterator[Hold]:
        """Hold all these volumes at once while the block runs. An unfinished restore or rename keeps its own hold.

        Args:
            host: The host that has the volumes.
            lock: The result of `locked`.
            wait: Whether to wait until the host confirms that the volumes are unused.
            is_serving: Whether the services could run on the host if the volumes were not held.
        """
        stored = PlacementStore(self.session.store).all()
        hold = self.new_hold((stored.get(name, Placement(name, host)) for name in names), lock)
        unfinished = [name for name, placement in stored.items() if placement.hold in PERSISTENT_HOLDS]
        hold.take(host, command=self.command, reason=self.command, is_serving=is_serving, skip=unfinished)
        with hold.lifted_afterwards(on_failure=partial(self._undo_hold, hold)):
            if wait:
                if services := self.survey.services_of_all(names):
                    self.session.report(f"{host}: stopping {', '.join(services)}")
                for name in names:
                    users = VolumeUsers(self.survey.services(name), self.survey.stop_timeout(name))
                    # No progress is reported, because the timeout error lists the remaining users.
                    wait_until_unused(self.session[host], name, users, lambda _: None)
            yield hold

    def _undo_hold(self, hold: Hold) -> None:
        try:
            hold.lift()
        except NexusError as error:
            self.session.report(
                f"{', '.join(hold.placements)}: may still be held ({error.first_line}); run the same command again"
            )

    def new_hold(self, placements: Iterable[Placement], lock: ApplicationLock) -> Hold:
        """Return a hold on some of the application's volumes, which is not taken yet."""
        return Hold(self.session.store, lock, placements, self._conflict())

    def forget(self, names: Collection[str], *, retain: bool, keeps_hosts: bool = False) -> StandbyRecord:
        """Remove volumes from the record, apply the new record on its reachable hosts, and return it.

        Args:
            retain: Whether the hosts retain their data of these volumes as old copies.
            keeps_hosts: Whether the hosts keep their roles even if no volume remains, because other volumes will be added.

        Raises:
            RefusedError: A host has a newer record than Consul.
        """
        state = self.fetch_state(Workload(), self.read_record().hosts)
        require_current_record(state)
        before = state.record
        remaining = tuple(name for name in before.volumes if name not in names)
        after = replace(before, volumes=remaining) if keeps_hosts else with_volumes(before, remaining)
        record = self.change(before, replace(after, retains_copies=retain))
        self.apply(record, (host for host, image in state.images.items() if image.exists))
        return record

    def wait_until_current(self) -> None:
        """Wait until the standby, if there is one, has everything that was written so far."""
        if (record := self.read_record()).standby:
            flush(self.session[record.active], self.app, self.session.report)

    def warn_unless_current(self) -> None:
        """Wait until the standby has caught up, and report a failure as a warning.

        A problem with the standby must never prevent a service from running.
        """
        try:
            self.wait_until_current()
        except HostError as error:
            self.session.report(f"warning: {error.first_line}; inv status shows when it has caught up")

    def _transact(self, writes: Sequence[Put]) -> None:
        with self.locked() as lock:
            try:
                self.session.store.transact((lock.fence, *writes))
            except KvConflictError as error:
                raise self._conflict() from error

    def _conflict(self) -> RefusedError:
        problem = f"another process has changed the standby volumes of {self.app}"
        return RefusedError(Refusal.CONCURRENT_CHANGE, problem, "run the same command again")


def with_volumes(record: StandbyRecord, volumes: Collection[str]) -> StandbyRecord:
    """Return the record with its volumes replaced by `volumes`.

    If `volumes` is empty, the record has no hosts either, which makes the former hosts delete their images.
    """
    if not volumes:
        return StandbyRecord(generation=record.generation)
    return replace(record, volumes=tuple(sorted(volumes)), retains_copies=False)


def apply_plan(volumes: StandbyVolumes, plan: StandbyPlan, blocked: Collection[str] = ()) -> None:
    """Apply a plan. The caller must have installed the packages on the hosts in `plan.installs`.

    If this is interrupted, it is safe to plan and apply again.

    Args:
        blocked: The new volumes that have turned out to have backups, and must not start empty.

    Raises:
        OutdatedPlanError: The record has changed since the plan. Nothing was changed.
        NexusError: A step failed.
    """
    plan = replace(plan, created=tuple(name for name in plan.created if name not in blocked))
    with volumes.locked() as lock:
        record = volumes.read_record()
        if record.generation != plan.before.generation:
            raise OutdatedPlanError(f"the standby volumes of {plan.app}")
        if plan.lost:
            record = volumes.forget(plan.lost, retain=True, keeps_hosts=bool(plan.volumes or plan.exported))
        volumes.new_hold((Placement(name, plan.active) for name in plan.lifted), lock).lift()
        if not (plan.volumes or plan.exported):
            return
        images = fetch_images((volumes.session[host] for host in plan.addresses), plan.app, ())
        hosts = replace(record, active=plan.active, standby=plan.standby, addresses=plan.addresses, retains_copies=False)
        if plan.settings:  # before any volume joins, so that `standby: async` never holds a response
            hosts = plan.settings.applied_to(hosts)
        newest = max((image.record.generation for image in images.values()), default=0)
        record = volumes.change(record, hosts, generation=newest)
        volumes.apply(record, (*(host for host in images if host != plan.active), plan.active))
        if names := (*plan.created, *plan.converted, *plan.exported):
            with volumes.holding(names, plan.active, lock) as hold:
                commits = _stage_data(volumes, plan)
                hold.begin_switch()
                for commit, name in commits:
                    volumes.run(plan.active, commit, name)
                placements = (placement.moved_to(plan.active) for placement in hold.placements.values())
                record = volumes.change(record, with_volumes(record, plan.volumes), placements)
            volumes.apply(record, (plan.active, *images))


def _stage_data(volumes: StandbyVolumes, plan: StandbyPlan) -> list[tuple[VolumeCall, str]]:
    """Stage new copies of the held volumes inside or outside the image. Return the call and volume of each commit.

    The host is inspected again first: its state may have changed since the plan, but cannot change during the hold.
    """
    host = plan.active
    if not (image := fetch_images([volumes.session[host]], plan.app, plan.volumes).get(host)):
        raise HostError(host, "cannot inspect its volumes", "run the same command again")
    stored: Mapping[str, Storage] = image.volumes
    commits = []
    for name in (*plan.created, *plan.converted):
        if stored.get(name) is Storage.OTHER or (name in plan.converted and name not in stored):
            raise OutdatedPlanError(f"the volume {name}")
        if stored.get(name) is not Storage.IMAGE:
            volumes.stage(host, name, name if name in stored else "")
            commits.append((calls.STANDBY_COMMIT, name))
    for name in plan.exported:
        volumes.run(host, calls.STANDBY_STAGE_EXPORT, name)
        commits.append((calls.STANDBY_COMMIT_EXPORT, name))
    return commits
