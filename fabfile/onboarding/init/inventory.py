"""Propose the names, roles and addresses of the hosts, and render hosts.yml. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address

from nexus_agents.protocol.capacity import allocatable_mb, request_mb
from nexus_agents.protocol.network import ClusterHost

from ...common.errors import InputError, RefusedError
from ...common.refusals import Refusal
from ...config.inventory.parser import RESERVED_HOST_NAMES
from ...config.model.cluster import Host, Role
from ...config.model.network import MESH_PORT
from ...config.placement.capacity import Workload
from ...config.yaml.validators import normalize_ip
from ...session.facts.firewalls import FIREWALLD_NAME, blocking_firewalls, firewalld_commands
from ...session.facts.identity import read_identities
from ...session.facts.model import Facts
from ..importers.writer import render_value
from .model import Target, to_name

LOCAL_BACKUP_LIMIT = "backups on the same server undo mistakes, but do not survive the loss of that server"
_WEB_PORTS = {80, 443}
_MIN_MEMORY_KB = 850_000  # what the kernel reports for a 1 GB server, with a margin
_MIN_DISK_KB = 2 << 20


def name_hosts(targets: Sequence[Target]) -> list[Host]:
    """Name the hosts after their aliases or DNS names if those are distinct, or else host1, host2, …

    The roles are placeholders, which `propose_hosts` replaces after the hosts have been probed.
    """
    numbered = [f"host{n}" for n in range(1, len(targets) + 1)]
    labels = ["" if normalize_ip(target.ssh) else to_name(target.ssh.partition(".")[0]) for target in targets]
    names = [
        label
        if label[:1].isalpha() and labels.count(label) == 1 and label not in (*RESERVED_HOST_NAMES, *numbered)
        else number
        for label, number in zip(labels, numbered, strict=True)
    ]
    return [Host(name, t.ssh, ("manager",), user=t.user, port=t.port) for name, t in zip(names, targets, strict=True)]


def visitor_addresses(facts: Mapping[str, Facts], addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the IP address at which visitors reach each host, by host name.

    `addresses` has the addresses that SSH connects to. A private address, as in a VPN, is replaced with the host's public
    IPv4 address if the host has one. A loopback address is never replaced.
    """
    chosen = dict(addresses)
    for name in addresses.keys() & facts.keys():
        candidates = (addresses[name], *(ip for ip in facts[name].external_addresses() if ":" not in ip))
        if not ip_address(addresses[name]).is_loopback:
            chosen[name] = next((ip for ip in candidates if ip_address(ip).is_global), addresses[name])
    return chosen


def exclude_balancers(
    names: Sequence[str], addresses: Mapping[str, str], listening: Mapping[str, set[int]]
) -> dict[str, str]:
    """Return the hosts that get no load balancer, each with the reason. The result never includes all hosts."""
    public = [name for name in names if name in addresses and ip_address(addresses[name]).is_global]
    excluded = {}
    for name in names:
        if name not in addresses:
            excluded[name] = "SSH does not reach it directly"
        elif list(addresses.values()).count(addresses[name]) > 1:
            excluded[name] = "it shares its address with another host"
        elif public and name not in public:
            excluded[name] = "it has only a private address"
    if len(excluded) == len(names):
        del excluded[next(iter(public or addresses or names))]
    busy = {name: f"TCP {_join(used)} is in use" for name in names if (used := listening.get(name, set()) & _WEB_PORTS)}
    has_free_host = len(busy | excluded) < len(names)  # otherwise `host_steps` asks to free the ports
    return busy | excluded if has_free_host else excluded


def propose_roles(memory_kb: Sequence[int], balancers: Collection[int]) -> list[tuple[Role, ...]]:
    """Return the roles of hosts with these memory sizes. `balancers` has the indexes of the load balancers.

    Every host is a worker. The largest hosts are the managers: three if possible, or else one, because two would lose the
    quorum if either failed.
    """
    # Servers of the same size report slightly different values, which must not change the operator's order.
    by_size = sorted(range(len(memory_kb)), key=lambda n: -round(memory_kb[n] / (1 << 20)))
    holders: dict[Role, Collection[int]] = {
        "manager": by_size[: 3 if len(by_size) >= 3 else 1],
        "worker": by_size,
        "loadbalancer": balancers,
    }
    return [tuple(role for role in holders if n in holders[role]) for n in range(len(memory_kb))]


