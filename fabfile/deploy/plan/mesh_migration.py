"""Decide whether a cluster must move onto the mesh, and check that it can. Delete this with `deploy.mesh_migration`."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from nexus_agents.protocol.spec import NetworkMode, PortProtocol

from ...common.errors import HostError, MultipleErrors, RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host
from ...config.model.network import MESH_PORT
from ...config.model.ports import port_ranges_by_protocol
from ...config.model.service import Published, Services
from ...facts.addresses import UNSPECIFIED, HostAddress
from ...facts.identity import HostIdentity, consul_addresses, read_identities
from ...facts.model import Facts, FileFact
from ...facts.paths import FIREWALL_FORWARD_FILE, FIREWALL_RULES_FILE, FIREWALL_UFW_FILE, NETWORK_UNIT
from ..desired.firewall import OldPorts, cluster_addresses
from .compatibility import NETWORK_FORMAT

_IPV4_ADDRESS = re.compile(r"[0-9]+(?:\.[0-9]+){3}")
_LOOPBACK = re.compile(r"(?<![\w.-])(?:localhost|127\.0\.0\.1|\[::1\])(?![\w.-])")
# These match the firewall rules of earlier releases, and templates/firewall/old-ports.nft.j2.
_NFT_SERVICES_MARKER = "# Services"
_NFT_RULE = re.compile(
    r'^\t*(ip saddr @cluster |iifname "nexus-wg" )?(tcp|udp) dport \{ ([\d, -]+) \} (?:accept$|meta mark)', re.MULTILINE
)
_UFW_RULE = re.compile(r"^(in on nexus-wg )?proto (tcp|udp) from ([\d.]+|any) to any port ([\d,:]+)$", re.MULTILINE)
_PORT_RANGE = re.compile(r"(\d{1,5})(?:[-:](\d{1,5}))?")
_PUBLIC_PORTS = {80, 443, MESH_PORT}  # in ufw's rules, but not ports of a service
_CLUSTER_PORTS = {8300, 8301, 8303}  # likewise: Consul and metrics


def _has_finished(identity: HostIdentity) -> bool:
    return bool(identity.network) and identity.spec_format >= NETWORK_FORMAT


def is_pending(cluster: Cluster, identities: Mapping[str, HostIdentity]) -> bool:
    """Return whether a deploy must start or resume the migration. Only managers count: a worker must not trigger it."""
    managers = (identities.get(host.name) for host in cluster.hosts_with_role("manager"))
    return any(identity and identity.had_role("manager") and not _has_finished(identity) for identity in managers)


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


def require_services_file(services: Services, published: Published | None) -> None:
    """Raise RefusedError if the cluster has services but services.yml is missing. Only new specs can move the instances."""
    if services.source is None and published and published.services:
        raise RefusedError(
            Refusal.PARTIAL_MESH_MIGRATION,
            "the upgrade gives every service a new version, but there is no services.yml",
            "deploy from the directory that has the cluster's services.yml; nothing was changed",
        )


def open_service_ports(files: Mapping[str, FileFact]) -> OldPorts:
    """Return the ports of services that a host's firewall opens. Consul, which has the specs, may be stopped."""

    def text(path: str) -> str:
        return ((files[path].content if path in files else None) or b"").decode("utf-8", "replace")

    cluster: set[tuple[PortProtocol, int]] = set()
    public: set[tuple[PortProtocol, int]] = set()
    for path in (FIREWALL_RULES_FILE, FIREWALL_FORWARD_FILE):
        for source, protocol, ranges in _NFT_RULE.findall(text(path).partition(_NFT_SERVICES_MARKER)[2]):
            (cluster if source else public).update((PortProtocol(protocol), port) for port in _expand(ranges))
    for device, protocol, source, ranges in _UFW_RULE.findall(text(FIREWALL_UFW_FILE)):
        found, ignored = (public, _PUBLIC_PORTS) if source == "any" and not device else (cluster, _CLUSTER_PORTS)
        found.update((PortProtocol(protocol), port) for port in _expand(ranges) - ignored)
    return OldPorts(port_ranges_by_protocol(cluster), port_ranges_by_protocol(public))


def _expand(ranges: str) -> set[int]:
    return {port for first, last in _PORT_RANGE.findall(ranges) for port in range(int(first), int(last or first) + 1)}


def find_warnings(services: Services, published: Published | None, addresses: Mapping[str, HostAddress]) -> Iterator[str]:
    """Yield a warning for each setting that changes its meaning in the upgrade, and for each rollback that it ends."""
    hosts = {ip: name for name, a in addresses.items() for ip in (a.bind, a.advertise, *a.others) if ip != UNSPECIFIED}
    advice = "connect to a service by its name, and listen on 0.0.0.0"
    for spec in (service.spec() for service in services):
        arguments = (*(spec.command or ()), *(spec.options.entrypoint or ()), *spec.release)
        variables = (*spec.env.values(), *(part for parts in spec.secret_env.values() for part in parts))
        settings = " ".join((*arguments, *variables, *spec.options.extra_hosts))
        for ip in sorted(set(_IPV4_ADDRESS.findall(settings)) & hosts.keys()):
            yield f"{spec.name} names {ip}, the address of {hosts[ip]}, where this deploy closes service ports; {advice}"
        # A container has always had its own loopback interface.
        if (match := _LOOPBACK.search(settings)) and (spec.image is None or spec.network is NetworkMode.HOST):
            reached = "services with `network: host`" if spec.network is NetworkMode.HOST else "the instance itself"
            yield f"{spec.name} names {match[0]}, which reaches only {reached} after this deploy; {advice}"
        old = published.services.get(spec.name) if published else None
        if old and old.network is None and old.rolled_back_from:
            yield f"{spec.name} was rolled back, but this deploy starts the version in services.yml; check it first"


def check_rollback(host: str, previous: HostIdentity | None, facts: Facts) -> None:
    """Raise RefusedError if the previous generation is from before the host had finished its move to the mesh."""
    if any(unit.name == NETWORK_UNIT for unit in facts.manifest.units) and not (previous and _has_finished(previous)):
        raise RefusedError(
            Refusal.ROLLBACK_LEAVES_MESH,
            f"{host}: the previous generation is from before the host joined the mesh",
            "change hosts.yml and deploy instead",
        )
