"""Build the list of hosts that a deploy publishes for the primary, and describe its changes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.capacity import allocatable_mb
from nexus_agents.protocol.network import ClusterHost, DesiredHosts

from ...config.model.cluster import ROLES, Cluster, Host
from ...config.model.network import host_address
from ...config.model.secrets import Secrets
from ...session.facts.addresses import UNSPECIFIED, HostAddress, public_addresses
from ...session.facts.model import Facts
from ...session.facts.paths import IDENTITY_FILE

_MEMORY_TOLERANCE = 0.01  # of the total, which varies slightly between boots and kernel versions


def desired_hosts(
    cluster: Cluster,
    secrets: Secrets,
    addresses: Mapping[str, HostAddress],
    facts: Mapping[str, Facts],
    published: DesiredHosts | None,
    selected: Collection[str] = (),
) -> DesiredHosts:
    """Return the hosts of hosts.yml that are deployed once the `selected` ones are.

    Any other host keeps its published entry: it does not have the agents or the secrets for new roles and labels yet. If
    the list is missing, an unreachable host is assumed to be deployed, because it may still use its instances' addresses.

    Args:
        facts: The facts of the reachable hosts.
        published: The list that is in Consul, if any.
    """
    known, hosts = published.hosts if published else {}, {}
    for host in cluster.hosts:
        name, fact = host.name, facts.get(host.name)
        is_deployed = IDENTITY_FILE in fact.files if fact else published is None
        if name in known and name not in selected:
            hosts[name] = known[name]
        elif name in secrets.mesh and (name in selected or is_deployed):
            mesh = host_address(cluster.network, secrets.mesh[name].subnet)
            hosts[name] = _entry(cluster, host, mesh, addresses.get(name), fact, known.get(name))
    return DesiredHosts(range=cluster.network, hosts=hosts)


def _entry(
    cluster: Cluster, host: Host, mesh: str, address: HostAddress | None, facts: Facts | None, known: ClusterHost | None
) -> ClusterHost:
    external = {address.bind, address.advertise, *address.others} - {UNSPECIFIED} if address else set()
    # Behind port forwarding, sshd listens on another port than the one in hosts.yml.
    ports = {host.port, facts.ssh_port if facts else None}
    return ClusterHost(
        address=mesh,
        roles=host.roles,
        labels=dict(host.labels),
        external_addresses=tuple(sorted(ip for ip in external if ":" not in ip)),
        ssh_ports=tuple(sorted(port for port in ports if port)) or (22,),
        public_addresses=public_addresses(cluster, host, address),
        architecture=facts.arch if facts else None,
        allocatable_mb=_allocatable_mb(host, facts, known) if facts and host.has_role("worker") else None,
    )


def _allocatable_mb(host: Host, facts: Facts, known: ClusterHost | None) -> int:
    """Return the memory for services. A published value that is close enough stays, so that a reboot changes no plan."""
    total = facts.memory_kb // 1024
    measured = allocatable_mb(total, host.roles)
    published = known.allocatable_mb if known and known.roles == host.roles else None
    return published if published and abs(published - measured) <= total * _MEMORY_TOLERANCE else measured


def with_published_roles(cluster: Cluster, published: DesiredHosts) -> Cluster:
    """Return the inventory with the roles and labels that the primary uses, whatever hosts.yml has now.

    They decide which hosts get a service's secrets and images.
    """

    def as_published(host: Host) -> Host:
        known = published.hosts[host.name]
        return replace(host, roles=tuple(role for role in ROLES if role in known.roles), labels=known.labels)

    return replace(cluster, hosts=tuple(as_published(h) if h.name in published.hosts else h for h in cluster.hosts))


def diff_hosts(published: DesiredHosts | None, desired: DesiredHosts) -> tuple[str, ...]:
    """Return one line per change that publishing would make: `+ w3`, `~ w1 (labels: zone=a → zone=b)`, `- w2`."""
    before, after = published.hosts if published else {}, desired.hosts
    changed = (name for name in after if name in before and before[name] != after[name])
    return (
        *(f"+ {name}" for name in after if name not in before),
        *(f"~ {name} ({'; '.join(_describe_changes(before[name], after[name]))})" for name in changed),
        *(f"- {name}" for name in before if name not in after),
    )


def _describe_changes(before: ClusterHost, after: ClusterHost) -> Iterator[str]:
    old = _describe_fields(before)
    for field, text in _describe_fields(after).items():
        if text != old[field]:
            yield f"{field}: {old[field] or 'none'} → {text or 'none'}"


def _describe_fields(host: ClusterHost) -> dict[str, str]:
    return {
        "roles": ", ".join(host.roles),
        "labels": ", ".join(f"{key}={value}" for key, value in sorted(host.labels.items())),
        "addresses": ", ".join((host.address, *host.external_addresses)),
        "public addresses": ", ".join(host.public_addresses),
        "SSH ports": ", ".join(map(str, host.ssh_ports)),
        "architecture": host.architecture or "",
        "memory for services": "" if host.allocatable_mb is None else f"{host.allocatable_mb} MiB",
    }
