"""Tests for the choice of a peer's endpoints and for the peer list."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from fabfile.session.facts.addresses import UNSPECIFIED, HostAddress
from fabfile.session.facts.model import Route
from fabfile.session.facts.paths import MESH_PEERS_FILE
from fabfile.session.network.peers import (
    Peer,
    Vantage,
    choose_endpoints,
    deployed_peers,
    list_peers,
    parse_peers,
    render_peers,
    vantage_of,
)
from tests.support.samples.cluster import ADDRESSES, CLUSTER, CONTEXT, SECRETS, bare_facts, desired_manifest, facts_for

# The documentation ranges do not count as global, so these are real public addresses.
PUBLIC, PUBLIC6 = "93.184.216.34", "2a01:4f8::1"
PRIVATE = "10.0.0.2"
SAME_SUBNET, OTHER_SUBNET = Vantage((IPv4Network("10.0.0.0/24"),)), Vantage((IPv4Network("172.31.0.0/20"),))
DUAL_STACK = Vantage(ipv6=True)

ENDPOINT_CASES = {
    "public host": (HostAddress(PUBLIC, PUBLIC), Vantage(), [PUBLIC]),
    "private network only": (HostAddress(PRIVATE, PRIVATE), SAME_SUBNET, [PRIVATE]),
    "private address behind the default route": (HostAddress(PRIVATE, PRIVATE), OTHER_SUBNET, [PRIVATE]),
    "NAT, from outside": (HostAddress(PRIVATE, PUBLIC), OTHER_SUBNET, [PUBLIC, PRIVATE]),
    "NAT, from inside": (HostAddress(PRIVATE, PUBLIC), SAME_SUBNET, [PRIVATE, PUBLIC]),
    "second interface, shared": (HostAddress(PUBLIC, PUBLIC, others=(PRIVATE,)), SAME_SUBNET, [PRIVATE, PUBLIC]),
    "second interface, not shared": (HostAddress(PUBLIC, PUBLIC, others=(PRIVATE,)), OTHER_SUBNET, [PUBLIC]),
    "same subnet at another cloud": (HostAddress(PRIVATE, PRIVATE, others=(PUBLIC,)), SAME_SUBNET, [PRIVATE, PUBLIC]),
    "dual stack, from IPv4": (HostAddress(PUBLIC, PUBLIC, others=(PUBLIC6,)), Vantage(), [PUBLIC]),
    "dual stack, from dual stack": (HostAddress(PUBLIC, PUBLIC, others=(PUBLIC6,)), DUAL_STACK, [PUBLIC, f"[{PUBLIC6}]"]),
    "IPv6 only": (HostAddress(UNSPECIFIED, PUBLIC6, others=(PUBLIC6,)), DUAL_STACK, [f"[{PUBLIC6}]"]),
    "advertised IPv6": (HostAddress(PRIVATE, PUBLIC6), OTHER_SUBNET, [f"[{PUBLIC6}]", PRIVATE]),
    "advertised IPv6, shared network": (HostAddress(PRIVATE, PUBLIC6), SAME_SUBNET, [PRIVATE, f"[{PUBLIC6}]"]),
}


@pytest.mark.parametrize(("peer", "vantage", "expected"), ENDPOINT_CASES.values(), ids=ENDPOINT_CASES)
def test_endpoints_are_in_order_of_preference(peer: HostAddress, vantage: Vantage, expected: list[str]) -> None:
    assert choose_endpoints(peer, vantage) == tuple(f"{address}:8302" for address in expected)


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ({}, []),
        ({"192.168.0.0/24": "eth1", "10.0.0.0/16": "eth0"}, ["10.0.0.0/16", "192.168.0.0/24"]),
        ({"93.184.216.0/24": "eth0"}, []),
        ({"172.17.0.0/16": "docker0", "172.18.0.0/16": "br-0123", "10.8.0.0/24": "wg0", "10.77.1.0/24": "nexus0"}, []),
    ],
)
def test_vantage_has_only_private_networks_of_real_interfaces(routes: dict[str, str], expected: list[str]) -> None:
    facts = bare_facts(routes=tuple(Route(IPv4Network(network), device) for network, device in routes.items()))
    assert vantage_of(facts) == Vantage(tuple(map(IPv4Network, expected)))


def test_vantage_has_ipv6_with_a_global_address() -> None:
    assert vantage_of(bare_facts(ipv6_addresses=(PUBLIC6,))) == DUAL_STACK


def test_peer_list_has_every_host_with_its_key_and_subnet() -> None:
    peers = list_peers(ADDRESSES, SECRETS.mesh, Vantage())
    assert [(peer.name, peer.subnet) for peer in peers] == [
        ("all1", "10.77.5.0/24"),
        ("lb1", "10.77.3.0/24"),
        ("m1", "10.77.1.0/24"),
        ("mw1", "10.77.4.0/24"),
        ("w1", "10.77.2.0/24"),
    ]
    assert all(peer.public_key == SECRETS.mesh[peer.name].public_key for peer in peers)


def test_removed_host_is_not_a_peer_although_the_vault_has_it() -> None:
    remaining = {name: address for name, address in ADDRESSES.items() if name != "w1"}
    assert {peer.name for peer in list_peers(remaining, SECRETS.mesh, Vantage())} == remaining.keys()


def test_each_host_gets_the_peer_list_of_its_vantage() -> None:
    context = replace(CONTEXT, vantages={"w1": SAME_SUBNET, "lb1": OTHER_SUBNET})
    lists = {name: parse_peers(context.peer_list(CLUSTER.host(name)).content) for name in ("w1", "lb1")}
    assert lists["w1"]["m1"].endpoints == ("10.0.0.1:8302", "203.0.113.1:8302")
    assert lists["lb1"]["m1"].endpoints == ("203.0.113.1:8302", "10.0.0.1:8302")


@pytest.mark.parametrize("name", ADDRESSES)
def test_host_gets_only_its_own_private_key(name: str) -> None:
    found = [
        (owner, file.mode, file.owner, file.is_secret)
        for file in desired_manifest(name).files
        for owner, node in SECRETS.mesh.items()
        if (node.private_key or "").encode() in (file.content or b"")
    ]
    assert found == [(name, "0600", "root", True)]


def test_peer_list_survives_round_trip() -> None:
    peers = (Peer("a", "A=", "10.77.1.0/24", ("10.0.0.1:8302", f"[{PUBLIC6}]:8302")), Peer("b", "B=", "10.77.2.0/24"))
    assert tuple(parse_peers(render_peers(peers).encode()).values()) == peers


@pytest.mark.parametrize("content", [None, b"", b"\n\n", b"# a KEY= 10.77.1.0/24\n", b"a KEY=\n", b"\xff\xfe\n"])
def test_malformed_lines_are_skipped(content: bytes | None) -> None:
    assert parse_peers(content) == {}


def test_missing_list_differs_from_one_too_large_to_read() -> None:
    facts = facts_for(desired_manifest("w1"))
    assert (deployed_peers(facts) or {}).keys() == ADDRESSES.keys()
    assert deployed_peers(bare_facts()) == {}
    assert deployed_peers(bare_facts(files={MESH_PEERS_FILE: replace(facts.files[MESH_PEERS_FILE], content=None)})) is None
