"""Predict whether the services still fit after a change, by running the primary's own planner. Sizes are in MiB."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from nexus_agents.orchestrator.placement.forecast import Forecast, forecast
from nexus_agents.protocol.capacity import Shortage, ShortageReason, request_mb
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.routes import Route
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.standby import StandbyRecord
from nexus_agents.protocol.takeover import Obstacle, TakeoverFacts, find_obstacle

from ...common.errors import RefusedError
from ...common.formatting import sanitize_line
from ...common.refusals import Refusal
from .workers import find_mismatch

Shortages = Mapping[str, Shortage]  # by service


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The input of placement: the published hosts, what should run, and what is assigned now.

    Attributes:
        assignments: Host -> instance -> spec.
        volume_hosts: Volume -> the host that has its data.
        standbys: The hosts of each application's standby volumes.
        counts: The autoscaler's replica counts, by service.
        environments: The applications that are environments, and are placed last.
        unready: The (service, host) where no assigned instance is passing. Like the fields after it, it matters only to
            `outages`, because a forecast is about the settled state.
        paused: The hosts on which placement is paused.
        unsynced: The applications whose standby cannot take over now.
        stopped: The services and jobs that an operator has stopped.
    """

    hosts: Mapping[str, ClusterHost] = field(default_factory=dict)
    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    assignments: Mapping[str, Mapping[str, ServiceSpec]] = field(default_factory=dict)
    volume_hosts: Mapping[str, str] = field(default_factory=dict)
    standbys: Mapping[str, StandbyRecord] = field(default_factory=dict)
    counts: Mapping[str, int] = field(default_factory=dict)
    dead: frozenset[str] = frozenset()
    drained: frozenset[str] = frozenset()
    environments: frozenset[str] = frozenset()
    unready: frozenset[tuple[str, str]] = frozenset()
    paused: frozenset[str] = frozenset()
    unsynced: frozenset[str] = frozenset()
    stopped: frozenset[str] = frozenset()
    routes: Sequence[Route] = ()

    @property
    def live_hosts(self) -> set[str]:
        """The names of the hosts that are not dead."""
        return self.hosts.keys() - self.dead

    def forecast(self) -> Forecast:
        """Return the state in which placement settles if every instance starts."""
        limits = {name: spec.replicas for name, spec in self.specs.items() if spec.replicas.cpu is not None}
        return forecast(
            self.hosts,
            self.specs,
            self.assignments,
            dead=self.dead,
            drained=self.drained,
            volume_hosts=self.volume_hosts,
            counts={name: max(r.min, min(r.max, self.counts.get(name, 0))) for name, r in limits.items()},
            environments=self.environments,
            standbys=self.standbys,
        )

    def takeover_obstacle(self, app: str) -> Obstacle | None:
        """Return what would keep an application's standby from taking over, apart from what `unsynced` reports."""
        record, running = self.standbys[app], {n: s for n, s in self.specs.items() if n not in self.stopped}
        facts = TakeoverFacts(
            active=record.active,
            standby=record.standby,
            specs=[spec for spec in running.values() if not set(record.volumes).isdisjoint(spec.pinned_volumes)],
            hosts=self.hosts,
            down=self.dead,
            drained=self.drained,
            paused=self.paused,
            fits=app not in replace(self, specs=running).forecast().unreserved_apps,
        )
        return find_obstacle(facts)

    def recovered(self) -> Workload:
        """Return the workload with no host dead or drained."""
        return replace(self, dead=frozenset(), drained=frozenset())

    def settled(self) -> Workload:
        """Return the workload once every host is available, and every instance is placed and passing."""
        healthy = replace(self.recovered(), unready=frozenset(), paused=frozenset(), unsynced=frozenset())
        return replace(healthy, assignments=healthy.forecast().assignments)

    def with_spec(self, spec: ServiceSpec) -> Workload:
        """Return the workload with another version of a service."""
        return replace(self, specs={**self.specs, spec.name: spec})

    def with_volumes_on(self, host: str, volumes: Collection[str]) -> Workload:
        """Return the workload after the volumes have moved to a host."""
        return replace(self, volume_hosts={**self.volume_hosts, **dict.fromkeys(volumes, host)})

    def hosts_of(self, service: str) -> set[str]:
        """Return the hosts that are assigned an instance of the service."""
        return {host for host, specs in self.assignments.items() if any(spec.name == service for spec in specs.values())}

    def requested_mb(self, host: str) -> int:
        """Return the total request of the instances that are assigned to a host."""
        return sum(map(request_mb, self.assignments.get(host, {}).values()))

    def free_mb(self, name: str) -> float:
        """Return the memory that a host has left. It is infinite if its size is not published."""
        size = self.hosts[name].allocatable_mb if name in self.hosts else None
        return math.inf if size is None else size - self.requested_mb(name)

    def workers_for(self, *specs: ServiceSpec) -> set[str]:
        """Return the workers with the labels and the architecture for all `specs`, even if they are dead or full."""
        workers = {name: host for name, host in self.hosts.items() if "worker" in host.roles}
        return {name for name, host in workers.items() if not any(find_mismatch(spec, name, host) for spec in specs)}

    def overcommitted(self) -> dict[str, str]:
        """Describe each live host whose instances request more than it offers, as after an upgrade or a resize."""
        return {
            name: f"its instances request {requested} MiB of memory, but together they can use {host.allocatable_mb} MiB"
            for name, host in self.hosts.items()
            if name not in self.dead and host.allocatable_mb is not None
            if (requested := self.requested_mb(name)) > host.allocatable_mb
        }


