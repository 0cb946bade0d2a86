"""Resolve the addresses of each host."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ...common.errors import InputError
from ...config.model.cluster import Cluster, Host
from ...config.model.network import BRIDGE_DEVICE
from .model import Facts

UNSPECIFIED = "0.0.0.0"  # noqa: S104  compared and rendered, not bound here
_MAX_OTHER_ADDRESSES = 3  # each one can delay the first handshake by 6 s


@dataclass(frozen=True, slots=True)
class HostAddress:
    """The addresses of one host.

    Attributes:
        bind: Its own IPv4 address, or UNSPECIFIED if it has none.
        advertise: The address at which other hosts reach it. It differs from `bind` behind NAT, and can be IPv6.
        mesh: Its address in the cluster network, or an empty string if it has none yet.
        others: Further addresses at which other hosts may reach it.
    """

    bind: str
    advertise: str
    mesh: str = ""
    others: tuple[str, ...] = ()

    @property
    def cluster(self) -> str:
        """The address that Consul and the services use."""
        return self.mesh or self.advertise

    def to_list(self) -> list[str]:
        """Return the form that addresses.json stores."""
        return [self.bind, self.advertise, self.cluster, *self.others]

    @classmethod
    def from_list(cls, items: Sequence[str]) -> HostAddress:
        """Parse the output of `to_list`. An export from an older cluster may have only the first two items."""
        bind, advertise, *rest = items
        return cls(bind, advertise, rest[0] if rest and rest[0] != advertise else "", tuple(rest[1:]))


def resolve_addresses(
    cluster: Cluster, facts: Mapping[str, Facts], saved: Mapping[str, HostAddress]
) -> dict[str, HostAddress]:
    """Return the address of each host, by host name.

    Args:
        facts: The facts of the reachable hosts.
        saved: The addresses that earlier commands recorded.

    Raises:
        InputError: Lists every host that has no known address or shares one with another host.
    """
    by_host: dict[str, HostAddress] = {}
    problems = []
    for host in cluster.hosts:
        address = _resolve_address(host, facts.get(host.name), saved.get(host.name))
        if address is None:
            problems.append(f"hosts.{host.name}.address: is required because the probe found no usable address")
        else:
            by_host[host.name] = address
    problems += _find_duplicate_addresses(by_host)
    if problems:
        raise InputError(problems, "set each host's cluster address in hosts.yml: `address: 10.0.0.2`")
    return by_host


def _resolve_address(host: Host, facts: Facts | None, saved: HostAddress | None) -> HostAddress | None:
    bind = host.address or _probed_address(host, facts) or (saved.bind if saved else UNSPECIFIED)
    if facts is None:
        mesh, others = (saved.mesh, saved.others) if saved else ("", ())
    else:
        mesh = next((ip for device, ip in facts.addresses if device == BRIDGE_DEVICE), "")
        # At many clouds, the public address is on no interface, and is only known as the SSH destination.
        candidates = dict.fromkeys((*_public_ssh_address(host), *facts.external_addresses()))
        others = tuple(address for address in candidates if address != bind)[:_MAX_OTHER_ADDRESSES]
    advertise = host.advertise or (bind if bind != UNSPECIFIED else next(iter(others), None))
    return HostAddress(bind, advertise, mesh, others) if advertise else None


def public_addresses(cluster: Cluster, host: Host, address: HostAddress | None) -> tuple[str, ...]:
    """Return what the DNS records contain for a load balancer. Empty without `dns`, or if no suitable address is known.

    A private or IPv6 address must be configured: its presence on an interface does not mean that users can reach it.
    """
    if not (cluster.dns and host.has_role("loadbalancer")):
        return ()
    if host.public or address is None:
        return host.public
    known = (host.advertise, *_public_ssh_address(host), address.bind, *address.others)
    detected = (ip for ip in known if ip and ":" not in ip and ipaddress.ip_address(ip).is_global)
    chosen = next(detected, address.advertise if host.advertise or cluster.is_lab else None)
    return (chosen,) if chosen else ()


def _public_ssh_address(host: Host) -> tuple[str, ...]:
    try:
        address = ipaddress.ip_address(host.ssh)
    except ValueError:
        return ()
    return (str(address),) if address.is_global else ()


def _probed_address(host: Host, facts: Facts | None) -> str | None:
    """Return the SSH address if it is on one of the host's interfaces, or else the default route's address."""
    if facts is None:
        return None
    local_addresses = {ip for _, ip in facts.addresses}
    return (
        host.ssh
        if host.ssh in local_addresses and not ipaddress.ip_address(host.ssh).is_loopback
        else facts.default_address()
    )


def _find_duplicate_addresses(by_host: Mapping[str, HostAddress]) -> list[str]:
    """Hosts at different clouds can have the same private address, if a public address tells them apart."""
    first_host: dict[tuple[str, ...], str] = {}
    problems = []
    for name, address in by_host.items():
        public = [other for other in address.others if ipaddress.ip_address(other).is_global]
        is_private = not ipaddress.ip_address(address.advertise).is_global
        other = first_host.setdefault((address.advertise, *(public if is_private else ())), name)
        if other != name:
            problems.append(f"hosts.{name}: has the same cluster address as {other} ({address.advertise})")
    return problems
