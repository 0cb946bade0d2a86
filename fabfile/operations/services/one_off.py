"""Choose and prepare the worker on which `service.run` runs a service that has no instance."""

from __future__ import annotations

from dataclasses import replace

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import Replicas, ServiceSpec, writes_data
from nexus_agents.protocol.volumes import VolumePlacement

from ...common.errors import InputError
from ...config.model.service import VOLUMES_DIRECTORY
from ...config.placement.capacity import Workload
from ...session.agent_versions import refuse_outdated, too_old
from ...session.consul_client.kv import Put
from ...session.context import Session
from ...session.ssh.errors import checked
from ...storage.volumes.store import PlacementStore


def choose_worker(workload: Workload, spec: ServiceSpec, requested: str) -> str:
    """Return the host of the service's volumes, or else a worker that can run it. Raises InputError without one.

    Args:
        requested: The value of `--host`, or empty.
    """
    if spec.is_static_site:
        raise InputError([f"{spec.name} is a static site, and has no program"])
    if spec.pinned_volumes and not spec.replicas.all:
        hosts = _volume_hosts(workload, spec)
    else:
        hosts = workload.workers_for(spec)
        has_local_data = any(writes_data(mount) and not mount.shared for mount in spec.volumes)
        if has_local_data and len(hosts) > 1 and not requested:
            hint = f"choose one with --host: {', '.join(sorted(hosts))}"
            raise InputError([f"{spec.name} has different data on each worker"], hint)
    usable = [host for host in (hosts & workload.hosts.keys()) - workload.dead if requested in ("", host)]
    if not usable:
        needs = f": it needs {' or '.join(sorted(hosts))}" if hosts else ""
        raise InputError([f"{spec.name} cannot run on {requested or 'any live worker'}{needs}"], "inv status")
    return min(usable, key=lambda host: (host in workload.drained, workload.requested_mb(host), host))


def _volume_hosts(workload: Workload, spec: ServiceSpec) -> set[str]:
    """Return the host that has the volumes, or on which the primary would create them."""
    hosts = {workload.volume_hosts[volume] for volume in spec.pinned_volumes if volume in workload.volume_hosts}
    if len(hosts) > 1:
        raise InputError([f"the volumes of {spec.name} are on different hosts"], "inv volume.list; inv volume.move")
    running = workload.with_spec(replace(spec, schedule=None, replicas=Replicas()))
    return hosts or {host for host, specs in running.forecast().assignments.items() if spec.name in specs}


def prepare_worker(session: Session, spec: ServiceSpec, host: str) -> None:
    """Create the volumes that were never used, as before a job's first run. Raises InputError if one is unavailable."""
    refuse_outdated(too_old(session.check_versions([session[host]])).keys() & {host})
    store, placements = session.store, PlacementStore(session.store).all()
    for volume in () if spec.replicas.all else spec.pinned_volumes:
        placement = placements.get(volume)
        has_data = any(name == volume for _, name in keys.VOLUME_MARKERS.names_in(store.list_keys(keys.REPORTS)))
        if placement and placement.hold is not None:
            raise InputError([f"the volume {volume} is held: {placement.hold}"], "inv volume.list")
        if placement and placement.host == host:
            continue
        if placement or has_data:
            raise InputError([f"the host of the volume {volume} is unknown"], "inv volume.list")
        checked(session[host].host, session[host].run(["mkdir", "-p", "-m", "0755", f"{VOLUMES_DIRECTORY}/{volume}"]))
        record = Put(keys.VOLUMES.of(volume), VolumePlacement(host=host), index=0)
        store.transact((record, Put(keys.VOLUME_MARKERS.of(host, volume), True)))