def added_shortages(before: Shortages, after: Shortages) -> dict[str, Shortage]:
    """Return the shortages that are new or worse. An existing one must not block a change that did not cause it."""
    return {
        name: new
        for name, new in sorted(after.items())
        if (old := before.get(name)) is None or new.instances > old.instances or new.request_mb > old.request_mb
    }


def shortages_without(workload: Workload, *hosts: str) -> dict[str, Shortage]:
    """Return what fits only with these hosts, even if they are already dead or drained."""
    before = replace(workload, dead=workload.dead - {*hosts}, drained=workload.drained - {*hosts})
    return added_shortages(before.forecast().shortages, replace(before, dead=before.dead | {*hosts}).forecast().shortages)


def movable_standbys(workload: Workload, hosts: Collection[str]) -> dict[str, StandbyRecord]:
    """Return the standby records of the applications whose volumes can move off these hosts, by application.

    Volumes can move if they are active on one of `hosts`, and their standby host is available and can run their services.
    """
    movable, unavailable = {}, {*hosts, *workload.dead, *workload.drained}
    for app, record in sorted(workload.standbys.items()):
        if record.active in hosts and record.standby in workload.hosts.keys() - unavailable:
            moved = workload.with_volumes_on(record.standby, record.volumes)
            users = (spec.name for spec in workload.specs.values() if set(spec.pinned_volumes) & set(record.volumes))
            if moved.forecast().shortages.keys().isdisjoint(users):
                movable[app], workload = record, moved
    return movable


def failover_shortages(workload: Workload) -> dict[str, Shortages]:
    """Return what would not fit after each live worker's failure.

    Empty if there is no answer: there are no services, no second worker, or workers whose size is not published yet.
    """
    workers = {name: host for name, host in workload.hosts.items() if "worker" in host.roles and name not in workload.dead}
    if not workload.specs or len(workers) < 2 or any(host.allocatable_mb is None for host in workers.values()):
        return {}
    before = workload.forecast()
    settled = replace(workload, assignments=before.assignments)
    results: dict[str, Shortages] = {name: {} for name in sorted(workers)}
    for name in results:
        if before.shortages or not _has_ample_capacity(settled, name, before.free_mb):
            results[name] = added_shortages(
                before.shortages, replace(settled, dead=settled.dead | {name}).forecast().shortages
            )
    return results


def blocking_environments(workload: Workload) -> tuple[list[str], dict[str, int]]:
    """Return the services that would fit better without environments, and each environment's MiB on their workers."""
    if not workload.environments:
        return [], {}
    production = {name: spec for name, spec in workload.specs.items() if spec.app not in workload.environments}
    without = replace(workload, specs=production).forecast().shortages
    blocked = [production[name] for name in added_shortages(without, workload.forecast().shortages) if name in production]

    def could_use(spec: ServiceSpec, name: str) -> bool:
        has_data = all(workload.volume_hosts.get(volume, name) == name for volume in spec.pinned_volumes)
        return has_data and not find_mismatch(spec, name, workload.hosts[name])

    held = Counter[str]()
    for name in sorted(workload.live_hosts - workload.drained):
        if any(could_use(spec, name) for spec in blocked):
            for spec in workload.assignments.get(name, {}).values():
                held[spec.app] += request_mb(spec)
    return [spec.name for spec in blocked], {app: size for app, size in held.most_common() if app in workload.environments}


