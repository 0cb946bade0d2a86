"""Store volume placements in Consul, and discover the volumes on the hosts.

A placement is written with check-and-set, to detect concurrent changes. Discovery also finds data that has no placement yet,
because `destroy` left it behind or an operator copied it to a worker.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.standby import evaluate_standbys

from ...common.errors import HostError, MultipleErrors, RefusedError, parsing_host_data
from ...common.formatting import sanitize_line
from ...common.refusals import Refusal
from ...config.model.application import deployed_services, with_undeployed
from ...config.model.service import Published, Services
from ...session.consul_client.api import member_liveness
from ...session.consul_client.kv import KvStore
from ...session.consul_client.published_services import read_published_services
from ...session.context import Session
from ...session.ssh.fleet import for_each_host
from ...session.ssh.remote import Remote
from .model import (
    AWAITING_RESTORE,
    Placement,
    VolumeDirectory,
    VolumeSurvey,
    colocated_volumes,
    named_volumes,
    parse_placement,
    parse_volume_listing,
    volume_owners,
)
from .standby.hosts import RUNBOOK
from .transfer import run_volume_script


class PlacementStore:
    """The volume placements in Consul's KV store.

    Each method uses the first reachable manager, and raises HostError if no manager is reachable.
    """

    def __init__(self, store: KvStore) -> None:
        self._kv = store

    def all(self) -> dict[str, Placement]:
        """Return all placements by volume name."""
        values = self._kv.get_prefix(keys.VOLUMES)
        return {
            name: parse_placement(name, stored, values.index(keys.VOLUMES.of(name)))
            for name, stored in values.all(keys.VOLUMES).items()
        }

    def get(self, name: str) -> Placement | None:
        """Return the volume's placement, or None if none is recorded."""
        return self.all().get(name)

    def write(self, before: Placement, host: str, hold: str | None) -> Placement:
        """Set the host and the hold of a placement, and return the stored result.

        A `hold` of None lifts the hold and any fence of `host`. A command that holds the volume writes through its `Hold`.

        Raises:
            RefusedError: Another process has changed the entry since `before` was read.
        """
        after = before.active_on(host) if hold is None else before.held_on(host, hold, time.time())
        self._kv.put(keys.VOLUMES.of(before.name), after.value(), index=before.index)
        stored = self.get(before.name)  # the write may have succeeded even if a response was lost
        if stored is None or stored.value() != after.value():
            raise placement_conflict(before.name)
        return stored

    def refresh(self, placement: Placement) -> Placement:
        """Return the stored placement if its only change is that the primary has lifted its hold, or else `placement`."""
        current = self.get(placement.name) if placement.ends_with_lock else None
        return current if current and current.value() == replace(placement, hold=None).value() else placement

    def stopped_at(self, names: Collection[str]) -> float:
        """Return the monotonic time at which an interrupted command stopped the volumes' services, or else now."""
        now, stored = time.time(), self.all().values()
        held = (p.since for p in stored if p.name in names and p.since and p.hold != AWAITING_RESTORE)
        return time.monotonic() - (now - min((now, *held)))

    def delete(self, placement: Placement) -> None:
        """Delete the entry, unless it changed since it was read."""
        self._kv.delete(keys.VOLUMES.of(placement.name), index=placement.index)

    def delete_data_markers(self, name: str, host: str = "") -> None:
        """Delete the volume's data marker for `host`, or for all hosts, so that the volume may start empty.

        A marker records that a worker has had the volume's data. While the marker exists, the worker refuses to create
        an empty directory for the volume.
        """
        for marked_host, volume in keys.VOLUME_MARKERS.names_in(self._kv.list_keys(keys.REPORTS)):
            if volume == name and host in ("", marked_host):
                self._kv.delete(keys.VOLUME_MARKERS.of(marked_host, name))


def placement_conflict(name: str) -> RefusedError:
    """Return the error for a placement that has changed since it was read."""
    return RefusedError(Refusal.CONCURRENT_CHANGE, f"{name}: another process has changed its placement", "inv volume.list")


