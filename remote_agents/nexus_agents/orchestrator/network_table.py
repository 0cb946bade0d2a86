"""Derive the network table from the desired services, the assignments and the previous table.

A worker's report can only keep an endpoint that the previous table lists on that worker. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ..protocol import naming
from ..protocol.applications import short_name
from ..protocol.assignments import AssignmentVersion
from ..protocol.network import (
    AddressLedger,
    Barrier,
    DesiredHosts,
    Endpoint,
    HttpSettings,
    NetworkTable,
    ServiceEntry,
    TableVersion,
)
from ..protocol.reports import InstanceReport
from ..protocol.spec import CheckKind, DesiredServices, NetworkMode, PortMapping, ServiceSpec
from .addresses import AddressPool, listed_addresses
from .assignments import Assignments, Unreadable
from .placement.model import InstanceReports


@dataclass(frozen=True, slots=True)
class NetworkInputs:
    """What the primary has read in this cycle. `published` is None if the services are unknown."""

    hosts: DesiredHosts
    published: DesiredServices | None
    reports: InstanceReports = field(default_factory=dict)
    confirmations: Mapping[str, TableVersion] = field(default_factory=dict)  # by `keys.CONFIRMATIONS`
    unreadable: Unreadable = field(default_factory=dict)
    reported_versions: Mapping[str, AssignmentVersion] = field(default_factory=dict)  # by host, if its report has one
    stored_versions: Mapping[str, AssignmentVersion] = field(default_factory=dict)  # of the assignments; set by the store
    fenced: frozenset[tuple[str, str]] = frozenset()  # (host, service); see `volume_store.fenced_services`
    offline_hosts: tuple[str, ...] = ()
    barriers: Mapping[str, Barrier] = field(default_factory=dict)


class NetworkPlanner:
    """Plans the successor of the stored table and ledger. Either is None if it is missing or invalid."""

    def __init__(
        self, table: NetworkTable | None, ledger: AddressLedger | None, inputs: NetworkInputs, epoch: int, seen: TableVersion
    ) -> None:
        """`seen` is the newest version that this process knows of. Routers ignore a table that is older than theirs."""
        stored = max([seen, *(record.version for record in (table, ledger) if record)])
        self._version = TableVersion(epoch=max(epoch, stored.epoch), serial=stored.serial + 1)
        self._intact_table = table if table and ledger and table.version == ledger.version == stored else None
        self.previous = table.services if table else ledger.recovered if ledger else {}
        if ledger is None or ledger.version < stored:
            is_first = stored == TableVersion() and not inputs.confirmations
            owners = listed_addresses(self.previous)
            ledger = AddressLedger(version=stored, owners=owners, complete_from=None if is_first else self._version)
        self.inputs, self.ledger = inputs, ledger
        self.pool = AddressPool(ledger, inputs.hosts, inputs.confirmations)

    def next_table(self, assignments: Assignments) -> tuple[NetworkTable, AddressLedger] | None:
        """Return the table and the ledger for these assignments, or None if the stored ones are still correct."""
        services = self.services(assignments)
        table = NetworkTable(
            version=self._version,
            hosts=self.inputs.hosts.hosts,
            services=services,
            offline_hosts=self.inputs.offline_hosts,
            barriers=self.inputs.barriers,
        )
        if self._intact_table and replace(self._intact_table, version=self._version) == table:
            return None
        # The addresses in an unreadable assignment are unknown if the table was lost, so its service keeps all of them.
        unreadable = {naming.service_of(name) for names in self.inputs.unreadable.values() for name in names}
        held = {a: name for a, name in self.ledger.owners.items() if name in unreadable and a not in self.ledger.withdrawn}
        ledger = self.pool.next_ledger(held | listed_addresses(services), self._version)
        return table, ledger

    def services(self, assignments: Assignments) -> dict[str, ServiceEntry]:
        """Return the table's entries. A service for which no address is free has none."""
        endpoints, assigned = dict[str, list[Endpoint]](), dict[str, ServiceSpec]()
        for host, instance, spec, address in self._addressed(assignments):
            if address:
                name = naming.service_of(instance)
                endpoints.setdefault(name, []).append(make_endpoint(host, instance, spec, address))
                if name not in assigned or assigned[name].unverified:
                    assigned[name] = spec
        for name, previous in self.previous.items():
            current = endpoints.get(name, [])
            endpoints[name] = [*current, *self._retained(previous.endpoints, current, assignments)]
        names = endpoints.keys() | (self.inputs.published.services if self.inputs.published else ())
        entries = {
            name: entry for name in names if (entry := self._entry(name, assigned.get(name), endpoints.get(name, ())))
        }
        return {
            name: replace(
                entries[name],
                address=address,
                endpoints=tuple(sorted(endpoints.get(name, ()), key=lambda e: (e.host, e.instance))),
            )
            for name, address in self.pool.service_addresses(entries).items()
        }

    def readdressed(self, assignments: Assignments) -> Assignments:
        """Return the assignments of the hosts on which an instance without a valid address gets a new one."""
        repaired: Assignments = {}
        taken = assigned_addresses(assignments)
        for host, instance, spec, address in self._addressed(assignments):
            if address is None and (new := self.pool.instance_address(naming.service_of(instance), host, taken)):
                repaired.setdefault(host, dict(assignments[host]))[instance] = replace(spec, address=new)
                taken.add(new)
        return repaired

    def _addressed(self, assignments: Assignments) -> Iterator[tuple[str, str, ServiceSpec, str | None]]:
        """Yield the host, name, spec and address of each instance with a network. An invalid address is None."""
        for name, host in sorted(self.inputs.hosts.hosts.items()):
            unused = set(host.instance_addresses()) if assignments.get(name) else set()
            for instance, spec in sorted(assignments.get(name, {}).items()):
                if spec.uses_host_ports:
                    yield name, instance, spec, host.address
                elif spec.network is NetworkMode.CLUSTER:
                    yield name, instance, spec, spec.address if spec.address in unused else None
                    unused -= {spec.address}

    def _retained(
        self, previous: Iterable[Endpoint], current: Iterable[Endpoint], assignments: Assignments
    ) -> Iterator[Endpoint]:
        """Yield the previous endpoints that are not among the `current` ones, but may still run."""
        listed, superseded = {(e.host, e.instance, e.revision, e.address) for e in current}, set[tuple[str, str]]()
        for endpoint in previous:
            host, instance = endpoint.host, endpoint.instance
            if (host, instance, endpoint.revision, endpoint.address) in listed or not self._is_on_its_host(endpoint):
                continue
            spec, report = assignments.get(host, {}).get(instance), self.inputs.reports.get(host, {}).get(instance)
            if instance in self.inputs.unreadable.get(host, ()):
                yield endpoint
            elif (host, naming.service_of(instance)) in self.inputs.fenced:
                continue
            elif spec is None or endpoint.draining:
                if is_reported(endpoint, report) or self._may_be_unreported(endpoint):
                    yield replace(endpoint, draining=True)
            else:
                # Reports lag, so the latest predecessor also stays until the assigned revision is reported.
                may_run = (host, instance) not in superseded and (report is None or report.revision != spec.revision)
                superseded.add((host, instance))
                if may_run or is_reported(endpoint, report):
                    yield endpoint

    def _may_be_unreported(self, endpoint: Endpoint) -> bool:
        """Return whether the worker's report is from before the instance's removal. It may have started it since."""
        reported = self.inputs.reported_versions.get(endpoint.host)
        if reported is None:
            return False
        return not endpoint.draining or reported < self.inputs.stored_versions.get(endpoint.host, reported)

    def _is_on_its_host(self, endpoint: Endpoint) -> bool:
        host = self.inputs.hosts.hosts.get(endpoint.host)
        return host is not None and endpoint.address in (host.address, *host.instance_addresses())

    def _entry(self, name: str, assigned: ServiceSpec | None, endpoints: Sequence[Endpoint]) -> ServiceEntry | None:
        """Return a service's names, networks and published ports, or None if the table does not list it."""
        published = self.inputs.published
        known = self.previous.get(name) or (_spec_entry(assigned) if assigned else None)
        if published is None or any(rejected.key == name for rejected in published.rejected):
            return known
        spec = published.services.get(name)
        if spec is None or not has_network(spec):  # another service may already have its aliases and ports
            return replace(known, aliases=(), publish=()) if known and endpoints else None
        if known and spec.uses_host_ports and not all(e.host_network for e in endpoints):
            return replace(_spec_entry(spec), networks=known.networks, internal=known.internal)  # for its old instances
        return _spec_entry(spec)


