"""Tests for the network pass: which links are tested, and plans that change only part of a host."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

import pytest

from fabfile.deploy.desired.host import ClusterContext
from fabfile.deploy.plan.diff import HostPlan, UnitAction, diff_host
from fabfile.deploy.plan.network import links_to_test, network_only_plan
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.facts.model import Facts
from fabfile.session.facts.paths import (
    BARRIER_SOCKET,
    DELIVERY_UNIT,
    FILES_SOCKET,
    FIREWALL_PATHS,
    FIREWALL_UNIT,
    MESH_PEERS_FILE,
    MESH_UNIT,
    NETWORK_PATHS,
    NETWORK_UNIT,
    PEER_SOCKET,
    STANDBY_SOCKET,
)
from tests.support.samples.cluster import (
    ADDRESSES,
    CLUSTER,
    CONTEXT,
    SECRETS,
    active,
    bare_facts,
    desired_manifest,
    facts_for,
)


def context_of(*names: str) -> ClusterContext:
    cluster = replace(CLUSTER, hosts=tuple(map(CLUSTER.host, names)))
    return replace(CONTEXT, cluster=cluster, addresses={name: ADDRESSES[name] for name in names})


ONE, TWO, THREE = context_of("mw1"), context_of("mw1", "w1"), context_of("mw1", "w1", "lb1")
MOVED = replace(THREE, addresses={**THREE.addresses, "lb1": HostAddress("10.9.9.9", "10.9.9.9", ADDRESSES["lb1"].mesh)})
REKEYED = replace(
    THREE, secrets=replace(SECRETS, mesh={**SECRETS.mesh, "lb1": replace(SECRETS.mesh["lb1"], public_key="NEW=")})
)
ALL_LINKS, LINKS_OF_LB1 = {"lb1-mw1", "lb1-w1", "mw1-w1"}, {"lb1-mw1", "lb1-w1"}


def probe(deployed: ClusterContext | None, desired: ClusterContext) -> dict[str, Facts]:
    """Return the facts of the hosts in `desired`, after a deploy of `deployed`."""
    return {
        name: facts_for(desired_manifest(name, context=deployed))
        if deployed and name in deployed.addresses
        else bare_facts()
        for name in desired.addresses
    }


def plan_for(name: str, desired: ClusterContext, facts: Facts) -> HostPlan:
    return diff_host(name, desired_manifest(name, context=desired), facts)


def links(
    desired: ClusterContext, facts: Mapping[str, Facts], selected: Iterable[str] = (), is_new_cluster: bool = False
) -> set[str]:
    """Return the links to test as `A-B`, after checking that both ends test each one."""
    plans = {name: plan_for(name, desired, facts[name]) for name in selected or facts}
    targets = links_to_test(plans, facts, {name: a.mesh for name, a in desired.addresses.items()}, is_new_cluster)
    assert all(peers and all(name in targets[peer] for peer in peers) for name, peers in targets.items())
    return {"-".join(sorted((name, peer))) for name, peers in targets.items() for peer in peers}


LINK_CASES = {
    "new single host": (None, ONE, set()),
    "new cluster": (None, THREE, ALL_LINKS),
    "no change": (THREE, THREE, set()),
    "second host": (ONE, TWO, {"mw1-w1"}),
    "third host": (TWO, THREE, LINKS_OF_LB1),
    "removed host": (THREE, TWO, set()),
    "new endpoint": (THREE, MOVED, LINKS_OF_LB1),
    "new key": (THREE, REKEYED, LINKS_OF_LB1),
}


@pytest.mark.parametrize(("deployed", "desired", "expected"), LINK_CASES.values(), ids=LINK_CASES)
def test_only_new_or_changed_links_are_tested(
    deployed: ClusterContext | None, desired: ClusterContext, expected: set[str]
) -> None:
    assert links(desired, probe(deployed, desired)) == expected


def test_all_links_are_tested_until_the_cluster_has_started() -> None:
    assert links(THREE, probe(THREE, THREE), is_new_cluster=True) == ALL_LINKS


def test_links_of_a_new_host_are_tested_again_after_a_failed_test() -> None:
    """The network pass has installed all peer lists, so no list changes the second time."""
    facts = probe(TWO, THREE)
    for name in facts:
        part = network_only_plan(plan_for(name, THREE, facts[name]), facts[name])
        assert part is not None
        facts[name] = facts_for(part.desired)
    assert links(THREE, facts) == LINKS_OF_LB1


def test_links_to_an_unreachable_host_are_not_tested() -> None:
    facts = probe(TWO, THREE)
    del facts["w1"]
    assert links(THREE, facts) == {"lb1-mw1"}


def test_unselected_host_is_tested_only_if_it_runs_the_mesh() -> None:
    facts = {**probe(THREE, THREE), "lb1": bare_facts()}
    assert links(THREE, facts, ["lb1"]) == LINKS_OF_LB1
    assert links(THREE, {**facts, "w1": bare_facts()}, ["lb1"]) == {"lb1-mw1"}


def test_unreadable_peer_list_does_not_cause_a_test_of_every_link() -> None:
    facts = probe(TWO, THREE)
    for name in TWO.addresses:
        large = replace(facts[name].files[MESH_PEERS_FILE], content=None)
        facts[name] = replace(facts[name], files={**facts[name].files, MESH_PEERS_FILE: large})
    assert links(THREE, facts) == LINKS_OF_LB1


@pytest.mark.parametrize(
    ("deployed", "desired", "units"),
    [
        (TWO, THREE, {MESH_UNIT: UnitAction.RELOAD}),
        (THREE, MOVED, {MESH_UNIT: UnitAction.RELOAD}),
        (ONE, TWO, {FIREWALL_UNIT: UnitAction.RELOAD, MESH_UNIT: UnitAction.START}),
        (TWO, ONE, {FIREWALL_UNIT: UnitAction.RELOAD, MESH_UNIT: UnitAction.STOP}),
    ],
    ids=["third host", "new endpoint", "second host", "last peer removed"],
)
def test_network_pass_reaches_the_desired_generation_if_nothing_else_differs(
    deployed: ClusterContext, desired: ClusterContext, units: dict[str, UnitAction]
) -> None:
    """Otherwise the waves would record a second generation, and a rollback would return to the partial one."""
    facts = probe(deployed, desired)["mw1"]
    whole = plan_for("mw1", desired, facts)
    part = network_only_plan(whole, facts)
    assert part is not None
    assert {unit.name: unit.action for unit in part.units} == units
    rest = plan_for("mw1", desired, facts_for(part.desired))
    if desired is MOVED:
        assert (part.desired.id, rest.is_empty) == (whole.desired.id, True)
    else:  # the units for delivery depend on which hosts exist
        assert {unit.name for unit in rest.units} <= {
            DELIVERY_UNIT,
            FILES_SOCKET,
            PEER_SOCKET,
            STANDBY_SOCKET,
            BARRIER_SOCKET,
        }


def test_network_pass_leaves_other_changes_to_the_waves() -> None:
    """Here, they are a Consul upgrade and a failed unit."""
    before = desired_manifest("w1", "1.17.0", context=TWO)
    units = {**facts_for(before).units, "nexus-worker.service": replace(active(), active="failed")}
    facts = facts_for(before, units=units)
    part = network_only_plan(plan_for("w1", THREE, facts), facts)
    assert part is not None
    assert [change.path for change in part.files] == [MESH_PEERS_FILE]
    assert [unit.name for unit in part.units] == [MESH_UNIT]
    assert {file.path for file in part.desired.files if file not in before.files} == {MESH_PEERS_FILE}
    assert {unit.name for unit in part.desired.units if unit not in before.units} == {MESH_UNIT}
    rest = plan_for("w1", THREE, facts_for(part.desired))
    assert rest.restarts("consul.service")
    assert network_only_plan(rest, facts_for(part.desired)) is None


def test_network_pass_gives_a_new_host_only_the_firewall_and_the_network() -> None:
    part = network_only_plan(plan_for("lb1", THREE, bare_facts()), bare_facts())
    assert part is not None
    assert set(NETWORK_PATHS) <= {file.path for file in part.desired.files} <= {*NETWORK_PATHS, *FIREWALL_PATHS}
    assert [unit.name for unit in part.units] == [FIREWALL_UNIT, NETWORK_UNIT, MESH_UNIT]
    assert part.accounts == part.desired.accounts == ()
    assert {"/etc/nexus", "/usr/local/lib/nexus"} <= {directory.path for directory in part.desired.directories}
    assert {(directory.owner, directory.group) for directory in part.desired.directories} == {("root", "root")}
