"""The hosts that `init` proposes."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Host
from fabfile.onboarding.init import inventory
from fabfile.onboarding.init.model import Target, parse_request
from fabfile.session.facts.model import UnmanagedFirewall
from fabfile.session.workspace.hosts_file import load_hosts_text
from tests.support.refusals import refused
from tests.support.samples.cluster import bare_facts, desired_manifest, facts_for

DIRECTORY = Path("/2026")
PUBLIC = "192.88.99.1"  # global by Python's definition, but assigned to no host


def named(*targets: str) -> list[Host]:
    return inventory.name_hosts(parse_request(targets, DIRECTORY).targets)


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("ops@a.example.org:2222", Target("a.example.org", "ops", 2222)),
        ("root@2001:db8::1", Target("2001:db8::1", "root")),
        ("[2001:DB8::1]:23", Target("2001:db8::1", None, 23)),
        ("my_alias", Target("my_alias")),
    ],
)
def test_target_forms(text: str, target: Target) -> None:
    assert parse_request([text], DIRECTORY).targets == (target,)


def test_all_invalid_arguments_are_reported_together() -> None:
    hosts = ["a", "root@A:22", "@b", "c:0", "d:70000", "x@-oProxyCommand=x", "192.0.2", "a,b"]
    with pytest.raises(InputError) as caught:
        parse_request(hosts, DIRECTORY, domain="https://example.org", name="../x", fingerprints=["one"])
    assert len(caught.value.problems) == 10


@pytest.mark.parametrize(("count", "managers"), [(1, 1), (2, 1), (3, 3), (4, 3), (5, 3), (20, 3)])
def test_roles(count: int, managers: int) -> None:
    roles = inventory.propose_roles([2_000_000 + n for n in range(count)], [0])
    assert roles[0] == ("manager", "worker", "loadbalancer")
    assert roles[1:] == [("manager", "worker")] * (managers - 1) + [("worker",)] * (count - managers)


def test_largest_host_is_the_manager() -> None:
    assert inventory.propose_roles([1 << 20, 8 << 20], [0]) == [("worker", "loadbalancer"), ("manager", "worker")]


@pytest.mark.parametrize(
    ("addresses", "busy", "balancers"),
    [
        (("127.0.7.1", "127.0.7.2", "127.0.7.3"), "", "abc"),
        (("10.0.0.1", "10.0.0.2", ""), "", "ab"),
        (("10.0.0.1", PUBLIC, "192.88.99.2"), "", "bc"),
        ((PUBLIC, PUBLIC, "192.88.99.2"), "", "c"),
        (("10.0.0.1", PUBLIC, PUBLIC), "", "b"),
        (("", "", ""), "", "a"),
        (("10.0.0.1", "10.0.0.2", "10.0.0.3"), "a", "bc"),
        (("10.0.0.1", "10.0.0.2", ""), "ab", "ab"),
    ],
)
def test_each_reachable_host_is_a_load_balancer(addresses: tuple[str, ...], busy: str, balancers: str) -> None:
    direct = {name: address for name, address in zip("abc", addresses, strict=True) if address}
    excluded = inventory.exclude_balancers("abc", direct, {name: {80} for name in busy})
    hosts = inventory.propose_hosts(named(*"abc"), dict.fromkeys("abc", bare_facts()), direct, excluded)
    assert [host.name for host in hosts if host.has_role("loadbalancer")] == list(balancers)


def test_records_have_the_public_addresses() -> None:
    facts = {"a": bare_facts(addresses=(("eth0", PUBLIC),))}
    addresses = inventory.visitor_addresses(facts, {"a": "100.64.0.1", "b": "2001:db8::1"})
    records = inventory.dns_step(["example.org"], list(addresses.values())).splitlines()[1:]
    assert [line.split() for line in records] == [["example.org", "A", PUBLIC], ["example.org", "AAAA", "2001:db8::1"]]


def test_rendered_hosts_parse_back() -> None:
    hosts = named("no", "ops@[2001:db8::1]:23", "worker", "host2", "a.example.org", "a.example.net")
    facts = {host.name: bare_facts() for host in hosts}
    assert list(facts) == ["no", "host2", "host3", "host4", "host5", "host6"]
    facts["no"] = bare_facts(machine="aarch64", unmanaged_firewalls=(UnmanagedFirewall("iptables", True),))
    hosts = inventory.propose_hosts(hosts, facts, {"no": PUBLIC})
    assert (hosts[0].advertise, hosts[0].labels, hosts[0].firewall_coexist) == (PUBLIC, {}, True)
    cluster, warnings = load_hosts_text(
        inventory.render_hosts_file("2026", hosts, ""), DIRECTORY / "hosts.yml", {}, DIRECTORY
    )
    assert (list(cluster.hosts), warnings) == (hosts, ())


@pytest.mark.parametrize("addresses", [{"a": PUBLIC, "b": PUBLIC}, {"a": "127.0.0.1"}, {}])
def test_shared_and_tunneled_addresses_are_not_advertised(addresses: dict[str, str]) -> None:
    hosts = inventory.propose_hosts(named("a", "b"), {"a": bare_facts(), "b": bare_facts()}, addresses)
    assert [host.advertise for host in hosts] == [None, None]


def test_same_private_address_is_not_the_same_machine() -> None:
    inventory.check_distinct(named("a", "b"), {"a": bare_facts(boot_id="1"), "b": bare_facts(boot_id="2")})


def test_servers_must_all_be_unused_or_all_in_one_cluster() -> None:
    member = facts_for(desired_manifest("m1"))
    assert inventory.find_members(named("a"), {"a": bare_facts()}) == {}
    assert inventory.find_members(named("a"), {"a": member}) == {"m1": member}
    with refused(Refusal.OTHER_CLUSTER, naming="prod"):
        inventory.find_members(named("a", "b"), {"a": bare_facts(), "b": member})


def test_other_programs_are_reported() -> None:
    sockets = ("0.0.0.0:22", "*:80", "[::]:25", "127.0.0.53%lo:53", "[::1]:631")
    listening = {"a": inventory.parse_listening_ports("".join(f"LISTEN 0 128 {local} *:*\n" for local in sockets))}
    facts = {"a": bare_facts()}
    hosts = inventory.propose_hosts(named("a"), facts, {})
    assert "TCP 80 " in next(inventory.host_steps(hosts, facts, listening))
    assert "TCP 25, which" in next(inventory.host_notes(hosts, facts, listening))
