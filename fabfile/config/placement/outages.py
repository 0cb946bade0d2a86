"""Predict what stops if a host fails. `doctor`, the dashboard, plans, host commands and drills share this answer."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, IntEnum
from typing import Any

from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.capacity import Shortage
from nexus_agents.protocol.delivery import is_eligible
from nexus_agents.protocol.delivery_health import Gap
from nexus_agents.protocol.service_health import desired_count
from nexus_agents.protocol.spec import ServiceSpec, member_names

from ...common.formatting import join_truncated, sanitize_line
from ..model.cluster import majority
from ..services.keys.image import database_data_directory
from .capacity import Shortages, Workload, failover_shortages, movable_standbys, shortage_hint, shortages_without
from .dependencies import find_dependencies
from .workers import find_mismatch

_MAX_NAMED = 6  # services per sentence, and hosts per row


class Effect(IntEnum):
    """What a failure does to a service, from the least to the most severe."""

    NONE = 0
    DEGRADED = 1  # it keeps serving, but a lost instance is not replaced
    FAILOVER = 2  # requests fail until it has recovered automatically
    DOWN = 3  # requests fail until the host returns or an operator acts


class Cause(Enum):
    """Why a service is affected: the reason and its remedy. `{}` is the impact's subject."""

    ONLY_HOST = "there is no other host", "add two hosts: docs/guides/high-availability.md"
    BALANCER = "no other load balancer is available", "give another host the role loadbalancer in hosts.yml"
    QUORUM = "nothing moves without a quorum of managers", "run three managers: docs/guides/high-availability.md"
    VOLUME = "the volume {} is not replicated", "set standby: true on it: docs/guides/volumes.md#give-a-volume-a-standby"
    NO_STANDBY = (
        "the standby of {} cannot take over",
        "it must be current and stable, and needs enough memory and three managers: inv status",
    )
    STANDBY = "the standby of {} must take over", ""
    POSTGRES = "the database is not replicated", "set replicas: 3, as in docs/guides/postgres.md"
    MEMBERS = "no majority of its members would be ready", "inv status"
    WORKER = "no other worker is eligible", "start, undrain or add a worker with matching labels"
    PAUSED = "placement is paused", "inv resume"
    CAPACITY = "{}", ""
    VERSION = "the current version is missing on {}", "inv deploy"
    ONE_INSTANCE = "there is no second instance", "set replicas: 2 in services.yml, if it keeps no state of its own"
    ONE_HOST = "no ready instance is on another host", "start, undrain or add a worker with enough memory"
    HOST_PATH = "it restarts without its files in {}", "use a named volume: docs/guides/volumes.md"
    EXCLUSIVE = "the only instance must start on another host", ""
    ELECTION = "another member must take over", ""
    DEPENDENCY = "{} is unavailable", ""

    def __init__(self, reason: str, remedy: str) -> None:
        self.reason, self.remedy = reason, remedy


UNMOVABLE = (Cause.VOLUME, Cause.NO_STANDBY, Cause.POSTGRES, Cause.WORKER, Cause.CAPACITY)  # these keep a service in place


@dataclass(frozen=True, slots=True, kw_only=True)
class Impact:
    """One reason why a service is affected. `subject` names the volume, the dependency or the hosts of the cause."""

    service: str
    app: str
    effect: Effect
    cause: Cause
    subject: str = ""
    shortage: Shortage | None = None

    @property
    def reason(self) -> str:
        return sanitize_line(self.cause.reason.format(self.shortage.describe() if self.shortage else self.subject))

    @property
    def remedy(self) -> str:
        """Empty if the impact is unavoidable, or follows from another one."""
        return shortage_hint({self.service: self.shortage}) if self.shortage else self.cause.remedy

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        return {
            "service": self.service,
            "app": self.app,
            "effect": self.effect.name.lower(),
            "cause": self.cause.name.lower(),
            "reason": self.reason,
            "remedy": self.remedy or None,
        }


@dataclass(frozen=True, slots=True)
class Outage:
    """The result of a failure. A replicated database appears under its own name, without its members."""

    impacts: tuple[Impact, ...] = ()
    loses_quorum: bool = False
    is_worker: bool = False  # a failed host is a worker, and not the only host

    def effect_on(self, service: str) -> Effect:
        """Return the most severe effect on a service, given its qualified name."""
        return max((impact.effect for impact in self.impacts if impact.service == service), default=Effect.NONE)

    def caused_by(self, *causes: Cause) -> list[Impact]:
        return [impact for impact in self.impacts if impact.cause in causes]

    @property
    def shortages(self) -> Shortages:
        return {impact.service: impact.shortage for impact in self.impacts if impact.shortage}

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        return {"loses_quorum": self.loses_quorum, "impacts": [impact.json() for impact in self.impacts]}