def propose_hosts(
    hosts: Sequence[Host], facts: Mapping[str, Facts], addresses: Mapping[str, str], without_balancer: Collection[str] = ()
) -> list[Host]:
    """Complete the hosts' entries. `addresses` has the IP address that SSH connects to, for directly reachable hosts."""
    proposed = []
    balancers = [n for n, host in enumerate(hosts) if host.name not in without_balancer]
    for host, roles in zip(hosts, propose_roles([facts[host.name].memory_kb for host in hosts], balancers), strict=True):
        fact = facts[host.name]
        blocking = blocking_firewalls(fact.unmanaged_firewalls)
        proposed.append(
            replace(
                host,
                roles=roles,
                advertise=_nat_address(host, fact, addresses),
                firewall_coexist=bool(blocking) and FIREWALLD_NAME not in blocking,
            )
        )
    return proposed


def worker_capacity(
    hosts: Sequence[Host], facts: Mapping[str, Facts], deployed: Workload, replaced_app: str = ""
) -> dict[str, ClusterHost]:
    """Return the available workers whose memory size is known, by name.

    `allocatable_mb` of each worker is the memory that remains after the requests of deployed services. The services of
    `replaced_app` are not subtracted.
    """
    workers = {}
    for host in hosts:
        entry = deployed.hosts.get(host.name, ClusterHost(address="", roles=host.roles, labels=host.labels))
        if fact := facts.get(host.name):
            entry = replace(entry, architecture=fact.arch, allocatable_mb=allocatable_mb(fact.memory_kb >> 10, host.roles))
        if host.has_role("worker") and entry.allocatable_mb and host.name not in deployed.dead | deployed.drained:
            others = (spec for spec in deployed.assignments.get(host.name, {}).values() if spec.app != replaced_app)
            workers[host.name] = replace(entry, allocatable_mb=max(0, entry.allocatable_mb - sum(map(request_mb, others))))
    return workers


def _nat_address(host: Host, facts: Facts, addresses: Mapping[str, str]) -> str | None:
    """Return the public address to advertise for a host behind NAT, or None.

    The result is None if a deploy can find the address in `ssh` or on an interface, or if hosts share the address.
    """
    address = addresses.get(host.name)
    if not address or address in (host.ssh, *facts.external_addresses()) or list(addresses.values()).count(address) > 1:
        return None
    return address if ip_address(address).is_global else None


def check_distinct(hosts: Sequence[Host], facts: Mapping[str, Facts]) -> None:
    """Raise InputError if two SSH destinations are the same machine.

    Containers share a boot ID, and hosts at different clouds can share a private address, so both must match.
    """
    seen: dict[object, Host] = {}
    for host in hosts:
        first = seen.setdefault((facts[host.name].boot_id, facts[host.name].addresses), host)
        if first is not host:
            raise InputError(
                [f"{first.name} ({first.ssh}) and {host.name} ({host.ssh}) are the same machine"],
                "list each server once; one server is enough for a cluster",
            )


def find_members(hosts: Sequence[Host], facts: Mapping[str, Facts]) -> dict[str, Facts]:
    """Return the facts of the hosts by their names in the cluster. The result is empty if no host is in a cluster.

    Raises:
        RefusedError: Some hosts belong to a cluster that the others do not belong to.
    """
    identities = read_identities(facts)
    is_mixed = len({identities[host.name].id if host.name in identities else None for host in hosts}) > 1
    for host in hosts:
        if is_mixed and (identity := identities.get(host.name)):
            raise RefusedError(
                Refusal.OTHER_CLUSTER,
                f"{host.ssh} already belongs to the cluster {identity.cluster}, but not all of these servers do",
                "to add an application to that cluster, list only its managers; to reuse the host, "
                "first run inv host.remove or inv destroy in that cluster's directory",
            )
    return {identity.host: facts[name] for name, identity in identities.items()}


def parse_listening_ports(text: str) -> set[int]:
    """Return the ports in the output of `ss -Hltn` that are not limited to loopback."""
    sockets = [fields[3].rpartition(":") for line in text.splitlines() if len(fields := line.split()) > 3]
    local = ("127.", "[::1]", "[::ffff:127.")
    return {int(port[:5]) for address, _, port in sockets if port.isdecimal() and not address.startswith(local)}