def has_network(spec: ServiceSpec) -> bool:
    """Return whether a service needs an entry in the table."""
    return spec.network is not NetworkMode.NONE and not spec.is_static_site


def assigned_addresses(assignments: Assignments) -> set[str]:
    """Return the addresses of all assigned instances."""
    return {spec.address for specs in assignments.values() for spec in specs.values() if spec.address}


def is_reported(endpoint: Endpoint, report: InstanceReport | None) -> bool:
    """Return whether the report on an endpoint's instance describes this revision at this address."""
    address = None if endpoint.host_network else endpoint.address
    return report is not None and (report.revision, report.address) == (endpoint.revision, address)


def make_endpoint(host: str, instance: str, spec: ServiceSpec, address: str) -> Endpoint:
    """Return the endpoint of an assigned instance."""
    main = [PortMapping(host=spec.port, container=spec.target_port or spec.port)] if spec.port else []
    http = HttpSettings(
        https_ports=spec.https_ports,
        h2c_ports=spec.h2c_ports,
        static_sha256=spec.static_sha256,
        check=spec.check if spec.check.kind is CheckKind.HTTP else None,
        check_host=spec.check_host,
    )
    return Endpoint(
        host=host,
        instance=instance,
        revision=spec.revision,
        address=address,
        port=spec.port,
        ports=(*main, *(port for port in spec.ports if not port.public)),
        published=tuple(
            PortMapping(host=p.host, container=p.container, protocol=p.protocol) for p in spec.ports if p.public
        ),
        host_network=spec.uses_host_ports,
        http=http if spec.routed and not spec.unverified else None,
    )


def _spec_entry(spec: ServiceSpec) -> ServiceEntry:
    """Return a spec's entry, without its address and endpoints."""
    if spec.unverified:  # from a worker's disk, so it must not claim names or open ports on other hosts
        return ServiceEntry(address="", app=spec.app, networks=spec.networks, internal=spec.internal)
    own_name = short_name(spec.app, spec.name)
    return ServiceEntry(
        address="",
        app=spec.app,
        aliases=tuple(name for name in dict.fromkeys((*spec.aliases, spec.hostname)) if name and name != own_name),
        networks=spec.networks,
        internal=spec.internal,
        publish=tuple(port for port in spec.ports if port.public),
        prefer_local=spec.prefer_local,
        is_member=spec.is_member,
    )