def survey_volumes(
    session: Session, services: Services, name: str = "", read_only: bool = False, *, app: str = ""
) -> tuple[VolumeSurvey, Session]:
    """Collect the state of the volumes from Consul and the hosts. Return it, and a session with the reachable managers.

    Args:
        name: Limit the survey to this volume and those colocated with it, excluding old copies. Empty means all.
        read_only: If no manager is reachable, return only the hosts' directories and no managers, instead of raising.
        app: The only application whose volumes the caller changes. Ignored if `name` is given.

    Raises:
        HostError: No manager is reachable, or a spec of a volume's application is missing or corrupt. In both cases,
            it is unknown whether the volume is in use. With `read_only`, neither case is an error.
    """

    published = read_published_services(session.store)
    if published is not None and (unknown := _applications_without_specs(published, name, app)):
        if not read_only:
            problem = f"the application {sanitize_line(min(unknown))} may use a volume, but its specs are missing or corrupt"
            raise HostError("cluster", problem, "deploy it from its project; volume.backup --live works now")
        published = None
    if published is None and not read_only:
        raise HostError("cluster", "no manager reports the running services", "inv status; volume.backup --live needs none")
    deployed = deployed_services(published or Published())
    undeployed = (service for service in with_undeployed(deployed, services) if service not in deployed)
    specs = (*(published or Published()).services.values(), *(service.spec() for service in undeployed))

    def list_directories(remote: Remote) -> tuple[int, list[VolumeDirectory]]:
        lines = run_volume_script(remote, "list", *(colocated_volumes(specs, name) if name else ()), repeat=True)
        with parsing_host_data(remote.host.name, "the volume list"):
            return parse_volume_listing(remote.host.name, lines)

    listings, errors = for_each_host(session, list_directories)
    directories = tuple(directory for _, on_host in listings.values() for directory in on_host)
    if published is None:
        return VolumeSurvey(directories=directories, specs=specs), session.via(())
    unreachable = {error.host: error.reason for error in errors}
    reachable = session.via(remote for remote in session.managers if remote.host.name not in unreachable)
    placements, alive = PlacementStore(reachable.store).all(), reachable.query(member_liveness)
    known_hosts = {
        *(host.name for host in session.cluster.hosts),
        *(placement.host for placement in placements.values() if placement.host),
    }
    survey = VolumeSurvey(
        placements,
        directories,
        specs,
        {host: free for host, (free, _) in listings.items()},
        unreachable,
        frozenset(host for host in known_hosts if not alive.get(host)),  # Consul drops members that have been down for days
        evaluate_standbys(reachable.store.get_prefixes((keys.STANDBY, keys.NETWORK_TABLE)), time.time()),
    )
    return survey, reachable


def _applications_without_specs(published: Published, volume: str, app: str) -> set[str]:
    """Return the applications that have an unreadable spec.

    The result is limited to the owners of `volume` if that is given, and otherwise to `app` if that is given.
    """
    unreadable = published.unreadable
    owners = volume_owners(volume, published, ()) if volume else {app} if app else {*unreadable.values()}
    # A corrupt spec may have lost its `app` field, but the service's name still starts with the application's name.
    return owners & {*unreadable.values(), *(name.partition("_")[0] for name in unreadable if "_" in name)}


def record_discovered_volumes(
    store: PlacementStore,
    workers: Sequence[Remote],
    services: Services,
    step: Callable[[str, str], None],
    *,
    in_use: Collection[str] = (),
    only_warn: bool = False,
) -> None:
    """Place each unplaced volume on the worker that already has its data, before the primary can choose another worker.

    Only workers with the labels that the services require are considered. A volume that is `in_use` without a placement
    had `replicas: all`, and the primary chooses one of its running copies.

    Args:
        only_warn: Report a refusal as a warning, for a command that must not stop halfway.

    Raises:
        RefusedError: A volume's services could start without its data, or with a stale copy.
    """
    names = {name for service in services for name in named_volumes(service.spec())}
    if not names or not (unplaced := sorted(names - store.all().keys())):
        return
    existing = _find_existing_volumes(workers, unplaced)
    for name in unplaced:
        users = [service for service in services if name in named_volumes(service.spec())]
        with_data = [remote.host for remote in workers if name in existing[remote.host.name].directories]
        eligible = [host.name for host in with_data if all(service.can_run_on(host) for service in users)]
        if len(eligible) == 1:
            store.write(Placement(name, eligible[0]), eligible[0], None)
            step(eligible[0], f"has existing data for the volume {name}, which is now placed there")
        elif with_data:
            hosts = ", ".join(host.name for host in with_data)
            if not (only_warn or name in in_use):
                problem = "so it is unknown which copy to use" if eligible else "which the labels of its services exclude"
                hint = f"choose a copy with `labels: {{host: NAME}}`, or delete one: inv volume.remove {name} --host NAME"
                raise RefusedError(Refusal.VOLUME_NOT_PLACED, f"the new volume {name} has data on {hosts}, {problem}", hint)
            step("volumes", f"warning: {name} has data on {hosts} but no placement yet; check it with inv volume.list")
        elif linked := sorted(host for host, found in existing.items() if name in found.dangling_links):
            problem = f"{linked[0]} has not mounted the image that may have its data"
            if not only_warn:
                raise RefusedError(Refusal.VOLUME_DATA_MISSING, f"cannot create {name}: {problem}", RUNBOOK)
            step("volumes", f"warning: {name} has no placement, and {problem}; {RUNBOOK}")


@dataclass(frozen=True, slots=True)
class _FoundVolumes:
    """The volumes that have a directory on a worker, and those that have only a link into a standby image."""

    directories: frozenset[str]
    dangling_links: frozenset[str]


def _find_existing_volumes(workers: Sequence[Remote], names: Sequence[str]) -> Mapping[str, _FoundVolumes]:
    """Return which of these volumes each worker has. Raises MultipleErrors if a worker fails."""
    existing, errors = for_each_host(workers, lambda remote: _existing_volumes(remote, names))
    if errors:
        raise MultipleErrors(errors)
    return existing


def _existing_volumes(remote: Remote, names: Sequence[str]) -> _FoundVolumes:
    lines = run_volume_script(remote, "list", *names, repeat=True)
    with parsing_host_data(remote.host.name, "the volume list"):
        directories = frozenset(directory.name for directory in parse_volume_listing(remote.host.name, lines)[1])
    return _FoundVolumes(directories, frozenset(name for name in names if f"dangling {name}" in lines))
