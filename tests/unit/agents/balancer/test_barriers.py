"""Where a load balancer sends its questions to the write barriers."""

from __future__ import annotations

from nexus_agents.balancer.upstreams import barrier_addresses, barrier_group, barrier_upstreams, retired_barrier_group
from nexus_agents.protocol.network import Barrier, ClusterHost, NetworkTable, TableVersion
from nexus_agents.protocol.standby import BARRIER_PORT

ADDRESS = "10.9.1.1"


def table(barriers: dict[str, Barrier]) -> NetworkTable:
    hosts = {"w1": ClusterHost(address=ADDRESS, roles=("worker",))}
    return NetworkTable(version=TableVersion(epoch=1, serial=1), hosts=hosts, services={}, barriers=barriers)


def test_only_barriers_that_hold_responses_have_an_address() -> None:
    barriers = {
        "shop": Barrier(host="w1"),
        "suspended": Barrier(host="w1", is_suspended=True),
        "removed": Barrier(host="w9"),
        "async": Barrier(host="w1", holds_responses=False),
        "../name": Barrier(host="w1"),
    }
    assert barrier_addresses(table(barriers)) == {"shop": ADDRESS, "suspended": "", "removed": ""}


def test_barrier_that_has_ended_is_marked_as_retired_and_keeps_its_address() -> None:
    groups = barrier_upstreams({"shop": "10.9.2.1", "old": ADDRESS}, {"shop": ADDRESS, "suspended": ""})
    assert {group: upstreams.instances for group, upstreams in groups.items()} == {
        barrier_group("shop"): ((ADDRESS, BARRIER_PORT),),
        barrier_group("suspended"): (),
        barrier_group("old"): ((ADDRESS, BARRIER_PORT),),
        retired_barrier_group("old"): (),
    }