def _has_ample_capacity(workload: Workload, failed: str, free_mb: Mapping[str, int]) -> bool:
    """Return whether each job and displaced service has a worker that could take everything from the failed one.

    The order of placement cannot matter then. This saves a forecast per host, which takes 0.3 s with 100 hosts.
    """
    others = {name: workload.hosts[name] for name in free_mb.keys() - workload.drained - {failed}}
    services = {name: {spec.name for spec in specs.values()} for name, specs in workload.assignments.items()}
    displaced_mb = workload.requested_mb(failed)

    def can_take(name: str, spec: ServiceSpec) -> bool:
        return (
            not find_mismatch(spec, name, others[name], free_mb[name] - displaced_mb)
            and all(workload.volume_hosts.get(volume) in (name, failed) for volume in spec.pinned_volumes)
            and (spec.replicas.all or not spec.is_one_per_host or spec.name not in services[name])
        )

    affected = (spec for spec in workload.specs.values() if spec.is_job or spec.name in services[failed])
    return all(any(can_take(name, spec) for name in others) for spec in affected)


def describe_memory_owners(workload: Workload, shortage: Shortage) -> str:
    """Return a suffix such as `; on w1, the application shop has 512 MiB`, or "" if there is only one application."""
    if shortage.reason is not ShortageReason.MEMORY or len({spec.app for spec in workload.specs.values()}) < 2:
        return ""
    requested = Counter[str]()
    for spec in workload.forecast().assignments.get(shortage.host, {}).values():
        requested[spec.app] += request_mb(spec)
    owners = ", ".join(f"{app} has {size} MiB" for app, size in requested.most_common())
    return sanitize_line(f"; on {shortage.host}, the application {owners}") if owners else ""


def shortage_hint(shortages: Shortages) -> str:
    """Return how to make the services fit."""
    hints = (
        f"add an {' or '.join(shortage.architectures)} worker, or provide {name} for another architecture"
        if shortage.reason is ShortageReason.ARCHITECTURE
        else "lower `memory` or `replicas` in services.yml, or add a worker"
        for name, shortage in shortages.items()
    )
    return sanitize_line("; ".join(dict.fromkeys(hints)))


def check_change_fits(before: Workload, after: Workload) -> None:
    """Raise RefusedError if a change leaves instances without a worker even while all hosts are available."""
    if added := added_shortages(before.recovered().forecast().shortages, after.recovered().forecast().shortages):
        reasons = {name: s.describe() + describe_memory_owners(after.recovered(), s) for name, s in added.items()}
        lines = (sanitize_line(f"{name} would not fit: {reason}") for name, reason in reasons.items())
        raise RefusedError(Refusal.NO_CAPACITY, "\n".join(lines), shortage_hint(added))
    sources = {host for name, host in before.volume_hosts.items() if after.volume_hosts.get(name) != host}
    if sources <= before.live_hosts:  # a service whose host is lost needs the memory more than a standby does
        check_reservations(before.recovered(), after.recovered())


def check_reservations(before: Workload, after: Workload) -> None:
    """Raise RefusedError if a change takes the memory that is reserved on a standby. A pair that lacks it is no obstacle."""
    kept = {
        app
        for app, record in after.standbys.items()
        if app in before.standbys and before.standbys[app].hosts == record.hosts
    }
    if kept and (lost := kept & after.forecast().unreserved_apps) and (lost := lost - before.forecast().unreserved_apps):
        records = [after.standbys[app] for app in sorted(lost)]
        lines = (f"{r.standby} would lack the memory to take over {', '.join(r.volumes)} from {r.active}" for r in records)
        hint = "lower `memory` or `replicas` in services.yml, or add a worker; nothing was changed"
        raise RefusedError(Refusal.NO_CAPACITY, sanitize_line("; ".join(lines)), hint)
