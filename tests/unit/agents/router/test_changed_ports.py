"""Test the rules while two versions of a service listen on different ports."""

from __future__ import annotations

import pytest

from nexus_agents.common.network_state import NetworkState
from nexus_agents.orchestrator.network_table import make_endpoint
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.network import HostHealth, NetworkTable, ServiceEntry, TableVersion
from nexus_agents.protocol.spec import NetworkMode, PortMapping
from nexus_agents.router.model import RouterSettings, plan_routing
from nexus_agents.router.rules import render_rules
from tests.support.messages import make_spec

SETTINGS = RouterSettings(host="w1", address="198.19.1.1", range="198.19.0.0/16", balancer=False, state="")
OLD, NEW = "198.19.1.2:8000", "198.19.1.3:9000"


def destinations(passing: set[str], port: int) -> set[str]:
    """Return where the rules send a port. Both versions publish their main port as 2500."""
    endpoints, health = [], {}
    for name, target in {"web": OLD, "web.2": NEW}.items():
        address, _, number = target.partition(":")
        publish = (PortMapping(host=2500, container=int(number), public=True),)
        spec = make_spec(revision=number, network=NetworkMode.CLUSTER, port=int(number), ports=publish)
        endpoints.append(make_endpoint("w1", name, spec, address))
        health[name] = {"revision": number, "address": address, "passing": target in passing}
    entry = ServiceEntry(address="198.19.240.1", publish=publish, endpoints=tuple(endpoints))
    table = NetworkTable(version=TableVersion(), hosts={}, services={"web": entry})
    state = NetworkState(table=table, health={"w1": from_data(HostHealth, {"instances": health})}, live_hosts=("w1",))
    rules = [
        r for r in render_rules(SETTINGS, plan_routing(SETTINGS, state, {}), False, {}).splitlines() if "dnat ip to" in r
    ]
    for_any_port = {f"{rule.split()[-1]}:{port}" for rule in rules if "dport" not in rule}
    return {rule.split()[-1] for rule in rules if f"dport {port} " in rule} or for_any_port


@pytest.mark.parametrize("port", [8000, 9000, 2500])
@pytest.mark.parametrize("serving", [OLD, NEW])
def test_every_port_leads_to_the_only_healthy_version(serving: str, port: int) -> None:
    assert destinations({serving}, port) == {serving}


def test_each_healthy_version_gets_its_own_port() -> None:
    assert [destinations({OLD, NEW}, port) for port in (8000, 9000, 2500)] == [{OLD}, {NEW}, {OLD, NEW}]
