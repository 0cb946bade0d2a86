"""Tests for what a deploy installs, publishes and shows with `dns` in hosts.yml."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.config.model.cluster import Host
from fabfile.config.model.secrets import ServiceSecret, ServiceSecrets, Token
from fabfile.config.model.service import Published
from fabfile.deploy.plan.dns import check_public_addresses, diff_records, may_adopt
from fabfile.session.facts.addresses import HostAddress, public_addresses
from fabfile.session.facts.paths import MANAGED_PATHS, RECORDS_SETTINGS_FILE
from fabfile.session.network.checks import missing_packages
from fabfile.session.workspace.vault.credentials import token_names
from nexus_agents.protocol.codec import from_data
from nexus_agents.protocol.dns import DnsProvider, DnsSettings
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.records.agent import AgentSettings
from tests.support.caddy.config_reader import route
from tests.support.samples.cluster import ADDRESSES, CLUSTER, CONTEXT, HOSTS, SECRETS, bare_facts, desired_manifest

DNS = DnsSettings(provider=DnsProvider.RFC2136, owner="", zones=("example.org",), secret="${secret:KEY}")
DNS_CLUSTER = replace(CLUSTER, dns=DNS)
GLOBAL = "192.31.196.1"  # reserved for AS112; the documentation ranges do not count as global


@pytest.mark.parametrize("host", HOSTS, ids=lambda host: host.name)
def test_only_managers_get_the_dns_credential(host: Host) -> None:
    tokens = {name: Token(name, name) for each in HOSTS for name in token_names(each, DNS_CLUSTER)}
    secrets = replace(SECRETS, tokens=tokens, services=ServiceSecrets("key", 1, {"KEY": ServiceSecret("c2VjcmV0", 1, 1)}))
    files = desired_manifest(host.name, context=replace(CONTEXT, cluster=DNS_CLUSTER, secrets=secrets)).files
    holders, is_manager = [file for file in files if b"c2VjcmV0" in (file.content or b"")], host.has_role("manager")
    assert [(f.path, f.mode, f.is_secret) for f in holders] == (
        [(RECORDS_SETTINGS_FILE, "0600", True)] if is_manager else []
    )
    assert all(from_data(AgentSettings, json.loads(f.content or b"")).dns.owner.startswith("prod-") for f in holders)
    assert {file.path for file in files} <= set(MANAGED_PATHS)
    facts = replace(bare_facts(), lacks=frozenset({"dnspython"}))
    assert missing_packages(host, facts, True, DNS) == (("python3-dnspython",) if is_manager else ())
    assert missing_packages(host, facts, True) == ()


def test_only_a_deploy_that_changes_a_manager_adopts_records() -> None:
    adopting = replace(CLUSTER, dns=replace(DNS, adopt=("example.org",)))
    assert may_adopt(adopting, ["w1", "m1"])
    assert not may_adopt(adopting, ["w1", "lb1"])
    assert not may_adopt(DNS_CLUSTER, ["m1"])


@pytest.mark.parametrize(
    ("keys", "others", "expected"),
    [
        ({"ssh": GLOBAL}, (), (GLOBAL,)),
        ({"advertise": "100.64.0.1"}, ("2620:4f:8000::1", GLOBAL), (GLOBAL,)),
        ({"advertise": "10.1.0.1"}, (), ("10.1.0.1",)),
        ({"ssh": GLOBAL, "public": ("10.1.0.2",)}, (), ("10.1.0.2",)),
        ({"ssh": "lb.example.org"}, ("2620:4f:8000::1",), ()),
        ({"ssh": GLOBAL, "roles": ("worker",)}, (), ()),
    ],
)
def test_only_a_global_ipv4_address_is_detected(keys: dict[str, Any], others: tuple[str, ...], expected: object) -> None:
    host = replace(CLUSTER.host("lb1"), **keys)
    address = HostAddress("10.0.0.3", host.advertise or "10.0.0.3", others=others)
    assert public_addresses(DNS_CLUSTER, host, address) == expected
    assert public_addresses(CLUSTER, host, address) == ()


def test_balancer_with_only_a_private_address_is_refused() -> None:
    check_public_addresses(CLUSTER, HOSTS, ADDRESSES)
    with pytest.raises(InputError) as raised:
        check_public_addresses(DNS_CLUSTER, HOSTS, ADDRESSES)
    assert [problem.partition(":")[0] for problem in raised.value.problems] == ["hosts.lb1.public"]


def balancer_at(*addresses: str) -> DesiredHosts:
    host = ClusterHost(address="10.77.1.1", roles=("loadbalancer",), public_addresses=addresses)
    return DesiredHosts(range="10.77.0.0/16", hosts={"lb1": host})


@pytest.mark.parametrize(
    ("before", "keeps_routes", "expected"),
    [
        (balancer_at(), True, ["+ a.example.org", "! b.example.com"]),
        (balancer_at("192.0.2.1"), True, []),
        (balancer_at("192.0.2.2"), True, ["~ a.example.org"]),
        (balancer_at("192.0.2.1"), False, ["- a.example.org"]),
    ],
)
def test_plan_lists_the_records_that_change(before: DesiredHosts, keeps_routes: bool, expected: list[str]) -> None:
    routes = tuple(route(domain=name) for name in ("a.example.org", "b.example.com", "*"))
    planned = Published(routes=routes if keeps_routes else (), hosts=balancer_at("192.0.2.1"))
    lines = diff_records(DNS_CLUSTER, Published(routes=routes, hosts=before), planned)
    assert [" ".join(line.split()[:2]) for line in lines] == expected
