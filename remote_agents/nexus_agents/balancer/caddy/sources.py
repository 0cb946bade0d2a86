"""Where Caddy's proxies find their upstreams: the DNS records and the markers of `upstream_dns`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from ..upstream_dns import DOWN_DIRECTORY
from .proxy import Json

POLL_INTERVAL = 0.1  # seconds between DNS lookups; part of `TimingProfile.drain_time`


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliverySettings:
    """What all routes of a load balancer share."""

    directory: str  # of `UpstreamRecords`
    resolver: str  # ADDRESS:PORT of the DNS server
    ports: Mapping[str, Sequence[int]]  # on which the instances listen, by upstream group
    is_current: bool  # Caddy 2.11.2 or later: it can discard a body, and retains one after a failed connection attempt
    proxy_options: Json  # for each `reverse_proxy` handler
    request_headers: Mapping[str, list[str]]  # set on each request to an instance
    dial_timeout: float  # seconds
    barriers: Collection[str] = ()  # the applications whose writes wait for the standby


def down_matcher(group: str, settings: DeliverySettings) -> Json:
    """Return a matcher for the time in which no upstream of the group is expected soon."""
    return {"file": {"root": f"{settings.directory}/{DOWN_DIRECTORY}", "try_files": [f"/{group}"]}}


def dns_source(name: str, port: int, settings: DeliverySettings) -> Json:
    """Return the source of the upstreams that `name` resolves to."""
    return {
        "source": "a",
        "name": f"{name}.",
        "port": str(port),
        "refresh": duration(POLL_INTERVAL),
        "resolver": {"addresses": [settings.resolver]},
        **({"versions": {"ipv4": True, "ipv6": False}} if settings.is_current else {}),
    }


def duration(seconds: float) -> str:
    """Format seconds for Caddy."""
    return f"{round(seconds * 1000)}ms"
