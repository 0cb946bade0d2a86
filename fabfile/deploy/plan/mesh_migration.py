"""Decide whether a cluster must move onto the mesh, and check that it can. Delete this with `deploy.mesh_migration`."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import HostError, MultipleErrors, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...facts.addresses import UNSPECIFIED, HostAddress
from ...facts.identity import HostIdentity, consul_addresses, read_identities
from ...facts.model import Facts
from ...facts.paths import NETWORK_UNIT
from ..desired.firewall import cluster_addresses

_IPV4_ADDRESS = re.compile(r"[0-9]+(?:\.[0-9]+){3}")


def is_pending(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> bool:
    """Return whether a deploy must start or resume the migration. Only managers count: a worker must not trigger it."""
    managers = (identities.get(host.name) for host in cluster.hosts_with_role("manager"))
    return any(identity and identity.had_role("manager") and not identity.network for identity in managers)


def require_finished(cluster: Cluster, facts: Mapping[str, Facts]) -> None:
    """Raise RefusedError if the migration is pending. For commands that deploy only after an irreversible step."""
    if is_pending(cluster, read_identities(facts)):
        raise RefusedError(
            Refusal.MESH_MIGRATION_PENDING,
            "the cluster is from an older release and is not on the mesh yet",
            f"first run inv deploy --hosts all; if a host is permanently lost, delete it from {cluster.source.name} before",
        )


def require_all_hosts(cluster: Cluster, selected: Collection[Host], errors: Sequence[HostError]) -> None:
    """Raise unless every host is reachable and selected. A host that stayed behind could not reach the cluster."""
    if errors:
        hint = "all hosts must move to the mesh together: make this host reachable, or remove it from hosts.yml"
        raise MultipleErrors([HostError(error.host, error.reason, hint) for error in errors])
    if len(selected) < len(cluster.hosts):
        raise RefusedError(
            Refusal.PARTIAL_MESH_MIGRATION,
            "the cluster is not on the mesh yet, and all hosts must move together",
            "inv deploy --hosts all",
        )


def old_addresses(addresses: Mapping[str, HostAddress], facts: Mapping[str, Facts]) -> tuple[str, ...]:
    """Return the addresses from which the firewalls accept cluster traffic until the last step."""
    meshed = {address.mesh for address in addresses.values()}
    return cluster_addresses(addresses.values(), {a for f in facts.values() for a in consul_addresses(f)} - meshed)


def require_same_managers(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> None:
    """Raise RefusedError if a deployed host gains or loses the manager role. All servers restart at once."""
    for host in cluster.hosts:
        roles = identities[host.name].roles if host.name in identities else None
        if roles is not None and ("manager" in roles) != host.has_role("manager"):
            raise RefusedError(
                Refusal.QUORUM_AT_RISK,
                f"the manager role of {host.name} cannot change while the cluster moves to the mesh",
                f"restore its roles in {cluster.source.name} and deploy; then change them",
            )


def find_old_address_warnings(specs: Iterable[ServiceSpec], addresses: Mapping[str, HostAddress]) -> Iterator[str]:
    """Yield a warning for each service whose command or environment names a host's own address."""
    hosts = {ip: name for name, a in addresses.items() for ip in (a.bind, a.advertise) if ip != UNSPECIFIED}
    for spec in specs:
        settings = " ".join((*(spec.command or ()), *spec.env.values(), *spec.options.extra_hosts))
        for ip in sorted(set(_IPV4_ADDRESS.findall(settings)) & hosts.keys()):
            yield (
                f"{spec.name} names {ip}, the address of {hosts[ip]}, where the ports of services close in this deploy; "
                "connect to a service by its name, and listen on 0.0.0.0"
            )


def check_rollback(host: str, previous: HostIdentity | None, facts: Facts) -> None:
    """Raise RefusedError if the previous generation is from before the host had finished its move to the mesh."""
    if any(unit.name == NETWORK_UNIT for unit in facts.manifest.units) and not (previous and previous.network):
        raise RefusedError(
            Refusal.ROLLBACK_LEAVES_MESH,
            f"{host}: the previous generation is from before the host joined the mesh",
            "change hosts.yml and deploy instead",
        )
