"""Place services with named volumes on the host that has their data.

Such a service runs on that host or waits for it. Services that share a volume, directly or through another service,
form a group, and their first placement is a single choice for the whole group. After that, labels, load and backoffs
never move them. An application's groups prefer one host, because each further host is another single point of failure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ...protocol import keys, naming
from ...protocol.capacity import Shortage, can_run_on
from .claims import RELEASE_PREFIX
from .memory import MemoryBudget
from .model import Action, DesiredService, ObservedState
from .replicas import Replica, ServicePlacement, current_replicas, draining_slots, free_slot
from .rollout import DUPLICATE_REASON, is_still_needed, surge_reason
from .shortages import architecture_shortage, memory_shortage


@dataclass(frozen=True, slots=True)
class VolumeServicePlan:
    """The plan for a service with volumes. `wait_reason` follows the service's name, and is empty unless it is blocked."""

    placement: ServicePlacement
    actions: tuple[Action, ...] = ()
    notes: tuple[str, ...] = ()
    wait_reason: str = ""
    shortage: Shortage | None = None


class VolumePlanner:
    """The planner for one planning step. The caller keeps `load`, the number of assignments per host, up to date."""

    def __init__(
        self, observed: ObservedState, desired: Mapping[str, DesiredService], load: Mapping[str, int], memory: MemoryBudget
    ) -> None:
        self._observed, self._desired, self._load, self._memory = observed, desired, load, memory
        self._chosen: dict[tuple[str, ...], str | None] = {}

    def plan(self, service: DesiredService) -> VolumeServicePlan:
        """Return the next changes for a service with volumes."""
        placements = {
            v: self._observed.volume_placements[v] for v in service.volumes if v in self._observed.volume_placements
        }
        holds = [
            f"its volume {volume} is held: {placement.hold}"
            for volume, placement in placements.items()
            if placement.hold is not None
        ]
        if holds:
            removals = _removals(service, self._replicas(service), holds[0])
            return self._make_plan(service, None, f"is waiting: {holds[0]}", removals)
        if "" in {placement.host for placement in placements.values()}:
            return self._make_plan(
                service, None, f"is waiting: its volume's placement in Consul ({keys.VOLUMES}) is invalid"
            )
        if len({placement.host for placement in placements.values()}) > 1:
            locations = ", ".join(f"{volume} on {placement.host}" for volume, placement in placements.items())
            return self._make_plan(
                service, None, f"is waiting: its volumes are on different hosts ({locations}): inv volume.move"
            )
        host = next((placement.host for placement in placements.values()), None) or self._group_host(service)
        if host is not None:
            return self._plan_on_host(service, host)
        claimants = ", ".join(sorted(self._claimants([self._desired[name] for name in self._group(service)])))
        reason = (
            f"is waiting: its volumes have no recorded host, but data of them is reported on {claimants}; "
            "choose the host with `labels: {host: NAME}`"
        )
        return self._make_plan(service, None, reason if claimants and service.count else "")

    def _plan_on_host(self, service: DesiredService, data_host: str) -> VolumeServicePlan:
        """Plan a service that can run only on `data_host`."""
        replicas, worker = self._replicas(service), self._observed.workers.get(data_host)
        local = [r for r in replicas if r.host == data_host]
        replica = local[0] if local else None
        if worker and worker.paused:
            wait_reason = f"is waiting for {data_host}, which has its data and is paused"
            return self._make_plan(service, data_host, "" if replica else wait_reason)
        removals = _removals(service, (r for r in replicas if r.host != data_host), f"its data is on {data_host}")
        if service.count == 0:
            return self._make_plan(
                service, data_host, "", _removals(service, replicas, f"0 desired, {len(replicas)} assigned")
            )
        if worker is None or not worker.alive:
            suffix = " and is not in the cluster" if worker is None else ""
            return self._make_plan(service, data_host, f"is waiting for {data_host}, which has its data{suffix}", removals)
        if worker.drained and (worker.allow_downtime or replica is None):  # nothing starts during maintenance
            stopped = _removals(service, local, f"{data_host} is drained")
            wait_reason = f"is waiting for {data_host}, which has its data and is drained"
            return self._make_plan(service, data_host, wait_reason, (*stopped, *removals))
        if replica is None and (removals or (running := self._still_running(service, data_host))):
            note = "" if removals else f"{service.name} is waiting for {running} to stop, because its data is on {data_host}"
            return self._make_plan(service, data_host, "", removals, note)
        actions = (*removals, *self._local_steps(service, data_host, local))
        if actions and (shortage := self._shortage(service, actions[-1])):
            return replace(self._make_plan(service, data_host, "", actions[:-1]), shortage=shortage)
        missing = " ".join(f"{k}={v}" for k, v in sorted(service.labels.items()) if not worker.has_labels({k: v}))
        note = (
            f"{service.name} stays on {data_host}, which has its data and lacks {missing}: inv volume.move"
            if missing
            else ""
        )
        return self._make_plan(service, data_host, "", actions, note)

    def _shortage(self, service: DesiredService, step: Action) -> Shortage | None:
        """Return why the data's host cannot take a step, or None if it can."""
        if step.kind == "remove":
            return None
        if not can_run_on(service.architectures, self._observed.workers[step.host].architecture):
            return architecture_shortage(service)
        if self._memory.fits_in_slot(service, step.host, step.slot):
            return None
        claim = self._memory.claims(service, step.host).get(step.slot)
        free = self._memory.free(step.host) + (claim.lasting_mb if claim else 0)
        return memory_shortage(service, self._observed, {step.host: free})

    def _local_steps(self, service: DesiredService, host: str, replicas: Sequence[Replica]) -> tuple[Action, ...]:
        """Return the next steps towards one current replica on the data's host. `replicas` are those there, by rank."""
        slot = free_slot(service, host, {(host, r.slot) for r in replicas}, draining_slots(service, self._observed))
        if not replicas:
            reserved = (number for number, claim in self._memory.claims(service, host).items() if claim.lasting_mb)
            slot = min(reserved, default=slot)
            return (Action("place", service.name, host, service.revision, "its volumes are placed there", slot),)
        first, *others = replicas
        surplus = [r for r in others if not (service.can_overlap and is_still_needed(service, r, first))]
        removals = _removals(service, surplus, DUPLICATE_REASON)
        if not first.outdated:
            return removals
        stops_first = first.is_broken or not self._memory.capacity(service, host)
        if service.can_overlap and not (stops_first and first.revision != service.revision):
            return (*removals, Action("place", service.name, host, service.revision, surge_reason(service, first), slot))
        reason = "updated in place on the host that has its data"
        return (*removals, Action("replace", service.name, host, service.revision, reason, first.slot))

    def _make_plan(
        self,
        service: DesiredService,
        data_host: str | None,
        wait_reason: str,
        actions: tuple[Action, ...] = (),
        note: str = "",
    ) -> VolumeServicePlan:
        replicas, worker = self._replicas(service), self._observed.workers.get(data_host or "")
        free = (data_host,) if data_host and worker and worker.alive and all(r.host != data_host for r in replicas) else ()
        placement = ServicePlacement(
            desired=service,
            count=service.count or 0,
            well_placed=tuple(r for r in replicas if self._observed.workers[r.host].alive),
            misplaced=(),
            lost=tuple(r for r in replicas if not self._observed.workers[r.host].alive),
            free=() if wait_reason else free,
            stable=(),
            eligible=len(free),
        )
        if not wait_reason and not note and data_host is None:
            note = f"{service.name}: 1 of 1 waiting for a worker: none has the labels of all services that share its volumes"
        return VolumeServicePlan(
            placement, actions, (f"{service.name} {wait_reason}",) if wait_reason else (note,) if note else (), wait_reason
        )

    def _replicas(self, service: DesiredService) -> list[Replica]:
        return current_replicas(service, self._observed, self._load, self._memory)

    def _still_running(self, service: DesiredService, data_host: str) -> str:
        """Return an instance of the group that another live worker still reports, such as `db on w2`, or an empty string."""
        group, workers = self._group(service), self._observed.workers
        running = sorted(
            f"{name} on {host}"
            for name, host in self._observed.instances
            if naming.service_of(name) in group
            and host != data_host
            and host in workers
            and workers[host].alive
            and not self._runs_older_version(name, host)
        )
        return running[0] if running else ""

    def _runs_older_version(self, name: str, host: str) -> bool:
        """Return whether the host runs a version from before the service was given volumes on two hosts.

        That version uses no volume on another host, because a service is unassigned while its volume is held or moved.
        """
        observed = self._observed
        data_hosts = {
            observed.volume_placements[volume].host
            for volume in self._desired[naming.service_of(name)].volumes
            if volume in observed.volume_placements
        }
        return len(data_hosts) > 1 and name in observed.assignments.get(host, ())

    def _group(self, service: DesiredService) -> tuple[str, ...]:
        """Return the sorted names of all services that must share a host with this one, including itself."""
        members, volumes = {service.name}, set(service.volumes)
        while added := {n for n, s in self._desired.items() if n not in members and volumes & set(s.volumes)}:
            members |= added
            volumes |= {volume for name in added for volume in self._desired[name].volumes}
        return tuple(sorted(members))

    def _group_host(self, service: DesiredService) -> str | None:
        """Return the host for a service whose volumes have no placement yet. It is chosen once per group and step."""
        group = self._group(service)
        if group not in self._chosen:
            self._chosen[group] = self._choose_host([self._desired[name] for name in group])
        return self._chosen[group]

    def _choose_host(self, group: list[DesiredService]) -> str | None:
        observed = self._observed
        data_hosts = {
            observed.volume_placements[v].host
            for service in group
            for v in service.volumes
            if v in observed.volume_placements
        } - {""}
        # A service that is assigned in its current revision has written data there, even if the placement is gone.
        used = {h for h in observed.assignments for s in group if s.revision in observed.assigned(s.name, h).values()}
        claimants = self._claimants(group)
        if data_hosts:
            return min(data_hosts)
        best = min(used | claimants, key=lambda host: (self._host_rank(group, host), host), default=None)
        if best and self._count_assigned(group, best):
            return best
        usable = [worker for worker in observed.workers.values() if worker.is_usable]
        needed_mb = sum(service.request_mb for service in group if service.count)
        candidates = [w for w in usable if all(w.has_labels(s.labels) for s in group if s.count)]
        peers = [s for s in self._desired.values() if s.volumes and s.app == group[0].app and s not in group]
        peer_hosts = {peer.name: self._expected_hosts(peer) for peer in peers}
        unplaced = [peer for peer in peers if peer.count and not peer_hosts[peer.name]]
        # These services have no other host for a replica, so volumes must not fill one up.
        movable = (s for s in self._desired.values() if not s.volumes)
        everywhere = [s for s in movable if s.count is None or s.count >= sum(map(s.matches, usable))]

        def rank(host: str) -> tuple[float, ...]:
            """Prefer the host that already runs most of the group, so that adding a volume does not move a service."""
            worker, memory = observed.workers[host], self._memory
            own_mb = sum(claim.lasting_mb for service in group for claim in memory.claims(service, host).values())
            replicas_mb = memory.unreserved((s for s in everywhere if s.matches(worker)), host)
            spare_mb = memory.spare(host) + own_mb - needed_mb - replicas_mb
            followers = [peer for peer in unplaced if peer.matches(worker)]
            followers_mb = memory.unreserved(followers, host)
            return (
                not all(can_run_on(service.architectures, worker.architecture) for service in group),
                max(0, needed_mb - own_mb - max(0, memory.free(host))),
                -self._count_assigned(group, host),
                worker.flapping,
                spare_mb < 0,
                -sum(host in hosts for hosts in peer_hosts.values()),
                max(0, followers_mb - spare_mb),
                -len(followers),
                memory.pressure(host, needed_mb + followers_mb),
                self._load.get(host, 0),
            )

        # A claim alone must not win, or a compromised worker could obtain a service and its secrets. Ignoring it could
        # start the service without its data, so the operator decides.
        chosen = min(sorted(worker.name for worker in candidates), key=rank, default=best)
        return chosen if not claimants or chosen in claimants else None

    def _expected_hosts(self, service: DesiredService) -> set[str]:
        """Return where a service's volumes are or will be. A worker's own claim does not count, because it is untrusted."""
        observed, placements = self._observed, self._observed.volume_placements
        recorded = {placements[volume].host for volume in service.volumes if volume in placements}
        chosen = {host for group, host in self._chosen.items() if host and service.count and service.name in group}
        # A release command that starts in this cycle has chosen a host, which is not recorded yet.
        releasing = {host for host in observed.workers if (RELEASE_PREFIX + service.name, host) in observed.claims}
        return recorded or releasing or chosen or {h for h in observed.workers if observed.assigned(service.name, h)}

    def _claimants(self, group: list[DesiredService]) -> set[str]:
        """Return the workers that report data of the group's volumes, and qualify by their labels or assignments."""
        hosts = {host for s in group for volume in s.volumes for host in self._observed.volume_copies.get(volume, ())}
        return {
            host
            for host, worker in self._observed.workers.items()
            if host in hosts and (self._count_assigned(group, host) or all(worker.has_labels(s.labels) for s in group))
        }

    def _count_assigned(self, group: list[DesiredService], host: str) -> int:
        return sum(bool(self._observed.assigned(service.name, host)) for service in group)

    def _host_rank(self, group: list[DesiredService], host: str) -> tuple[bool, ...]:
        """Rank one of several hosts with data, as after `replicas: all`. Lower is better.

        Labels come before liveness, because they are how an operator chooses which copy of the data is used.
        """
        worker = self._observed.workers.get(host)
        if worker is None:
            return (True,)
        has_labels = all(worker.has_labels(s.labels) for s in group if s.count)
        return False, not has_labels, not worker.alive, not self._count_assigned(group, host), worker.drained


def _removals(service: DesiredService, replicas: Iterable[Replica], reason: str) -> tuple[Action, ...]:
    return tuple(Action("remove", service.name, r.host, r.revision, reason, r.slot) for r in replicas)