def predict_outages(workload: Workload, gaps: Collection[Gap] = ()) -> dict[str, Outage]:
    """Return `predict_outage` for each live host, by name."""
    shortages, dependencies = failover_shortages(workload), find_dependencies(workload.specs, workload.routes)
    active = {record.active for record in workload.standbys.values()}
    return {
        host: predict_outage(workload, [host], gaps)
        if host in active
        else _Failure(workload, frozenset({host}), gaps, shortages.get(host, {}), dependencies).predict()
        for host in sorted(workload.live_hosts)
    }


def predict_outage(workload: Workload, hosts: Collection[str], gaps: Collection[Gap] = ()) -> Outage:
    """Return what happens if these hosts fail together, in addition to those that are already down.

    Args:
        gaps: The artifacts that hosts lack.
    """
    dependencies = find_dependencies(workload.specs, workload.routes)
    failing = {app: r for app, r in workload.standbys.items() if r.active in hosts and r.standby not in hosts}
    for app in [app for app in failing.keys() - workload.unsynced if not workload.takeover_obstacle(app)]:
        workload = workload.with_volumes_on(failing[app].standby, failing[app].volumes)
    return _Failure(workload, frozenset(hosts), gaps, shortages_without(workload, *hosts), dependencies).predict()


def predict_drain(workload: Workload, host: str) -> Outage:
    """Return what happens if a host is drained and then stops. The caller checks the quorum, and that nothing is paused."""
    resumed = replace(workload, paused=frozenset(), stopped=frozenset())  # a stopped service will need a host again
    dependencies = find_dependencies(workload.specs, workload.routes)
    for record in movable_standbys(workload, {host}).values():
        resumed = resumed.with_volumes_on(record.standby, record.volumes)
    shortages = shortages_without(replace(workload, volume_hosts=resumed.volume_hosts), host)
    return _Failure(resumed, frozenset({host}), (), shortages, dependencies, True).predict()


def unmovable_services(workload: Workload, host: str) -> list[Impact]:
    """Return the services that keep a drain from emptying the host: those with a volume there or no other worker."""
    assigned = {spec.name for spec in workload.assignments.get(host, {}).values() if not spec.is_job_run}
    impacts = predict_drain(workload, host).caused_by(*UNMOVABLE)
    return [impact for impact in impacts if impact.service in assigned and impact.effect is Effect.DOWN]


