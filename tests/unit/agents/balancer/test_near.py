"""Tests for the instances that `near` prefers, from the workers' reports to the DNS records."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from nexus_agents.balancer.agent import build_input
from nexus_agents.balancer.upstream_dns import render_hosts, upstream_name
from nexus_agents.balancer.upstreams import Upstreams, preferred_group
from nexus_agents.common.network_state import NetworkState
from nexus_agents.protocol.network import Endpoint, HostHealth, InstanceHealth, NetworkTable, ServiceEntry, TableVersion
from nexus_agents.protocol.routes import Route, RouteTable

HOSTS = ("w1", "w2", "w3")
REPLICATED = {"db": HOSTS, "db-1": ("w1",), "db-2": ("w2",), "db-3": ("w3",), "db-logs-1": ("w3",)}
SINGLE = {"db": ("w3",), "db-logs-1": ("w1",)}


def preferred_hosts(
    databases: dict[str, tuple[str, ...]], leaders: Collection[str], failing: Collection[str], live: tuple[str, ...]
) -> set[str]:
    """Return the preferred hosts of `web`, which runs on all. `failing` has names such as `web@w1`."""
    services, health = {}, {host: dict[str, InstanceHealth]() for host in HOSTS}
    for number, (name, hosts) in enumerate({"web": HOSTS, **databases}.items(), 2):
        endpoints = [Endpoint(host=h, instance=name, revision="r", address=f"10.0.{h[1]}.{number}", port=80) for h in hosts]
        services[name] = ServiceEntry(address=f"10.0.15.{number}", is_member=name[-1].isdigit(), endpoints=tuple(endpoints))
        for e in endpoints:
            passing = f"{name}@{e.host}" not in failing
            health[e.host][name] = InstanceHealth(
                revision="r", address=e.address, passing=passing, is_leader=name in leaders
            )
    table = NetworkTable(version=TableVersion(), hosts={}, services=services)
    network = NetworkState(table=table, health={h: HostHealth(instances=i) for h, i in health.items()}, live_hosts=live)
    routes = RouteTable(routes=(Route(service="web", domain="a.org", near="db"),))
    return {f"w{address.split('.')[2]}" for address, _ in build_input(routes, network).preferred["web"]}


@pytest.mark.parametrize(
    ("databases", "leaders", "failing", "live", "expected"),
    [
        pytest.param(REPLICATED, {"db-2", "db-logs-1"}, (), HOSTS, {"w2"}, id="leader"),
        pytest.param(REPLICATED, (), (), HOSTS, set(), id="unknown leader"),
        pytest.param(REPLICATED, {"db-2"}, {"web@w2"}, HOSTS, set(), id="failing instance"),
        pytest.param(REPLICATED, {"db-1", "db-2"}, (), ("w1", "w3"), {"w1"}, id="last report of a dead leader"),
        pytest.param(SINGLE, {"db-logs-1"}, (), HOSTS, {"w3"}, id="single server"),
        pytest.param({}, (), (), HOSTS, set(), id="removed database"),
    ],
)
def test_passing_instances_beside_the_leader_are_preferred(
    databases: dict[str, tuple[str, ...]], leaders: set[str], failing: set[str], live: tuple[str, ...], expected: set[str]
) -> None:
    assert preferred_hosts(databases, leaders, failing, live) == expected


@pytest.mark.parametrize(
    ("preferred", "failing", "expected"),
    [("1", "", "1"), ("", "", "123"), ("1", "1", "23"), ("4", "", "123"), ("1", "123", "123")],
)
def test_preferred_name_falls_back_to_all_instances(preferred: str, failing: str, expected: str) -> None:
    def instances(digits: str) -> tuple[tuple[str, int], ...]:
        return tuple((f"10.0.0.{digit}", 80) for digit in digits)

    upstreams = Upstreams(instances=instances("123"), preferred=frozenset(instances(preferred)))
    records = map(str.split, render_hosts({"web": upstreams}, instances(failing)).splitlines())
    assert "".join(address[-1] for address, name in records if name == upstream_name(preferred_group("web"), 80)) == expected
