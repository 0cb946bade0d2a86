"""Recognize domains that look private. A load balancer serves them to any client that sends the name."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address, ip_network

from ...common.errors import ValidationError
from ..model.cluster import Cluster
from ..model.routes import ANY_ADDRESS
from ..model.service import Service, Services
from ..yaml.schema import raise_if_errors

# Reserved and customary suffixes, and public domains that resolve to loopback or VPN addresses.
_SUFFIX = re.compile(
    r"(^|\.)(localhost|localdomain|local|internal|intranet|private|corp|lan|home|home\.arpa|docker|(?<!\.lab\.)test"
    r"|localtest\.me|lvh\.me|ddev\.site|lndo\.site|fritz\.box|ts\.net)$"
)
_EMBEDDED_ADDRESS = re.compile(r"(\d+(?:[.-]\d+){3})\.(?:nip|sslip)\.io$")
# Loopback, RFC 1918, and the shared range that VPNs such as Tailscale use
_PRIVATE_NETWORKS = tuple(map(ip_network, ("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))


def is_private_address(address: str) -> bool:
    """Return whether an IPv4 address belongs to a host's loopback, a local network or a VPN."""
    return any(ip_address(address) in network for network in _PRIVATE_NETWORKS)


def looks_private(domain: str) -> bool:
    """Return whether a name or IP address suggests that only local clients can use it. The lab's names do not."""
    name = domain.lower().rstrip(".")
    embedded = _EMBEDDED_ADDRESS.search(name)
    with suppress(ValueError):
        return not ip_address(embedded[1].replace("-", ".") if embedded else name.strip("[]")).is_global
    return bool(_SUFFIX.search(name))


def find_open_private_names(service: Service) -> Iterator[ValidationError]:
    """Yield a problem for each route that serves a private name to everyone, unless its `allow_from` says so."""
    for key, route in service.keyed_routes:
        is_decided = route.is_restricted or route.owner or "allow_from" in route.opened
        if not is_decided and (names := ", ".join(filter(looks_private, route.domains))):
            problem = f"{names} looks private, but is served to any client that sends this name; set allow_from"
            yield service.error_at((*key, "domain"), problem)


def check_private_names(services: Services, cluster: Cluster) -> None:
    """Raise InputError for the open private names if a load balancer has a public SSH address or name.

    Otherwise the cluster may be on a local network, where such names are as private as they look.
    """
    if any(re.search("[.:]", host.ssh) and not looks_private(host.ssh) for host in cluster.hosts_with_role("loadbalancer")):
        errors = (error for service in services for error in find_open_private_names(service))
        raise_if_errors(errors, services.file_name, f"list your clients' networks or, to admit everyone, set {ANY_ADDRESS}")
