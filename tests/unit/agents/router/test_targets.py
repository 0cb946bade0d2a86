"""Test which instances get a host's new connections."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.common.network_state import NetworkState
from nexus_agents.protocol.network import Endpoint, HostHealth, InstanceHealth, NetworkTable, ServiceEntry, TableVersion
from nexus_agents.router.model import plan_routing
from tests.unit.agents.router.test_changed_ports import SETTINGS

ENDPOINTS = tuple(Endpoint(host=f"w{n}", instance="db", revision="r1", address=f"198.19.{n}.2") for n in (1, 2, 3))
ENTRY = ServiceEntry(address="198.19.240.1", endpoints=ENDPOINTS)


def targets(entry: ServiceEntry, passing: str, live: str = "w1 w2 w3") -> str:
    health = {
        e.host: HostHealth(instances={"db": InstanceHealth(revision="r1", address=e.address, passing=e.host in passing)})
        for e in ENDPOINTS
    }
    table = NetworkTable(version=TableVersion(), hosts={}, services={"db": entry})
    state = NetworkState(table=table, health=health, live_hosts=tuple(live.split()))
    return " ".join(target.host for target in plan_routing(SETTINGS, state, {}).services["db"].targets)


@pytest.mark.parametrize(("passing", "expected"), [("w1 w2 w3", "w1"), ("w2 w3", "w2 w3"), ("", "w1")])
def test_local_instance_is_preferred_unless_another_is_healthier(passing: str, expected: str) -> None:
    assert targets(replace(ENTRY, prefer_local=True), passing) == expected


def test_unready_member_is_reachable_without_consul() -> None:
    entry = replace(ENTRY, endpoints=(ENDPOINTS[1], replace(ENDPOINTS[2], draining=True)))
    assert [targets(replace(entry, is_member=is_member), "", live="") for is_member in (True, False)] == ["w2", ""]
