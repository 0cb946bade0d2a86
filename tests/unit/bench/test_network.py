"""bench.network: its services and its goals."""

from __future__ import annotations

from pathlib import Path

from fabfile.config.services.parser import parse_services
from tests.bench.harness.tools import NEXUS
from tests.bench.network import benchmark
from tests.bench.network.density import NOMAD, Startup, nexus_services


def test_services_are_valid() -> None:
    names = [service.name for service in parse_services(benchmark.services(nexus_services(3)), Path("services.yml"))]
    assert sorted(names) == [benchmark.SERVICE, "s0", "s1", "s2"]


def test_memory_goal_includes_the_mesh() -> None:
    table, goals = benchmark.startup_report({(40, NEXUS): [Startup(5, 145)], (40, NOMAD): [Startup(10, 900)]}, 8)
    assert "| 40 | Nomad | 10.0 | 10.0 | 10.0 | 900 |" in table
    assert [(line.split()[1], line.split()[-1]) for line in goals.splitlines()] == [("met:", "2.00"), ("MISSED:", "153")]
