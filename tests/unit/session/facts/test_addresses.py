"""Tests for resolving each host's cluster address."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.session.facts.addresses import HostAddress, resolve_addresses
from fabfile.session.facts.model import Facts
from tests.support.samples.cluster import bare_facts, make_cluster

CLUSTER = make_cluster(m1="manager", w1="worker")


def facts_with(*pairs: tuple[str, str], route: str | None = "eth0") -> Facts:
    return bare_facts(addresses=pairs, default_device=route)


def address_of(settings: dict[str, Any], facts: Facts | None, saved: HostAddress | None = None) -> HostAddress:
    """Resolve the address of m1 from its hosts.yml settings, its facts and the address saved by an earlier run."""
    cluster = replace(CLUSTER, hosts=(replace(CLUSTER.hosts[0], **settings),))
    return resolve_addresses(cluster, {"m1": facts} if facts else {}, {"m1": saved} if saved else {})["m1"]


def test_configured_address_overrides_probed_and_saved() -> None:
    saved = HostAddress("10.2.2.2", "10.2.2.2")
    address = address_of({"address": "10.1.1.1"}, facts_with(("eth0", "10.0.0.9")), saved)
    assert address == HostAddress("10.1.1.1", "10.1.1.1", others=("10.0.0.9",))


def test_ssh_address_is_preferred_if_host_has_it() -> None:
    facts = facts_with(("eth0", "10.0.0.9"), ("eth1", "192.0.2.1"))
    assert address_of({}, facts) == HostAddress("192.0.2.1", "192.0.2.1", others=("10.0.0.9",))


def test_default_route_interface_is_fallback() -> None:
    """Container bridges and tunnels are never chosen."""
    facts = facts_with(("docker0", "172.17.0.1"), ("wg0", "10.9.0.1"), ("eth1", "10.0.1.9"), ("eth0", "10.0.0.9"))
    assert address_of({}, facts).bind == "10.0.0.9"
    assert address_of({}, replace(facts, default_device=None)).bind == "10.0.1.9"


def test_loopback_ssh_address_is_not_used() -> None:
    assert address_of({"ssh": "127.0.0.1"}, facts_with(("lo", "127.0.0.1"), ("eth0", "10.0.0.9"))).bind == "10.0.0.9"


def test_ssh_host_name_falls_back_to_probed_address() -> None:
    assert address_of({"ssh": "m1.example.org"}, facts_with(("eth0", "10.0.0.9"))).bind == "10.0.0.9"


def test_host_behind_nat_advertises_configured_address() -> None:
    address = address_of({"advertise": "203.0.113.7"}, facts_with(("eth0", "10.0.0.9")))
    assert address == HostAddress("10.0.0.9", "203.0.113.7")


def test_unreachable_host_keeps_saved_address() -> None:
    """Otherwise the other hosts' configuration files would change."""
    assert address_of({}, None, HostAddress("10.0.0.9", "203.0.113.7")) == HostAddress("10.0.0.9", "10.0.0.9")
    assert address_of({"advertise": "203.0.113.8"}, None) == HostAddress("0.0.0.0", "203.0.113.8")


def test_all_hosts_without_address_are_reported_together() -> None:
    with pytest.raises(InputError) as caught:
        resolve_addresses(CLUSTER, {"w1": facts_with(("docker0", "172.17.0.1"))}, {})
    assert [error.split(":")[0] for error in caught.value.problems] == ["hosts.m1.address", "hosts.w1.address"]
    assert "address:" in caught.value.hint


def test_duplicate_cluster_address_is_refused() -> None:
    facts = facts_with(("eth0", "10.0.0.9"))
    with pytest.raises(InputError, match=r"hosts\.w1: has the same cluster address as m1 \(10\.0\.0\.9\)"):
        resolve_addresses(CLUSTER, {"m1": facts, "w1": facts}, {})


def test_hosts_may_share_bind_address_if_advertised_ones_differ() -> None:
    hosts = tuple(replace(h, advertise=f"203.0.113.{n}") for n, h in enumerate(CLUSTER.hosts, 1))
    facts = facts_with(("eth0", "10.0.0.9"))
    addresses = resolve_addresses(replace(CLUSTER, hosts=hosts), {"m1": facts, "w1": facts}, {})
    assert {a.bind for a in addresses.values()} == {"10.0.0.9"}


def test_hosts_may_share_private_address_if_public_ones_differ() -> None:
    """Two clouds can use the same private subnet."""
    hosts = tuple(replace(h, ssh=f"95.216.0.{n}") for n, h in enumerate(CLUSTER.hosts, 1))
    facts = facts_with(("eth0", "10.0.0.9"))
    addresses = resolve_addresses(replace(CLUSTER, hosts=hosts), {"m1": facts, "w1": facts}, {})
    assert [address.others for address in addresses.values()] == [("95.216.0.1",), ("95.216.0.2",)]


def test_bridge_address_is_the_mesh_address_and_never_an_endpoint() -> None:
    address = address_of(
        {}, facts_with(("nexus0", "10.77.3.1"), ("nexus-wg", "10.77.3.1"), ("eth0", "10.0.0.9"), route=None)
    )
    assert address == HostAddress("10.0.0.9", "10.0.0.9", "10.77.3.1")
    assert address.cluster == "10.77.3.1"


def test_cluster_address_before_the_mesh_is_the_advertised_one() -> None:
    assert address_of({"advertise": "203.0.113.7"}, facts_with(("eth0", "10.0.0.9"))).cluster == "203.0.113.7"


def test_other_addresses_start_with_public_ssh_address_and_are_limited() -> None:
    facts = facts_with(("docker0", "172.17.0.1"), *((f"eth{n}", f"10.0.{n}.9") for n in range(5)))
    assert address_of({"ssh": "95.216.0.1"}, facts).others == ("95.216.0.1", "10.0.1.9", "10.0.2.9")


def test_host_without_ipv4_advertises_its_ipv6_address() -> None:
    address = address_of({"ssh": "m1.example.org"}, bare_facts(addresses=(), ipv6_addresses=("2a01:4f8::1",)))
    assert (address.bind, address.advertise) == ("0.0.0.0", "2a01:4f8::1")


@pytest.mark.parametrize("bind", ["10.0.0.9", "0.0.0.0"])
def test_unreachable_host_keeps_its_mesh_address_and_endpoints(bind: str) -> None:
    saved = HostAddress(bind, "2a01:4f8::1" if bind == "0.0.0.0" else bind, "10.77.3.1", ("2a01:4f8::1",))
    assert address_of({}, None, saved) == saved


@pytest.mark.parametrize("mesh", ["", "10.77.3.1"])
@pytest.mark.parametrize("others", [(), ("95.216.0.1", "2a01:4f8::1")])
def test_stored_form_round_trips(mesh: str, others: tuple[str, ...]) -> None:
    address = HostAddress("10.0.0.9", "203.0.113.7", mesh, others)
    assert HostAddress.from_list(address.to_list()) == address


def test_pair_from_an_older_export_has_no_mesh_address() -> None:
    assert HostAddress.from_list(["10.0.0.9", "203.0.113.7"]) == HostAddress("10.0.0.9", "203.0.113.7")