@dataclass(frozen=True, slots=True)
class _Failure:
    """The loss of the hosts `failed`, after which `shortages` would not fit."""

    workload: Workload
    failed: frozenset[str]
    gaps: Collection[Gap]
    shortages: Shortages
    dependencies: Mapping[str, Collection[str]]
    is_drain: bool = False  # the managers keep running

    def predict(self) -> Outage:
        specs = [spec for _, spec in sorted(self.workload.specs.items()) if self._is_active(spec)]
        if self.workload.hosts.keys() <= self.failed and not self.is_drain:
            return Outage(tuple(_impact(spec, Effect.DOWN, Cause.ONLY_HOST) for spec in specs), loses_quorum=True)
        impacts = [impact for spec in specs if (impact := self._on_database(spec) if spec.group else self._on_service(spec))]
        impacts += self._on_dependents(specs, impacts)
        balancers = self._with_role("loadbalancer")
        if balancers & self.failed and not self._surviving(balancers):  # services reach each other without one
            routed = {route.service for route in self.workload.routes}
            public = (spec for spec in specs if spec.name in routed or any(port.on_balancers for port in spec.ports))
            impacts += (_impact(spec, Effect.DOWN, Cause.BALANCER) for spec in public)
        return Outage(tuple(impacts), self._loses_quorum(), is_worker=bool(self._with_role("worker") & self.failed))

    def _is_active(self, spec: ServiceSpec) -> bool:
        is_scaled_to_zero = spec.replicas.is_zero and not (spec.is_job or spec.is_static_site)
        return not (spec.is_member or is_scaled_to_zero or spec.name in self.workload.stopped)

    def _with_role(self, role: str) -> set[str]:
        return {name for name, host in self.workload.hosts.items() if role in host.roles}

    def _surviving(self, hosts: set[str]) -> set[str]:
        return hosts - self.failed - self.workload.dead

    def _has_quorum(self) -> bool:
        managers = self._with_role("manager")
        return self.is_drain or not managers or len(self._surviving(managers)) >= majority(len(managers))

    def _loses_quorum(self) -> bool:
        return bool(self._with_role("manager") & self.failed) and not self._has_quorum()

    def _is_served_elsewhere(self, service: str) -> bool:
        hosts = self._surviving(self.workload.hosts_of(service))
        return any((service, host) not in self.workload.unready for host in hosts)

    def _on_database(self, proxy: ServiceSpec) -> Impact | None:
        """Any member may be the leader by the time its host fails. The election does not need the managers."""
        members = member_names(self.workload.specs, proxy.name)
        if not any(self.workload.hosts_of(member) & self.failed for member in members):
            return None
        if sum(map(self._is_served_elsewhere, members)) < majority(len(members)):
            return _impact(proxy, Effect.DOWN, Cause.MEMBERS)
        return _impact(proxy, Effect.FAILOVER, Cause.ELECTION)

    def _on_service(self, spec: ServiceSpec) -> Impact | None:
        workload, shortage = self.workload, self.shortages.get(spec.name)
        is_displaced = bool(workload.hosts_of(spec.name) & self.failed)
        for volume in () if spec.replicas.all else spec.pinned_volumes:  # with `all`, each worker has its own data
            record = next((record for record in workload.standbys.values() if volume in record.volumes), None)
            if record and record.active in self.failed:
                if workload.volume_hosts.get(volume) == record.standby:
                    return self._find_obstacle(spec) or _impact(spec, Effect.FAILOVER, Cause.STANDBY, volume)
                return _impact(spec, Effect.DOWN, Cause.NO_STANDBY, volume)
            if is_displaced or workload.volume_hosts.get(volume) in self.failed:
                return _impact(spec, Effect.DOWN, Cause.POSTGRES if spec.engine else Cause.VOLUME, volume)
        if spec.is_job:
            return self._find_obstacle(spec) if self._loses_quorum() or self._eligible(spec) & self.failed else None
        if not is_displaced or self._is_served_elsewhere(spec.name):
            return replace(_impact(spec, Effect.DEGRADED, Cause.CAPACITY), shortage=shortage) if shortage else None
        if obstacle := self._find_obstacle(spec):
            return obstacle
        if paths := spec.written_host_paths:
            return _impact(spec, Effect.FAILOVER, Cause.HOST_PATH, paths[0])
        if self._count(spec) > 1 or spec.replicas.all:
            return _impact(spec, Effect.FAILOVER, Cause.ONE_HOST)
        is_singleton = spec.in_place or database_data_directory(spec.image or "")  # two caches would each have half the data
        return _impact(spec, Effect.FAILOVER, Cause.EXCLUSIVE if is_singleton else Cause.ONE_INSTANCE)

    def _count(self, spec: ServiceSpec) -> int:
        return desired_count(spec, self.workload.counts.get(spec.name)) or 1

    def _eligible(self, spec: ServiceSpec) -> set[str]:
        pinned = {volume: self.workload.volume_hosts.get(volume, "") for volume in spec.pinned_volumes}
        return {name for name, host in self.workload.hosts.items() if is_eligible(spec, name, host, pinned)}

    def _find_obstacle(self, spec: ServiceSpec) -> Impact | None:
        """Return what prevents the service from starting on the remaining workers, if anything."""
        workload, shortage = self.workload, self.shortages.get(spec.name)
        workers = self._surviving(self._eligible(spec)) - workload.drained
        if not self._has_quorum():
            return _impact(spec, Effect.DOWN, Cause.QUORUM)
        if not workers:
            return _impact(spec, Effect.DOWN, Cause.WORKER)
        if workers <= workload.paused or workload.hosts_of(spec.name) & self.failed & workload.paused:
            return _impact(spec, Effect.DOWN, Cause.PAUSED)
        suitable = {
            n for n in workers - workload.paused if not find_mismatch(spec, n, workload.hosts[n], workload.free_mb(n))
        }
        if suitable and all(self._lacks_version(spec, name) for name in suitable):
            return _impact(spec, Effect.DOWN, Cause.VERSION, ", ".join(sorted(suitable)))
        if shortage:
            effect = Effect.DOWN if shortage.instances >= self._count(spec) else Effect.FAILOVER
            return replace(_impact(spec, effect, Cause.CAPACITY), shortage=shortage)
        return None

    def _lacks_version(self, spec: ServiceSpec, host: str) -> bool:
        """A gap names only one of the services that share an image."""
        missing = (gap.artifact for gap in self.gaps if gap.host == host and gap.is_current)
        return any(artifact.service == spec.name or artifact.name == spec.image for artifact in missing)

    def _on_dependents(self, specs: Collection[ServiceSpec], direct: Iterable[Impact]) -> list[Impact]:
        effects = {impact.service: impact.effect for impact in direct if impact.effect >= Effect.FAILOVER}
        inherited: dict[str, Impact] = {}
        pending = sorted(effects)
        while pending:
            dependency = pending.pop(0)
            effect = effects[dependency]
            for spec in specs:
                if dependency in self.dependencies[spec.name] and effect > effects.get(spec.name, Effect.NONE):
                    effects[spec.name] = effect
                    inherited[spec.name] = _impact(spec, effect, Cause.DEPENDENCY, dependency)
                    pending.append(spec.name)
        return list(inherited.values())


