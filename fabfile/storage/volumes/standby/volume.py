"""The kind of volume that is in its application's standby image."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from typing import override

from nexus_agents.protocol import calls

from ....common.errors import RefusedError
from ....common.refusals import Refusal
from ....config.placement.capacity import check_change_fits
from ....health.newest_data import find_newer_backups
from ....health.queries import fetch_backup_health, fetch_services_health
from ....session.console.output import confirm, print_message, print_warnings
from ..checks import require_host
from ..downtime import downtime_note, wait_for_services
from ..model import VolumeDirectory
from ..plain import Volume
from ..risk_review import review_risks
from ..transfer import run_volume_script
from .move import MoveKind, apply_standby_move, copy_times, describe_missing_releases, plan_standby_move
from .operations import StandbyVolumes


@dataclass(frozen=True, slots=True)
class VolumeWithStandby(Volume):
    """A volume that the standby record of the application `app` lists, or that has a directory in its image.

    An old copy, or a volume that has not finished joining, is in the image but not in the record. A volume whose data
    is lost is in the record but not in the image. A restore makes it a plain directory until the next deploy.
    """

    app: str

    @override
    def check_restore(self, host: str) -> list[str]:
        name, survey = self.name, self.context.survey
        if not (standby := survey.standby_of(name)):
            return super().check_restore(host)
        if host != standby.record.active and standby.record.active not in survey.unavailable:
            problem = f"{name} has a standby, so it is restored on {standby.record.active}"
            raise RefusedError(Refusal.VOLUME_REPLICATED, problem, f"omit --host; afterwards: inv volume.move {name} {host}")
        if not self._active_image(host):
            return [f"{name} has no standby after this restore, until its application is deployed again"]
        return []

    @override
    def stage(self, host: str, copy_id: str) -> None:
        if volumes := self._active_image(host):
            volumes.stage(host, self.name, f".incoming-{self.name}-{copy_id}")
            run_volume_script(self.context.session[host], "clean", self.name)

    @override
    def commit(self, host: str, copy_id: str) -> None:
        if volumes := self._active_image(host):
            volumes.run(host, calls.STANDBY_COMMIT, self.name)
            # Start a new generation, so that the standby cannot take over before it has the restored data.
            record = volumes.read_record()
            volumes.apply(volumes.change(record, replace(record, retains_copies=False)), [host])
        else:
            self._forget(retain=True)
            super().commit(host, copy_id)

    @override
    def wait_for_copy(self, host: str) -> None:
        if volumes := self._active_image(host):
            volumes.warn_unless_current()

    @override
    def move(self, host: str, *, yes: bool, accept_risk: str) -> None:
        """Move all standby volumes of the application, and wait for their services and their standby."""
        context, name = self.context, self.name
        require_host(context.session.cluster, host)
        volumes, workload = self._volumes, fetch_services_health(context.session).workload
        planned = plan_standby_move(volumes.fetch_state(workload, context.survey.free), host)
        names = planned.record.volumes
        if name not in names and planned.kind is not MoveKind.ADOPT:
            problem = f"{name} is an old copy in a standby image, or has not finished joining the standby volumes"
            raise RefusedError(Refusal.UNFINISHED_OPERATION, problem, f"deploy the application {self.app} again")
        backups = fetch_backup_health(context.session.store) if planned.kind is MoveKind.PROMOTE else None
        copied_at = copy_times(planned.state.images.get(host), names)
        newer = find_newer_backups(context.session.cluster, backups, planned.record.active, copied_at)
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

    @override
    def check_drop(self, directory: VolumeDirectory, *, is_active: bool) -> None:
        if not (directory.image or (is_active and self._is_recorded)):
            super().check_drop(directory, is_active=is_active)

    @override
    def drop(self, directory: VolumeDirectory) -> None:
        if directory.image:
            self.drop_copy(directory)
        self._forget(retain=False)
        super().drop(directory)

    @override
    def drop_copy(self, directory: VolumeDirectory) -> None:
        if directory.image:
            StandbyVolumes.of(self.context, directory.image).run(directory.host, calls.STANDBY_DROP, self.name)
        else:
            super().drop_copy(directory)

    @override
    def abandon(self) -> None:
        self._forget(retain=True)

    @property
    def _volumes(self) -> StandbyVolumes:
        return StandbyVolumes.of(self.context, self.app)

    @property
    def _is_recorded(self) -> bool:
        return self.context.survey.standby_of(self.name) is not None

    def _forget(self, *, retain: bool) -> None:
        if self._is_recorded:
            self._volumes.forget([self.name], retain=retain)

    def _active_image(self, host: str) -> StandbyVolumes | None:
        """Return the operations on the image that has the volume's current data on the host, or None if there is none."""
        standby, directory = self.context.survey.standby_of(self.name), self.context.survey.directory(self.name, host)
        if standby and standby.record.active == host and directory and directory.image:
            return StandbyVolumes.of(self.context, directory.image)
        return None