def host_notes(hosts: Sequence[Host], facts: Mapping[str, Facts], listening: Mapping[str, set[int]]) -> Iterator[str]:
    """Yield what the operator should know before the first deploy to these hosts."""
    for host in hosts:
        fact = facts[host.name]
        if fact.os_id not in ("debian", "ubuntu"):
            yield f"{host.name} is not Debian or Ubuntu, so you may have to install packages yourself: docs/install.md"
        if fact.memory_kb < _MIN_MEMORY_KB or fact.disk_kb < _MIN_DISK_KB:
            yield f"{host.name} has less than the recommended 1 GB of memory and 2 GB of free disk space"
        if host.firewall_coexist:
            yield f"{host.name} has its own firewall rules; the deploy opens the cluster's ports there (firewall_coexist)"
        others = listening.get(host.name, set()) - {
            fact.ssh_port or 22,
            *(_WEB_PORTS if host.has_role("loadbalancer") else ()),
        }
        if others and not fact.ufw:
            yield f"{host.name} listens on TCP {_join(others)}, which the deploy's firewall blocks: docs/guides/firewall.md"
    if hosts:
        mesh = f", and UDP {MESH_PORT} between the hosts" if len(hosts) > 1 else ""
        yield f"if your provider has a firewall, allow TCP 80 and 443{mesh}"


def host_steps(hosts: Sequence[Host], facts: Mapping[str, Facts], listening: Mapping[str, set[int]]) -> Iterator[str]:
    """Yield what the operator must change on these hosts before the first deploy."""
    for host in hosts:
        is_balancer = host.has_role("loadbalancer")
        if is_balancer and (used := listening.get(host.name, set()) & _WEB_PORTS):
            yield f"On {host.name}, free TCP {_join(used)} for the load balancer; `ss -ltnp` shows the program to stop"
        if FIREWALLD_NAME in blocking_firewalls(facts[host.name].unmanaged_firewalls):
            web = "firewall-cmd --permanent --add-service=http --add-service=https; " if is_balancer else ""
            yield f"On {host.name}, run: {firewalld_commands()}; {web}firewall-cmd --reload"


def dns_step(domains: Sequence[str], addresses: Sequence[str]) -> str:
    """Return the step that lists the DNS records to create, one per line.

    Each item of `addresses` is an IP address, or a host's name if its IP address is unknown.
    """
    values = [f"AAAA  {a}" if ":" in a else f"A     {a if normalize_ip(a) else f'(the address of {a})'}" for a in addresses]
    return "\n".join(["Create these DNS records:", *(f"{domain}  {value}" for domain in domains for value in values)])


def _join(ports: Collection[int]) -> str:
    return ", ".join(map(str, sorted(ports)))


def render_hosts_file(name: str, hosts: Sequence[Host], key: str) -> str:
    """Render hosts.yml. `key` is the path of the SSH key, or an empty string."""
    lines = ["# The servers of this cluster. `nexus host.keys` lists all settings.", f"cluster: {render_value(name)}", ""]
    if key:
        lines += ["defaults:", f"  key: {render_value(key)}", ""]
    lines += [
        "# Managers coordinate the cluster: use one, or three to tolerate a failure.",
        "# Workers run the services. Load balancers accept HTTP and HTTPS.",
        "hosts:",
    ]
    for host in hosts:
        keys = ("ssh", "user", "port", "roles", "advertise", "firewall_coexist")
        entry = {key: value for key in keys if (value := getattr(host, key))}
        lines.append(f"  {render_value(host.name)}: {render_value(entry)}")
    return "\n".join(lines) + "\n"


def render_repositories(hosts: Sequence[Host], facts: Mapping[str, Facts]) -> str:
    """Render the `backups` key of hosts.yml. On a single server, backups may use a quarter of the free space."""
    if len(hosts) > 1:
        comment = "Two, so that every volume has a copy on another host. Only a bucket survives the loss of all hosts."
        entries = {f"copy{n}": {"host": host.name} for n, host in enumerate(hosts[-2:], 1)}
    else:
        comment = (
            f"{LOCAL_BACKUP_LIMIT.capitalize()}.\n"
            "# For that, add an entry for a bucket or another host. New backups fail when max_size is reached."
        )
        entries = {"local": {"host": hosts[0].name, "max_size": f"{max(1, (facts[hosts[0].name].disk_kb >> 20) // 4)}G"}}
    return f"\n# {comment}\nbackups:\n" + "".join(f"  {name}: {render_value(entry)}\n" for name, entry in entries.items())
