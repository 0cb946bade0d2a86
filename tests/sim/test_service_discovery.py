"""Service discovery under faults: the simulated routers must follow the network table."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from .cluster import Cluster
from .observed import started_instances
from .services import MANAGERS, WORKERS, address

MAX_UPDATE_DELAY = 2.0  # seconds from a change in Consul until every router has it


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A settled cluster in which web runs on all three workers, and api has four replicas."""
    cluster = Cluster(7, tmp_path, workers=True, observe=lambda *_: None)
    cluster.scheduler.run(30.0)
    yield cluster
    crashes = list(cluster.scheduler.crashes)
    cluster.scheduler.stop_all(cluster.machines())
    assert crashes == []


def resolve(cluster: Cluster, name: str, *hosts: str) -> list[set[str]]:
    """Return the addresses that a service's address leads to, on each of the given workers (default: all)."""
    return [{e.address for e in cluster.hosts[host].routing.services[name].targets} for host in hosts or WORKERS]


def passing(cluster: Cluster, service: str) -> set[str]:
    """Return the addresses of the passing instances in the committed state."""
    return {target for target, passes in started_instances(cluster.raft.committed_state, service).items() if passes}


@pytest.mark.slow
def test_routes_follow_host_failure_and_recovery(cluster: Cluster) -> None:
    """Within two seconds of each change in Consul, every router has exactly the passing instances."""
    assert resolve(cluster, "web") == [set(map(address, WORKERS))] * 3
    cluster.hosts["w3"].power_off()
    cluster.topology_changes(0.0)
    at, lag = cluster.scheduler.now, 0.0
    for step in range(1, 401):
        if step == 200:
            cluster.hosts["w3"].power_on()
            cluster.topology_changes(0.0)
        cluster.scheduler.run(at + step * 0.2)
        up_to_date = all(
            resolved == passing(cluster, s) for s in ("web", "api") for resolved in resolve(cluster, s, "w1", "w2")
        )
        lag = 0.0 if up_to_date else lag + 0.2
        assert lag <= MAX_UPDATE_DELAY
    assert sorted(len(cluster.hosts[host].instances("api")) for host in WORKERS) == [1, 1, 2]
    assert resolve(cluster, "web") == [set(map(address, WORKERS))] * 3


@pytest.mark.slow
def test_routes_are_retained_without_managers(cluster: Cluster) -> None:
    """They also stay unchanged while the managers return with stale state, and when the agents restart."""
    cluster.hosts["w3"].power_off()
    cluster.topology_changes(0.0)
    cluster.scheduler.run(60.0)

    def resolutions() -> dict[str, set[frozenset[str]]]:
        return {name: set(map(frozenset, resolve(cluster, name, "w1", "w2"))) for name in ("web", "api")}

    before = resolutions()
    assert before["web"] == {frozenset({address("w1"), address("w2")})}
    for manager in MANAGERS:
        cluster.kill_consul(cluster.hosts[manager], 20.0 + 3 * MANAGERS.index(manager))
    for agent in cluster.hosts["w1"].agents.values():
        agent.kill()
    for _ in range(1200):
        cluster.scheduler.run(cluster.scheduler.now + 0.05)
        assert resolutions() == before
