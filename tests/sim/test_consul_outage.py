"""Services keep their traffic while only Consul is down on their host, and lose it when the host is offline."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.volumes import VolumeHold, VolumePlacement

from .cluster import Cluster
from .hosts import Host
from .services import BALANCER, MANAGERS, PORT, VOLUME, WORKERS, domain, service, with_volume

STATELESS = replace(service("api", 1), restart_after=600.0)
PINNED, STATEFUL = replace(STATELESS, labels={"host": "w1"}), with_volume(STATELESS)
STOP_FIRST = replace(STATELESS, in_place=True, exclusive=True)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(7, tmp_path, workers=True, balancer=True, observe=lambda *_: None)
    yield cluster
    crashes = list(cluster.scheduler.crashes)
    cluster.scheduler.stop_all(cluster.machines())
    assert crashes == []


def deploy(cluster: Cluster, spec: ServiceSpec) -> Host:
    """Run only this service, and return its host."""
    cluster.operator.write(keys.DESIRED_SERVICES, DesiredServices(services={"api": spec}))
    run(cluster, 15)
    [host] = running_on(cluster)
    return host


def running_on(cluster: Cluster) -> list[Host]:
    return [host for host in cluster.hosts.values() if host.instances("api")]


def run(cluster: Cluster, seconds: int, invariant: Callable[[], bool] = lambda: True) -> None:
    for _ in range(seconds * 20):
        cluster.scheduler.run(cluster.scheduler.now + 0.05)
        assert invariant(), cluster.timeline[-20:]


def targets(cluster: Cluster) -> set[str]:
    return {endpoint.host for endpoint in cluster.hosts[BALANCER].routing.services["api"].targets}


def upstreams(cluster: Cluster) -> frozenset[str]:
    caddy = cluster.hosts[BALANCER].caddy
    assert caddy is not None
    return (caddy.upstreams or {}).get(domain("api"), frozenset())


def is_served(cluster: Cluster) -> bool:
    """Return whether Caddy and every router use only working instances, and keep the connections to them."""
    working = {f"{h.address_of(n)}:{PORT}" for h in running_on(cluster) for n in h.instances("api") if h.passes_check(n)}
    routes = [cluster.hosts[name].routing.services["api"] for name in (*WORKERS, BALANCER)]
    routed = [{f"{e.address}:{PORT}" for e in route.targets if e in route.connected} for route in routes]
    return all(used and used <= working for used in (upstreams(cluster), *routed))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("spec", "down"),
    [
        (STATEFUL, ("w1",)),
        (PINNED, ("w1",)),
        (STATELESS, WORKERS),
        (STATEFUL, ("w1", BALANCER)),
        (STATELESS, (*WORKERS, BALANCER, *MANAGERS)),
    ],
    ids=["volume", "pinned", "all-workers", "balancer", "all-hosts"],
)
def test_irreplaceable_instance_serves_throughout(cluster: Cluster, spec: ServiceSpec, down: tuple[str, ...]) -> None:
    host = deploy(cluster, spec)
    unit = host.units["api"]
    assert host.name in down
    for name in down:
        # A worker that returned before the instance's own could replace it.
        cluster.kill_consul(cluster.hosts[name], 130 if down == WORKERS and name != host.name else 120)
    run(cluster, 50, lambda: is_served(cluster))
    for restarted in filter(None, (cluster.resolve_target("primary"), host, cluster.hosts[BALANCER])):
        for agent in restarted.agents.values():
            agent.kill()
    run(cluster, 100, lambda: is_served(cluster))
    assert running_on(cluster) == [host]
    assert host.units["api"] is unit


@pytest.mark.slow_variants
@pytest.mark.parametrize("spec", [STATELESS, STOP_FIRST], ids=["start-first", "stop-first"])
@pytest.mark.parametrize(("start_time", "moves"), [(20, True), (100, False)])
def test_instance_serves_until_its_replacement_passes(
    cluster: Cluster, spec: ServiceSpec, start_time: int, moves: bool
) -> None:
    def start_slowly(event: str, detail: tuple[Host, str]) -> None:
        if event == "start":
            detail[0].units[detail[1]].hangs_until = cluster.scheduler.now + start_time

    host = deploy(cluster, spec)
    cluster.observe = start_slowly
    cluster.kill_consul(host, 50)
    run(cluster, 45, lambda: is_served(cluster))
    assert len(running_on(cluster)) == 2
    assert (host.name not in targets(cluster)) == moves
    run(cluster, 25, lambda: is_served(cluster))
    [remaining] = running_on(cluster)
    assert (remaining is not host) == moves


def test_offline_host_gets_no_connections_even_during_a_failover(cluster: Cluster) -> None:
    deploy(cluster, STATEFUL).power_off()
    cluster.topology_changes(0.0)
    run(cluster, 12)
    primary = cluster.resolve_target("primary")
    assert primary is not None
    primary.agents["orchestrator"].kill()
    run(cluster, 15, lambda: not targets(cluster))


def test_failing_instance_gets_no_connections(cluster: Cluster) -> None:
    host = deploy(cluster, STATEFUL)
    host.units["api"].hangs_until = float("inf")
    run(cluster, 10)
    cluster.kill_consul(host, 100)
    run(cluster, 6)
    run(cluster, 10, lambda: not targets(cluster))


@pytest.mark.parametrize("fenced", [False, True], ids=["draining", "fenced"])
def test_unassigned_instance_gets_no_traffic(cluster: Cluster, fenced: bool) -> None:
    host = deploy(cluster, STATEFUL)
    cluster.kill_consul(host, 100)
    run(cluster, 15, lambda: is_served(cluster))
    placement = VolumePlacement(host=host.name, hold=VolumeHold(reason="a restore"), fenced=(host.name,) if fenced else ())
    cluster.operator.write(keys.VOLUMES.of(VOLUME), placement)
    run(cluster, 5)
    assert host.passes_check("api")
    assert not targets(cluster)
    assert f"{host.address_of('api')}:{PORT}" not in upstreams(cluster)
    assert bool(cluster.hosts[BALANCER].routing.services["api"].connected) != fenced
