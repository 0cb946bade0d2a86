"""Choose a service's upstreams from the endpoints in the network table."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from ..common.check_paths import check_path_digest
from ..common.network_state import NetworkState
from ..protocol.network import Endpoint, EndpointState
from ..protocol.routes import Route

Instance = tuple[str, int]  # IP address, port
Endpoints = Sequence[tuple[Endpoint, bool | None]]  # with whether each passes its check; None if that is unknown

FAILING_GRACE = 60.0  # seconds that a failing instance remains an upstream while another one passes
ALL_FAILING_GRACE = 5.0  # seconds that instances remain upstreams when all of them fail; see `choose_upstreams`


def upstream_group(service: str, port: int | None) -> str:
    """Return the name of the upstreams for a port of a service: `web` for its main port, otherwise `web:9000`."""
    return f"{service}:{port}" if port else service


def candidate_endpoints(network: NetworkState, service: str) -> Endpoints:
    """Return the endpoints that may be upstreams.

    The health of a live host's endpoints is unknown until its worker has written it, for example to new managers.
    """
    started = [(endpoint, state is EndpointState.PASSING) for endpoint, state in network.endpoints(service)]
    if any(passes for _, passes in started):
        # Caddy's own check passes until they stop, so the grace for failing instances would prevent their drain.
        started = [(e, passes) for e, passes in started if not network.health[e.host].shutting_down]
    entry, unreported = network.table.services.get(service), set(network.live_hosts) - network.health.keys()
    return [*started, *((e, None) for e in (entry.endpoints if entry else ()) if e.host in unreported and not e.draining)]


def instances_at(endpoints: Endpoints, port: int | None) -> dict[Instance, bool | None]:
    """Return each endpoint's health, by the address and port to which `port` (default: the main port) leads."""
    return {(e.address, e.target_port(number)): passes for e, passes in endpoints if (number := port or e.port)}


def drop_unsupported_check(route: Route, endpoints: Endpoints) -> Route:
    """Disable Caddy's health check on a route unless every serving endpoint of its service has its path.

    Routes change before instances do, so the old version would fail a check at the new path.
    """
    if route.check_path is None or {e.check_path for e in _serving(endpoints)} <= {check_path_digest(route.check_path)}:
        return route
    return replace(route, check_path=None)


def _serving(endpoints: Endpoints) -> list[Endpoint]:
    """Return the endpoints that are not known to fail, or all of them if all fail."""
    return [e for e, passes in endpoints if passes is not False] or [e for e, _ in endpoints]


def choose_upstreams(
    instances: Mapping[Instance, bool | None],
    published: Iterable[Instance],
    failing_since: Mapping[Instance, float],
    now: float,
    checked: bool,
) -> list[Instance]:
    """Return the passing instances, plus current upstreams whose health is unknown or that may recover shortly.

    Reloads have a cost: they can drop connections that are being established. If Caddy's own check keeps requests away
    from a failing instance and another one passes, an instance can fail and recover without a reload.

    If all instances fail at once, the cause is often shared, such as a load spike that times out every check. They remain
    upstreams briefly, so that requests wait for them instead of all failing with 503.

    Args:
        instances: The result of `instances_at`.
        published: The service's upstreams in the running configuration.
        failing_since: When each failing instance started to fail, on the same clock as `now`.
        checked: Whether Caddy runs its own health check for the service.
    """
    published = set(published)
    passing = {i for i, passes in instances.items() if passes or (passes is None and i in published)}
    delay = ALL_FAILING_GRACE if not passing else FAILING_GRACE if checked else 0.0
    return sorted(passing | {i for i in published if i in instances and now < failing_since.get(i, now) + delay})


def effective_health(instances: Mapping[Instance, bool | None], upstreams: Collection[Instance]) -> dict[Instance, bool]:
    """Return whether each instance passes. One of unknown health passes if it is an upstream."""
    return {i: i in upstreams if passes is None else passes for i, passes in instances.items()}
