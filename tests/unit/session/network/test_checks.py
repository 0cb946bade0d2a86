"""Tests for the preconditions of the cluster network: packages, the range, and the peers that hosts know."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Host, Role
from fabfile.config.model.network import MeshNode
from fabfile.session.facts.addresses import HostAddress
from fabfile.session.facts.identity import HostIdentity
from fabfile.session.facts.manifest import Manifest, text_file
from fabfile.session.facts.model import Facts, Route
from fabfile.session.facts.paths import MESH_PEERS_FILE
from fabfile.session.network.checks import (
    check_peers_known,
    check_range_unchanged,
    check_range_unused,
    check_rollback_peers,
    missing_packages,
)
from fabfile.session.network.peers import Peer, render_peers
from tests.support.refusals import refused
from tests.support.samples.cluster import ADDRESSES, CLUSTER, bare_facts, facts_for

M1, W1 = Peer("m1", "M=", "10.77.1.0/24", ("10.0.0.1:8302",)), Peer("w1", "W=", "10.77.2.0/24", ("10.0.0.2:8302",))


def generation(*peers: Peer) -> Manifest:
    """Return a generation with these peers. Without any, it is that of a single host."""
    return Manifest(files=(text_file(MESH_PEERS_FILE, render_peers(peers)),) if peers else ())


def with_unreadable_list(manifest: Manifest) -> Facts:
    """Return the facts of a host whose peer list is too large for the probe to return."""
    return bare_facts(files={path: replace(file, content=None) for path, file in facts_for(manifest).files.items()})


@pytest.mark.parametrize(
    ("lacks", "mesh", "expected"),
    [
        ("", True, ()),
        ("wg", True, ("wireguard-tools",)),
        ("wireguard wg ip", True, ("iproute2", "wireguard-tools", "wireguard-go")),
        ("wireguard wg ip", False, ("iproute2",)),
        ("wireguard wg", False, ()),
        ("anything-else", True, ()),
    ],
)
def test_missing_packages(lacks: str, mesh: bool, expected: tuple[str, ...]) -> None:
    assert (
        missing_packages(Host("m1", "198.18.0.1", ("manager",)), bare_facts(lacks=frozenset(lacks.split())), mesh)
        == expected
    )


@pytest.mark.parametrize("role", ["manager", "worker", "loadbalancer"])
def test_only_hosts_with_a_router_need_its_packages(role: Role) -> None:
    facts = bare_facts(lacks=frozenset({"nft", "dnsmasq", "conntrack"}))
    expected = ("nftables",) if role == "manager" else ("nftables", "dnsmasq-base", "conntrack")
    assert missing_packages(Host("h1", "198.18.0.1", (role,)), facts, False) == expected


def identities(**networks: str) -> dict[str, HostIdentity]:
    return {name: HostIdentity("prod", "id", network=network) for name, network in networks.items()}


@pytest.mark.parametrize(
    "deployed",
    [{}, {"m1": "10.77.0.0/16"}, {"m1": ""}, {"m1": "10.77.0.0/16", "w1": "10.99.0.0/16"}],
    ids=["new cluster", "same range", "before the mesh", "a worker cannot block deploys"],
)
def test_range_is_accepted(deployed: dict[str, str]) -> None:
    check_range_unchanged(CLUSTER, identities(**deployed))


@pytest.mark.parametrize("deployed", ["10.99.0.0/16", "10.77.0.0/17"])
def test_range_that_differs_from_any_managers_is_refused(deployed: str) -> None:
    with refused(Refusal.NETWORK_RANGE_CHANGED, naming=(deployed, "10.77.0.0/16")) as caught:
        check_range_unchanged(CLUSTER, identities(m1="10.77.0.0/16", all1=deployed))
    assert f"network_range: {deployed}" in caught.value.hint


def routed_to(network: str, device: str = "eth1") -> Facts:
    return bare_facts(routes=(Route(IPv4Network("192.168.0.0/24"), "eth0"), Route(IPv4Network(network), device)))


@pytest.mark.parametrize("network", ["10.76.0.0/16", "10.78.0.0/24", "172.17.0.0/16"])
def test_route_outside_the_range_is_accepted(network: str) -> None:
    check_range_unused(CLUSTER, {"w1": routed_to(network)}, {**ADDRESSES, "lb1": HostAddress("0.0.0.0", "2001:db8::1")})


@pytest.mark.parametrize(
    ("network", "device"), [("10.77.0.0/16", "eth1"), ("10.0.0.0/8", "tun0"), ("10.77.200.0/24", "docker0")]
)
def test_route_that_overlaps_the_range_is_rejected(network: str, device: str) -> None:
    with pytest.raises(InputError) as caught:
        check_range_unused(CLUSTER, {"w1": routed_to(network, device)}, ADDRESSES)
    (problem,) = caught.value.problems
    assert problem.startswith("w1: ")
    assert f"{network} on {device}" in problem


def test_addresses_in_the_range_are_rejected_together_also_on_deployed_hosts() -> None:
    inside = {"m1": HostAddress("10.77.9.9", "203.0.113.1"), "w1": HostAddress("10.0.0.2", "10.77.8.8")}
    with pytest.raises(InputError) as caught:
        check_range_unused(CLUSTER, {}, {**ADDRESSES, **inside})
    assert [(p.split()[0], p.split()[-1]) for p in caught.value.problems] == [("m1:", "10.77.9.9"), ("w1:", "10.77.8.8")]


def test_selected_host_that_all_others_know_is_accepted() -> None:
    selected = {"w1": MeshNode(2, W1.public_key)}
    check_peers_known({}, selected)
    check_peers_known({"m1": facts_for(generation(M1, W1)), "m2": with_unreadable_list(generation(M1))}, selected)


@pytest.mark.parametrize(
    "known", [(), (M1,), (M1, replace(W1, public_key="OLD="))], ids=["single host", "added host", "replaced host"]
)
def test_selected_host_that_another_does_not_know_is_refused(known: tuple[Peer, ...]) -> None:
    unselected = {"m1": facts_for(generation(M1, W1)), "m2": facts_for(generation(*known))}
    with refused(Refusal.MESH_PEER_UNKNOWN, naming=("m2", "w1")) as caught:
        check_peers_known(unselected, {"w1": MeshNode(2, W1.public_key)})
    assert "--hosts all" in caught.value.hint


@pytest.mark.parametrize(
    ("before", "now"),
    [((), ()), ((M1, W1), (M1, W1)), ((M1, replace(W1, endpoints=("10.9.9.9:8302",))), (M1, W1))],
    ids=["single host", "same peers", "other endpoint"],
)
def test_rollback_with_the_same_peers_is_accepted(before: tuple[Peer, ...], now: tuple[Peer, ...]) -> None:
    check_rollback_peers("m1", generation(*before), facts_for(generation(*now)))


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ((M1,), (M1, W1)),
        ((), (M1, W1)),
        ((M1, W1), (M1,)),
        ((M1, W1), ()),
        ((M1, replace(W1, public_key="OLD=")), (M1, W1)),
        ((M1, replace(W1, subnet="10.77.9.0/24")), (M1, W1)),
    ],
    ids=["added", "added to a single host", "removed", "last peer removed", "new key", "new subnet"],
)
def test_rollback_that_changes_peers_is_refused(before: tuple[Peer, ...], now: tuple[Peer, ...]) -> None:
    with refused(Refusal.ROLLBACK_CHANGES_PEERS, naming=("m1", "w1")):
        check_rollback_peers("m1", generation(*before), facts_for(generation(*now)))


def test_rollback_compares_large_peer_lists_by_checksum() -> None:
    facts = with_unreadable_list(generation(M1, W1))
    check_rollback_peers("m1", generation(M1, W1), facts)
    for previous in (generation(M1), generation()):
        with refused(Refusal.ROLLBACK_CHANGES_PEERS, naming="m1"):
            check_rollback_peers("m1", previous, facts)
