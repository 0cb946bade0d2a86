"""Choose a service's upstreams from the endpoints in the network table."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ..common.network_state import NetworkState
from ..protocol.network import Endpoint, serving_endpoints
from .routes import format_ip_address

Instance = tuple[str, int]  # IP address, port
Endpoints = Sequence[tuple[Endpoint, bool | None]]  # with whether each is in `serving_endpoints`; None if that is unknown

# The only upstream of a service that is between two instances. Nothing can listen on it, so Caddy holds the requests.
GAP: Instance = ("127.0.0.1", 0)
MAX_GAP = 120.0  # seconds, for a drain and a start; after that the service counts as down, and new requests get 503 at once


def upstream_group(service: str, port: int | None) -> str:
    """Return the name of the upstreams for a port of a service: `web` for its main port, otherwise `web:9000`."""
    return f"{service}:{port}" if port else service


def candidate_endpoints(network: NetworkState, service: str) -> Endpoints:
    """Return the endpoints that may be upstreams.

    The health of a live host's endpoints is unknown until its worker has written it, for example to new managers.
    """
    states = network.endpoints(service)
    serving = set(serving_endpoints(states))
    started = [(endpoint, endpoint in serving) for endpoint, _ in states]
    if any(passes for _, passes in started):
        started = [(e, passes) for e, passes in started if not network.health[e.host].shutting_down]
    entry, unreported = network.table.services.get(service), set(network.live_hosts) - network.health.keys()
    return [*started, *((e, None) for e in (entry.endpoints if entry else ()) if e.host in unreported and not e.draining)]


def instances_at(endpoints: Endpoints, port: int | None) -> dict[Instance, bool | None]:
    """Return each endpoint's health, by the address and port to which `port` (default: the main port) leads."""
    return {(e.address, e.target_port(number)): passes for e, passes in endpoints if (number := port or e.port)}


def choose_upstreams(instances: Mapping[Instance, bool | None], published: Collection[Instance]) -> list[Instance]:
    """Return the passing instances, plus current upstreams whose health is unknown. Invalid addresses are omitted.

    If none passes, the current upstreams remain: they may only be too busy to answer their check.

    Args:
        instances: The result of `instances_at`.
        published: The group's current upstreams.
    """
    valid = {i: passes for i, passes in instances.items() if format_ip_address(i[0]) and 0 < i[1] < 65536}
    passing = [i for i, passes in valid.items() if passes or (passes is None and i in published)]
    return sorted(passing or (i for i in valid if i in published))
