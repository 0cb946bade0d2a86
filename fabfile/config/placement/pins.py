"""Record in the specs what the services' data depends on: the hosts of their host paths, and their hostname.

services.yml has neither, so each deploy takes them over from the published specs. Neither is part of the revision, and
recording them restarts nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.capacity import HOST_LABEL, named_hosts
from nexus_agents.protocol.spec import Replicas, ServiceSpec, container_hostname

from ..model.service import Published, Service, Services
from .capacity import Workload

PINS_SINCE = (0, 8)  # the first version whose agents apply them


@dataclass(frozen=True, slots=True)
class PinInputs:
    """The cluster in which the services will run.

    Attributes:
        published: The state that the cluster flow leaves.
        workload: Returns what runs where, or None if nothing new can be recorded now. It is called only when needed.
        missing_paths: The host paths that each worker is known to lack.
    """

    published: Published
    workload: Callable[[], Workload | None]
    missing_paths: Mapping[str, Collection[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _PathUser:
    """The hosts of the first service that uses a host path, before and after the deploy."""

    before: set[str]
    after: set[str]


def with_pins[S: Services](services: S, inputs: PinInputs) -> S:
    """Return the services with their `default_hostname`, and with the label `host` if they use data in a host path."""
    pinned = {
        service.name: _with_hostname(service, _predecessor(service, services, inputs.published), inputs)
        for service in services
    }
    written = {path for service in services for path in service.written_host_paths}
    users = [s for s in pinned.values() if _mounted(s) & written and not s.replicas.all]
    deployed, first_users = inputs.published.services, dict[str, _PathUser]()
    # Those that have a host already come first, so that the other users of a path can follow them.
    for service in sorted(
        users, key=lambda s: (not s.written_host_paths, HOST_LABEL not in s.labels, s.name not in deployed)
    ):
        paths = sorted(_mounted(service) & written)
        leader = next((first_users[path] for path in paths if path in first_users), _PathUser(set(), set()))
        recorded = named_hosts(deployed[service.name].labels) if service.name in deployed else set()
        hosts = _volume_hosts(service, inputs.published)
        if not hosts and (hosts := _choose_hosts(service, recorded, leader, pinned, inputs)):
            # The label in services.yml can be a custom one from hosts.yml, and stays if it selects the same hosts.
            is_explicit = HOST_LABEL in service.labels and hosts == _workers_for(service, inputs.published)
            pinned[service.name] = service if is_explicit else _on_hosts(service, hosts)
        for path in paths if hosts else ():
            first_users.setdefault(path, _PathUser(recorded, hosts))
    return replace(services, entries=tuple(pinned.values()))


def _mounted(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in spec.volumes if not mount.shared}


def _on_hosts(service: Service, hosts: Collection[str]) -> Service:
    return replace(service, labels={**service.labels, HOST_LABEL: ",".join(sorted(hosts))})


def _workers_for(service: Service, published: Published) -> set[str]:
    return Workload(hosts=published.hosts.hosts if published.hosts else {}).workers_for(service)


def _volume_hosts(spec: ServiceSpec, published: Published) -> set[str]:
    """Return where the named volumes are. They hold a service there, and a label would prevent their restore elsewhere."""
    return {published.volume_hosts[name] for name in spec.pinned_volumes if name in published.volume_hosts}


def _choose_hosts(
    service: Service, recorded: set[str], leader: _PathUser, others: Mapping[str, Service], inputs: PinInputs
) -> set[str]:
    """Return the hosts to which a service is tied: those that it has used, then those of the `leader`, then new ones."""
    published, count = inputs.published, max(1, service.replicas.max)
    hosts = published.hosts.hosts if published.hosts else {}
    workers = _workers_for(service, published)
    eligible = {host for host in workers if _mounted(service).isdisjoint(inputs.missing_paths.get(host, ()))}
    peers = leader.after & eligible
    if peers and recorded and recorded == leader.before and recorded.isdisjoint(peers):
        return set(sorted(peers)[:count])  # they have shared a directory, and move together
    recorded = recorded & eligible
    is_complete = len(recorded) == min(count, len(eligible)) or (recorded and service.replicas.is_zero)
    if is_complete or (workload := inputs.workload()) is None:
        return recorded
    assigned = workload.hosts_of(service.name) & eligible
    if not service.written_host_paths:  # a reader follows the writer, unless that would move an instance
        return peers if assigned <= peers else set()
    candidates = [*sorted(assigned), *sorted(recorded), *sorted(peers)]
    chosen = set(list(dict.fromkeys(candidates))[:count])
    if service.pinned_volumes:  # a worker may have data for a new volume, which must decide
        return chosen
    if len(chosen) < count and (free := eligible - chosen):
        wanted = Replicas(min=count - len(chosen), max=count - len(chosen))
        candidate = replace(_on_hosts(service, free).spec(), schedule=None, replicas=wanted)
        specs = {name: spec for name, spec in published.services.items() if spec.app != service.app}
        specs |= {name: other.spec() for name, other in others.items()} | {service.name: candidate}
        forecast = replace(workload, hosts=hosts, specs=specs).forecast()
        chosen |= replace(workload, assignments=forecast.assignments).hosts_of(service.name) & free
    return chosen


def _predecessor(service: Service, services: Services, published: Published) -> ServiceSpec | None:
    """Return the deployed spec of a service, which is that of a removed service with its volumes if it was renamed."""
    if service.name in published.services or not service.pinned_volumes:
        return published.services.get(service.name)
    names = {other.name for other in services}
    removed = (spec for spec in published.services.values() if spec.app == service.app and spec.name not in names)
    return next((spec for spec in removed if spec.pinned_volumes == service.pinned_volumes), None)


def _with_hostname(service: Service, deployed: ServiceSpec | None, inputs: PinInputs) -> Service:
    """Give a container with a named volume a hostname that a move does not change. A deployed one keeps its current name."""
    if deployed and deployed.default_hostname:
        return replace(service, default_hostname=deployed.default_hostname)
    if not service.has_movable_container or service.hostname or service.engine or not (workload := inputs.workload()):
        return service
    name = short_name(service.app, (deployed or service).name)
    instances = [(h, s) for h, specs in workload.assignments.items() for s in specs.values() if s.name == service.name]
    if assigned := next((spec.default_hostname for _, spec in instances if spec.default_hostname), ""):
        return replace(service, default_hostname=assigned)  # a snapshot restore has withheld or replaced the published spec
    if len({host for host, _ in instances}) == 1:
        host, spec = instances[0]
        instance = name if service.can_overlap else short_name(spec.app, spec.instance)
        return replace(service, default_hostname=container_hostname(instance, host))
    if deployed and deployed.pinned_volumes:
        # It is stopped, or had `replicas: all`. A later deploy records the name if the host is not known yet.
        hosts = _volume_hosts(deployed, inputs.published)
        return replace(service, default_hostname=container_hostname(name, min(hosts))) if hosts else service
    record = inputs.published.records.get(service.app, ApplicationRecord())
    if service.name in record.hostnames:  # it was removed, and returns to its volumes
        return replace(service, default_hostname=record.hostnames[service.name])
    unused = set(record.volumes).difference(*(spec.pinned_volumes for spec in inputs.published.services.values()))
    if unused.issuperset(service.pinned_volumes) and (hosts := _volume_hosts(service, inputs.published)):
        return replace(
            service, default_hostname=container_hostname(name, min(hosts))
        )  # likewise, before names were recorded
    # Without a suffix, the service's name would resolve to the instance itself, and bypass its port mappings.
    return replace(service, default_hostname=container_hostname(name, "0"))
