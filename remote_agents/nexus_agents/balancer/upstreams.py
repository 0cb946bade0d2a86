"""Choose a service's upstreams from the endpoints in the network table."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..common.network_state import NetworkState
from ..protocol.network import Endpoint, NetworkTable, serving_endpoints
from ..protocol.routes import Route, Scheme
from ..protocol.standby import APP_NAME, BARRIER_PORT
from .routes import format_ip_address

Instance = tuple[str, int]  # IP address, port
Endpoints = Sequence[tuple[Endpoint, bool | None]]  # with whether each is in `serving_endpoints`; None if that is unknown

MAX_GAP = 120.0  # seconds, for a drain and a start; after that the service counts as down


@dataclass(frozen=True, slots=True, kw_only=True)
class Upstreams:
    """Where Caddy sends the requests for an upstream group.

    Attributes:
        ports: Those of current and coming instances. They are part of Caddy's configuration, because an A record has none.
        empty_since: The monotonic time at which the group lost its last instance. None if it has one, or never had one.
        is_held: Whether requests wait for the next instance.
        failing_since: The monotonic time since which it has held requests or had only failing instances, or None.
        preferred: The instances that get each request's first attempt. None if the group has never had `near`.
    """

    instances: tuple[Instance, ...] = ()
    ports: tuple[int, ...] = ()
    empty_since: float | None = None
    is_held: bool = False
    failing_since: float | None = None
    preferred: frozenset[Instance] | None = None

    @property
    def is_down(self) -> bool:
        """Whether requests get a 503 response at once."""
        return not (self.instances or self.is_held)

    def describe(self) -> str:
        """Return what Caddy does with the requests, for the log."""
        if self.instances:
            preferred = self.preferred or ()
            labels = (f"{i[0]}:{i[1]} (preferred)" if i in preferred else f"{i[0]}:{i[1]}" for i in self.instances)
            return "is routed to " + ", ".join(labels)
        return "has no healthy instances; Caddy " + ("holds its requests" if self.is_held else "responds with 503")


def upstream_group(service: str, port: int | None = None, scheme: Scheme = Scheme.HTTP) -> str:
    """Return the name of a route's upstreams: `web` for plain HTTP on the main port, otherwise such as `web:9000:h2c`."""
    return service + (f":{port}" if port else "") + ("" if scheme is Scheme.HTTP else f":{scheme}")


def preferred_group(group: str) -> str:
    """Return the name of a group's preferred upstreams, which are all of them while it has no healthy preferred one."""
    return f"{group}:near"


def barrier_group(app: str) -> str:
    """Return the group whose upstream is the application's write barrier. It is down while the barrier is suspended."""
    return f"{app}@barrier"


def retired_barrier_group(app: str) -> str:
    """Return a group that is down once the application has no barrier, for the requests of an earlier configuration."""
    return f"{app}@retired"


def barrier_addresses(table: NetworkTable) -> dict[str, str]:
    """Return the address of each barrier that holds responses, by application. That of a suspended barrier is empty."""
    return {
        app: "" if barrier.is_suspended or barrier.host not in table.hosts else table.hosts[barrier.host].address
        for app, barrier in table.barriers.items()
        if barrier.holds_responses and APP_NAME.fullmatch(app)
    }


def barrier_upstreams(last: Mapping[str, str], current: Mapping[str, str]) -> dict[str, Upstreams]:
    """Return the groups of the `current` barriers, and of those that have ended. Both are like `barrier_addresses`."""
    groups = {retired_barrier_group(app): Upstreams() for app in last.keys() - current.keys()}
    for app, address in {**last, **current}.items():
        groups[barrier_group(app)] = Upstreams(instances=((address, BARRIER_PORT),) if address else ())
    return groups


def upstream_groups(routes: Iterable[Route]) -> dict[str, tuple[str, Route | None]]:
    """Return the service and a route of each group that the routes need. An authentication service may have no route."""
    groups: dict[str, tuple[str, Route | None]] = {}
    for route in routes:
        if auth := route.forward_auth:
            groups.setdefault(upstream_group(auth.service), (auth.service, None))
        if not route.static_only:
            groups[upstream_group(route.service, route.port, route.scheme)] = route.service, route
    return groups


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


def instance_at(endpoint: Endpoint, port: int | None) -> Instance:
    """Return the address and port to which `port` (default: the main port) leads. The port is 0 if neither is set."""
    return endpoint.address, endpoint.target_port(port or endpoint.port or 0)


def choose_upstreams(instances: Mapping[Instance, bool | None], published: Collection[Instance]) -> list[Instance]:
    """Return the passing instances, plus current upstreams whose health is unknown. Invalid addresses are omitted.

    If none passes, the current upstreams remain: they may only be too busy to answer their check.

    Args:
        instances: Whether each instance passes its check, or None if that is unknown.
        published: The group's current upstreams.
    """
    valid = {i: passes for i, passes in instances.items() if format_ip_address(i[0]) and 0 < i[1] < 65536}
    passing = [i for i, passes in valid.items() if passes or (passes is None and i in published)]
    return sorted(passing or (i for i in valid if i in published))


def next_upstreams(
    last: Upstreams, instances: Mapping[Instance, bool | None], ports: Collection[int], *, is_expected: bool, now: float
) -> Upstreams:
    """Return a group's new upstreams.

    Args:
        instances: As for `choose_upstreams`.
        ports: Those of all its endpoints, including the ones that have not started.
        is_expected: Whether the service has any endpoint.
    """
    chosen = tuple(choose_upstreams(instances, last.instances))
    needed = {*ports, *([port for _, port in chosen] or last.ports)}  # a reload during a gap would fail the held requests
    since = None if chosen else now if last.instances else last.empty_since
    is_held = is_expected and since is not None and now < since + MAX_GAP
    is_failing = all(instances[instance] is False for instance in chosen) if chosen else is_held
    return Upstreams(
        instances=chosen,
        ports=tuple(sorted(port for port in needed if 0 < port < 65536)),
        empty_since=since,
        is_held=is_held,
        failing_since=(last.failing_since or now) if is_failing else None,
    )
