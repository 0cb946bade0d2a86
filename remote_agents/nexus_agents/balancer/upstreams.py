"""Choose a service's upstreams from the endpoints in the network table."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from ..common.check_paths import check_path_digest
from ..protocol.network import Endpoint, EndpointState
from ..protocol.routes import Route

Instance = tuple[str, int]  # IP address, port
Endpoints = Sequence[tuple[Endpoint, EndpointState]]

FAILING_GRACE = 60.0  # seconds that a failing instance remains an upstream while another one passes
ALL_FAILING_GRACE = 5.0  # seconds that instances remain upstreams when all of them fail; see `choose_upstreams`


def parse_instances(endpoints: Endpoints) -> dict[Instance, bool | None]:
    """Return whether each started endpoint passes its check, by its address and the target of its main port."""
    return {(e.address, e.target_port(e.port)): state is EndpointState.PASSING for e, state in endpoints if e.port}


def drop_unsupported_check(route: Route, endpoints: Endpoints) -> Route:
    """Disable Caddy's health check on a route unless every serving endpoint of its service has its path.

    Routes change before instances do, so the old version would fail a check at the new path.
    """
    if route.check_path is None or {e.check_path for e in _serving(endpoints)} <= {check_path_digest(route.check_path)}:
        return route
    return replace(route, check_path=None)


def with_target_port(route: Route, endpoints: Endpoints) -> Route:
    """Replace a route's own port with the one on which most serving endpoints listen. Caddy retries after a refused dial."""
    ports = [endpoint.target_port(route.port) for endpoint in _serving(endpoints)] if route.port else []
    return replace(route, port=max(ports, key=ports.count)) if ports else route


def _serving(endpoints: Endpoints) -> list[Endpoint]:
    """Return the passing endpoints, or all of them if none passes."""
    return [e for e, state in endpoints if state is EndpointState.PASSING] or [e for e, _ in endpoints]


def choose_upstreams(
    instances: Mapping[Instance, bool | None],
    published: Iterable[Instance],
    failing_since: Mapping[Instance, float],
    now: float,
    checked: bool,
) -> list[Instance]:
    """Return the passing instances, plus current upstreams that are not checked yet or may recover shortly.

    Reloads have a cost: they can drop connections that are being established. If Caddy's own check keeps requests away
    from a failing instance and another one passes, an instance can fail and recover without a reload.

    If all instances fail at once, the cause is often shared, such as a load spike that times out every check. They remain
    upstreams briefly, so that requests wait for them instead of all failing with 503.

    Args:
        instances: The result of `parse_instances`.
        published: The service's upstreams in the running configuration.
        failing_since: When each failing instance started to fail, on the same clock as `now`.
        checked: Whether Caddy runs its own health check for the service.
    """
    published = set(published)
    passing = {i for i, passes in instances.items() if passes or (passes is None and i in published)}
    delay = ALL_FAILING_GRACE if not passing else FAILING_GRACE if checked else 0.0
    return sorted(passing | {i for i in published if i in instances and now < failing_since.get(i, now) + delay})


def effective_health(instances: Mapping[Instance, bool | None], upstreams: Collection[Instance]) -> dict[Instance, bool]:
    """Return whether each instance passes. One that has not been checked yet passes if it is an upstream."""
    return {i: i in upstreams if passes is None else passes for i, passes in instances.items()}