def _impact(spec: ServiceSpec, effect: Effect, cause: Cause, subject: str = "") -> Impact:
    return Impact(service=spec.name, app=spec.app, effect=effect, cause=cause, subject=subject)


def worsened_impacts(
    before: Mapping[str, Outage], after: Mapping[str, Outage], existing: Collection[str]
) -> dict[str, list[Impact]]:
    """Return the impacts that a change adds or makes more severe, by host. One that only moves to another host is not new.

    Args:
        existing: The services before the change. A new service counts only if its own settings would stop it.
    """
    known = [impact for outage in before.values() for impact in outage.impacts]

    def is_worse(host: str, new: Impact) -> bool:
        if not before:  # `init` has named the volumes of a new cluster, but cannot know the architectures of its images
            return new.effect is Effect.DOWN and new.cause is Cause.CAPACITY
        if new.service not in existing:
            return new.effect is Effect.DOWN and new.cause not in (Cause.BALANCER, Cause.QUORUM, Cause.DEPENDENCY)
        if new.effect is Effect.FAILOVER and not new.remedy:  # such as the election of a database that is now replicated
            return False
        same = [
            old.effect for old in known if (old.service, old.cause, old.subject) == (new.service, new.cause, new.subject)
        ]
        had_one_host = len(before) == 1
        return not had_one_host and new.effect > max([before.get(host, Outage()).effect_on(new.service), *same])

    return {host: [impact for impact in outage.impacts if is_worse(host, impact)] for host, outage in after.items()}


_VERBS = {Effect.DEGRADED: "would lose an instance", Effect.FAILOVER: "would pause", Effect.DOWN: "would stop"}


def describe_impacts(impacts: Iterable[Impact]) -> Iterator[tuple[str, Impact]]:
    """Yield a sentence for each distinct reason, with the first of its impacts: `api, web would stop: REASON`."""
    groups: dict[tuple[Effect, str], list[Impact]] = {}
    for impact in sorted(impacts, key=lambda impact: -impact.effect):
        groups.setdefault((impact.effect, impact.reason), []).append(impact)
    for (effect, reason), group in groups.items():
        names = join_truncated((impact.service for impact in group), _MAX_NAMED)
        yield sanitize_line(f"{names} {_VERBS[effect]}: {reason}"), group[0]


def outage_table(outages: Mapping[str, Outage]) -> list[tuple[str, ...]]:
    """Return a header and a row for each host and affected application, or nothing. Equal rows of hosts are merged."""
    hosts: dict[tuple[str, ...], list[str]] = {}
    for host, outage in outages.items():
        apps = {impact.service: impact.app for impact in outage.impacts if impact.effect >= Effect.FAILOVER}
        rows = [("all", "deploys, rescheduling", "-")] if outage.loses_quorum else []
        for app in sorted(set(apps.values())):
            effects = {short_name(app, name): outage.effect_on(name) for name in sorted(apps) if apps[name] == app}
            stops, pauses = ([n for n in effects if effects[n] is effect] for effect in (Effect.DOWN, Effect.FAILOVER))
            rows.append((app, ", ".join(stops) or "-", ", ".join(pauses) or "-"))
        for row in rows or [("-", "-", "-")]:
            hosts.setdefault(row, []).append(host)
    header = ("if this host fails", "application", "stops", "pauses for a failover")
    return [header, *((join_truncated(names, _MAX_NAMED), *row) for row, names in hosts.items())] if hosts else []
