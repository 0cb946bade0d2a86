"""Work out the ports and container engines that services require."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from nexus_agents.protocol.spec import PortProtocol, ServiceSpec

from ...common.errors import RefusedError, ValidationError
from ...common.refusals import Refusal
from ...config.model.cluster import Host
from ...config.model.service import Published, Services
from ...facts.model import Facts
from ..desired.firewall import OpenPort, deployed_service_ports, ports_to_open


def has_unneeded_open_ports(facts: Mapping[str, Facts], services: Services, hosts: Collection[Host]) -> bool:
    """Return whether a deployed firewall opens a port that these services do not need."""
    needed = required_service_ports(services, None, hosts) or {}
    return any(set(deployed_service_ports(fact.files)) - set(needed.get(name, ())) for name, fact in facts.items())


def versions_on_old_ports(services: Services, running: Iterable[ServiceSpec]) -> tuple[ServiceSpec, ...]:
    """Return the running versions whose ports differ from the desired ones. They serve traffic until they are replaced."""
    new = {service.name: service.spec() for service in services}
    return tuple(
        old for old in running if old.name in new and (old.port, old.ports) != (new[old.name].port, new[old.name].ports)
    )


def _host_ports(spec: ServiceSpec | None) -> set[str]:
    """Return the service's host ports, for example `8080` and `53/udp`."""
    if spec is None:
        return set()
    extra_ports = {str(port.host) + "/udp" * (port.protocol == PortProtocol.UDP) for port in spec.ports}
    return extra_ports | {str(spec.port)} if spec.port else extra_ports


def newly_assigned_ports(services: Services, published: Published) -> dict[str, str]:
    """Map each port that this deploy assigns to the name of its new service."""
    known = published.services
    return {port: s.name for s in services for port in _host_ports(s.spec()) - _host_ports(known.get(s.name))}


def check_ports_vacated(services: Services, published: Published) -> None:
    """Raise RefusedError if a service gets a port that an old version of another service still uses.

    The old version would pass the new service's health check and receive its traffic. A conflict that is already published
    is allowed, because otherwise no deploy could fix it.
    """
    taken = newly_assigned_ports(services, published)
    source = services.source.name if services.source else "services.yml"
    for old in published.draining_specs:
        for port in sorted(_host_ports(old) & taken.keys()):
            if (name := taken[port]) != old.name:
                text = f"{old.name} still runs on port {port} and would answer requests for {name}"
                raise RefusedError(
                    Refusal.PORT_IN_USE,
                    ValidationError(("services", name), text, services.service(name).line).render(source),
                    f"use two deploys: first move {old.name} to an unused port; "
                    f"once all its instances are replaced (inv service.list), assign {port} to {name}",
                )


def hosts_without_engine(services: Services, selected: Collection[Host], facts: Mapping[str, Facts]) -> tuple[str, ...]:
    """Return the hosts that can be assigned a container but lack Docker, its client or the AppArmor parser."""
    images = [s for s in services if s.image is not None]
    return tuple(h.name for h in selected if facts[h.name].docker != "ready" and any(s.can_run_on(h) for s in images))


def required_service_ports(
    services: Services, published: Published | None, hosts: Collection[Host]
) -> dict[str, tuple[OpenPort, ...]] | None:
    """Return the service ports to open on each host, or None if the services are unknown.

    With a services.yml, these are the ports of the desired services and of the old versions that still run. Without one,
    they are the ports of the published services.
    """
    known = published or Published()
    if services.source is not None:
        return ports_to_open([*(service.spec() for service in services), *known.draining_specs], hosts, known.volume_hosts)
    if published is None or published.unreadable:
        return None
    return ports_to_open(published.services.values(), hosts, known.volume_hosts)
