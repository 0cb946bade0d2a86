"""Move volumes off a drained host, and wait for the host's copies to catch up after it returns.

Only standby volumes follow a drain. The host operations call these functions for any cluster: the parameter `planned`,
the workload when the command began, saves every request in a cluster without standby volumes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator

from ....common.errors import HostError, RefusedError
from ....common.formatting import format_seconds
from ....common.refusals import Refusal
from ....config.placement.capacity import Workload, movable_standbys
from ....health.newest_data import find_newer_backups
from ....health.queries import fetch_backup_health, fetch_services_health
from ....health.wait import SERVICE_READY_TIMEOUT, wait_until_converged
from ....session.console.output import print_message
from ....session.consul_client.kv import KvStore
from ....session.context import Session
from ..model import VolumeSurvey
from ..store import PlacementStore
from .hosts import fetch_images
from .move import MoveKind, apply_standby_move, copy_times, plan_standby_move
from .operations import StandbyVolumes


def movable_volumes(workload: Workload, host: str) -> set[str]:
    """Return the volumes that `move_volumes_off` would move off the host."""
    return {name for record in movable_standbys(workload, {host}).values() for name in record.volumes}


def move_volumes_off(session: Session, planned: Workload, host: str, command: str, *, allow_downtime: bool) -> None:
    """Move the standby volumes that are active on the host to their standby hosts, by swapping the hosts' roles.

    An application is skipped if its standby host cannot run its services.

    Args:
        allow_downtime: Only warn if a move fails. The services that use those volumes then stop with the host.

    Raises:
        RefusedError: A move failed. The volumes of that application have not moved.
    """
    if not planned.standbys:
        return
    workload = fetch_services_health(session).workload
    for app, record in movable_standbys(workload, {host}).items():
        volumes = _open(session, workload, app, command)
        try:
            move = plan_standby_move(volumes.fetch_state(workload, record.hosts), record.standby)
            if move.kind is not MoveKind.SWAP:
                raise HostError(host, "it does not have the current data", "inv volume.list")
            print_message(f"{host}: moving {', '.join(record.volumes)} to {record.standby}")
            stopped_at = apply_standby_move(volumes, move)
        except (HostError, RefusedError) as error:
            problem = f"{', '.join(record.volumes)} cannot move to {record.standby}: {error.first_line}"
            if not allow_downtime:
                raise RefusedError(Refusal.HOST_HAS_VOLUMES, problem, error.hint) from error
            print_message(f"warning: {problem}")
        else:
            _wait_for_services(volumes, record.volumes, stopped_at or time.monotonic())


def _wait_for_services(volumes: StandbyVolumes, names: tuple[str, ...], stopped_at: float) -> None:
    """Wait for the moved services. A service that is not ready only causes a warning: it may have been broken before."""
    if not (services := volumes.survey.services_of_all(names)):
        return
    timeout = SERVICE_READY_TIMEOUT + max(map(volumes.survey.start_period, names))
    if wait_until_converged(volumes.session.via_all(), set(services), timeout, lambda _: None, lambda _: True):
        print_message(f"{', '.join(services)}: ready after {format_seconds(time.monotonic() - stopped_at)}")
    else:
        print_message(f"warning: {', '.join(services)} did not become ready; see inv service.list")


def require_volumes_moved(store: KvStore, planned: Workload, host: str, left_behind: Collection[str]) -> None:
    """Raise RefusedError if a standby volume is still on the host, and the operator has not agreed to leave it behind."""
    if not planned.standbys:
        return
    placed = {placement.name for placement in PlacementStore(store).all().values() if placement.host == host}
    with_standby = {volume for record in planned.standbys.values() for volume in record.volumes}
    if unmoved := sorted(placed & with_standby.difference(left_behind)):  # their standby has become unavailable
        problem = f"{host} still has the data of {', '.join(unmoved)}"
        raise RefusedError(Refusal.HOST_HAS_VOLUMES, problem, "inv volume.list; then run the command again")


def fetch_newer_backups(session: Session, workload: Workload, host: str, volumes: Collection[str]) -> frozenset[str]:
    """Return the standby volumes among the host's `volumes` that have a newer backup than the standby's copy."""
    copied_at: dict[str, float] = {}
    for app, record in workload.standbys.items():
        if record.standby in workload.live_hosts and (names := [name for name in record.volumes if name in volumes]):
            standby = (remote for remote in session if remote.host.name == record.standby)
            for image in fetch_images(standby, app, names).values():  # if it is unreachable, its copy may be newer
                copied_at |= copy_times(image, names)
    backups = fetch_backup_health(session.store) if copied_at else None
    return frozenset(find_newer_backups(session.cluster, backups, host, copied_at))


def wait_for_copies(session: Session, planned: Workload, host: str, command: str, *, allow_downtime: bool) -> None:
    """Wait until the host has a current copy of all volumes for which it is the standby.

    Raises:
        HostError: A copy makes no progress, and downtime is not allowed.
    """
    if not planned.standbys:
        return
    for volumes in _standbys_on(session, host, command):
        if allow_downtime:
            volumes.warn_unless_current()
        else:
            volumes.wait_until_current()


def _standbys_on(session: Session, host: str, command: str) -> Iterator[StandbyVolumes]:
    workload = fetch_services_health(session).workload
    for app, record in workload.standbys.items():
        if record.standby == host and record.active in session.remotes:
            yield _open(session, workload, app, command)


def _open(session: Session, workload: Workload, app: str, command: str) -> StandbyVolumes:
    survey = VolumeSurvey(specs=tuple(workload.specs.values()))
    return StandbyVolumes(session=session, app=app, survey=survey, command=command)
