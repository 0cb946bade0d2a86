"""Tests for the records agent with a real Consul, Knot DNS and two Caddy servers. Only the clock is simulated."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fabfile.session.consul_client.acl_policies import token_rules
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.dns import BalancerState, DnsProvider, DnsStatus, RecordState
from nexus_agents.protocol.hosts import Drain
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.network import ClusterHost, DesiredHosts
from nexus_agents.protocol.ownership import ORIGINAL, Ownership, OwnershipState
from nexus_agents.protocol.routes import Route, RouteTable
from nexus_agents.records.agent import AgentSettings, RecordsAgent
from nexus_agents.records.selection import FAILURE_GRACE, RECOVERY_TIME
from tests.support.caddy.binaries import newest_in_cache
from tests.support.caddy.server import running_balancer
from tests.support.consul.fake_nodes import ConsulWithFakeNodes
from tests.support.consul.real_api import real_consul
from tests.support.knot import Knot
from tests.support.kv_views import read_json
from tests.support.local_servers import TIMEOUT, free_ports

from .conftest import APP, FOREIGN, ONE, TWO, V6

pytestmark = [pytest.mark.linux, pytest.mark.slow]
HOSTS = {
    "b1": ClusterHost(address="127.0.0.2", roles=("loadbalancer",), public_addresses=(ONE,)),
    "b2": ClusterHost(address="127.0.0.3", roles=("loadbalancer",), public_addresses=(TWO,)),
}


class Cluster:
    """Two load balancers that serve APP, and the agent of the primary, m1, with the ACL rules of a deploy."""

    def __init__(self, stack: ExitStack, directory: Path, knot: Knot) -> None:
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": "root", "default": "root"}}
        self._address = f"127.0.0.1:{stack.enter_context(real_consul(directory, acl=acl, primary_datacenter='dc1')).port}"
        self.consul = ConsulWithFakeNodes("root", self._address, TIMEOUT)
        self.consul.put("/v1/acl/policy", {"Name": "records", "Rules": json.dumps(token_rules("records/m1", ["m1"]))})
        self._token = self.consul.put("/v1/acl/token", {"Policies": [{"Name": "records"}]})["SecretID"]
        self._directory, self._knot, self._ports, self._time = directory, knot, free_ports(2), 0.0
        self.caddy = {name: stack.enter_context(ExitStack()) for name in HOSTS}
        self.put(keys.DESIRED_HOSTS, DesiredHosts(range="127.0.0.0/16", hosts=HOSTS))
        self.set_domains(APP)
        for name in HOSTS:
            self.set_gossip(name, "passing")
            self.start_caddy(name, APP)
        self.elect("m1", 1)
        self.start_agent("m1")

    def put(self, key: str, message: object) -> None:
        assert self.consul.put(f"/v1/kv/{key}", to_data(message))

    def set_domains(self, *domains: str) -> None:
        self.put(keys.ROUTES, RouteTable(routes=tuple(Route(service="web", domain=domain) for domain in domains)))

    def set_gossip(self, name: str, status: str) -> None:
        self.consul.set_node(name, HOSTS[name].address, status)

    def start_caddy(self, name: str, domain: str) -> None:
        self.caddy[name].close()
        program, directory = newest_in_cache(self._directory), self._directory / name
        running = running_balancer(program, directory, {"internal": True}, HOSTS[name].address, *self._ports)
        balancer = self.caddy[name].enter_context(running)
        balancer.publish([Route(service="web", domain=domain, maintenance=True)])
        balancer.request(domain)  # issues the certificate

    def elect(self, host: str, epoch: int) -> None:
        self.consul.transact([{"Verb": "delete", "Key": keys.PRIMARY_LOCK}])
        session = self.consul.put("/v1/session/create", {})["ID"]
        self.put(f"{keys.PRIMARY_LOCK}?acquire={session}", PrimaryLock(host=host, epoch=epoch, session=session))

    def start_agent(self, host: str, **changes: Any) -> None:
        dns = replace(self._knot.settings, **changes)
        settings = AgentSettings(host=host, http_port=self._ports[0], https_port=self._ports[1], dns=dns)
        self._agent = RecordsAgent(ConsulWithFakeNodes(self._token, self._address, TIMEOUT), settings, lambda: self._time)

    def run(self, seconds: float = 0, notified: bool = True) -> list[str]:
        """Tick now and after `seconds`, and return the addresses of APP."""
        self._agent.tick(notified)
        self._time += seconds
        self._agent.tick(notified)
        return self._knot.lookup(APP)

    @property
    def status(self) -> DnsStatus:
        return from_data(DnsStatus, read_json(self.consul, keys.DNS_STATUS)[1])


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory, knot: Knot) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("records"), knot)


def test_records_follow_health_and_are_never_empty(cluster: Cluster) -> None:
    assert cluster.run() == [ONE, TWO]
    written = cluster.status
    assert (cluster.run(10), cluster.status) == ([ONE, TWO], written)
    cluster.set_gossip("b1", "critical")
    assert cluster.run() == [TWO]
    cluster.set_gossip("b1", "passing")
    assert cluster.run(RECOVERY_TIME - 1) == [TWO]
    assert cluster.run(1) == [ONE, TWO]
    cluster.caddy["b2"].close()
    assert cluster.run(FAILURE_GRACE - 1) == [ONE, TWO]
    assert cluster.run(1) == [ONE]
    cluster.caddy["b1"].close()
    assert cluster.run(FAILURE_GRACE) == [ONE]
    assert cluster.status.domains[APP].state is RecordState.NO_BALANCER
    cluster.start_caddy("b1", APP)
    assert cluster.run() == [ONE]
    assert cluster.status.domains[APP].state is RecordState.SYNCED


def test_only_the_newest_owner_changes_records(cluster: Cluster) -> None:
    cluster.elect("m1", 500)
    assert cluster.run() == [ONE, TWO]
    cluster.put(keys.OWNERSHIP, Ownership(state=OwnershipState.RECOVERED))
    cluster.set_gossip("b1", "critical")
    assert cluster.run(60) == [ONE, TWO]
    cluster.elect("m1", 2)
    cluster.put(keys.OWNERSHIP, Ownership(state=OwnershipState.OWNER, generation=1_800_000_000))
    assert cluster.run() == [TWO]

    cluster.elect("m1", 501)
    cluster.put(keys.OWNERSHIP, ORIGINAL)
    cluster.set_gossip("b1", "passing")
    assert (cluster.run(60), cluster.status.domains[APP].state) == ([TWO], RecordState.FENCED)


def test_drained_balancer_is_withdrawn_unless_it_is_the_last(cluster: Cluster) -> None:
    cluster.put(keys.DRAINS.of("b1"), Drain())
    assert cluster.run() == [TWO]
    assert (cluster.status.domains_at([ONE]), cluster.status.domains_at([TWO])) == ([], [APP])
    cluster.set_gossip("b2", "critical")
    assert cluster.run() == [ONE]


def test_balancer_needs_a_certificate_unless_none_has_one(cluster: Cluster, knot: Knot) -> None:
    cluster.start_caddy("b2", "unrelated.test")
    cluster.set_domains(APP, "new.shop.test")
    assert (cluster.run(), knot.lookup("new.shop.test")) == ([ONE], [ONE, TWO])
    assert cluster.status.domains[APP].without_certificate == ("b2",)
    cluster.start_caddy("b2", APP)
    assert cluster.run(5) == [ONE, TWO]


def test_former_primary_writes_nothing_before_it_is_notified(cluster: Cluster) -> None:
    cluster.run()
    written = cluster.status
    cluster.elect("m2", 2)
    cluster.caddy["b2"].close()
    assert (cluster.run(FAILURE_GRACE, notified=False), cluster.status) == ([ONE, TWO], written)
    assert (cluster.run(60), cluster.status) == ([ONE, TWO], written)


def test_new_primary_continues_recoveries_and_removals(cluster: Cluster, knot: Knot) -> None:
    cluster.set_domains(APP, "old.shop.test")
    cluster.set_gossip("b1", "critical")
    assert cluster.run() == knot.lookup("old.shop.test") == [TWO]
    cluster.set_domains(APP)
    cluster.set_gossip("b1", "passing")
    cluster.elect("m2", 2)
    cluster.start_agent("m2")
    assert (cluster.run(), knot.lookup("old.shop.test")) == ([TWO], [])
    status = cluster.status
    assert (status.epoch, list(status.domains), status.balancers["b1"]) == (2, [APP], BalancerState.RECOVERING)


def test_unreadable_input_and_provider_failures_lose_nothing(cluster: Cluster) -> None:
    cluster.run()
    for routes in ("damaged", {"routes": [{"domain": 7}]}):
        cluster.put(keys.ROUTES, routes)
        assert cluster.run() == [ONE, TWO]
    cluster.set_domains()
    cluster.start_agent("m1", port=1)
    cluster.run()
    assert (cluster.status.domains[APP].state, cluster.status.domains_at([ONE])) == (RecordState.FAILED, [APP])
    cluster.start_agent("m1")
    assert cluster.run() == []


def test_cname_to_a_managed_domain_is_accepted(cluster: Cluster, knot: Knot) -> None:
    knot.set("www.shop.test", "CNAME", f"{APP}.")
    cluster.set_domains(APP, "www.shop.test", "outside.test")
    cluster.run()
    states = {name: domain.state for name, domain in cluster.status.domains.items()}
    assert states == {APP: RecordState.SYNCED, "www.shop.test": RecordState.ALIAS}


def test_floating_ip_moves_without_a_domain_and_does_not_move_back(cluster: Cluster, tmp_path: Path) -> None:
    cluster.set_domains("*")
    command = ("sh", "-c", f"echo $NEXUS_DNS_HOST $NEXUS_DNS_ADDRESSES >>{tmp_path}/runs")
    cluster.start_agent("m1", provider=DnsProvider.HOOK, zones=(), command=command)
    for status in ("passing", "critical", "passing"):
        cluster.set_gossip("b1", status)
        cluster.run(RECOVERY_TIME)
    runs = (tmp_path / "runs").read_text().splitlines()  # the third is the repetition after an election
    assert runs == [f"b1 {ONE} {TWO}", f"b2 {TWO}", f"b2 {TWO}", f"b2 {ONE} {TWO}"]


def test_removed_domain_that_was_pointed_elsewhere_keeps_its_records(cluster: Cluster, knot: Knot) -> None:
    cluster.run()
    knot.set(APP, "A", FOREIGN)
    cluster.set_domains()
    assert (cluster.run(), cluster.status.domains) == ([FOREIGN], {})


def test_last_ipv4_address_is_never_withdrawn(cluster: Cluster, knot: Knot) -> None:
    hosts = {**HOSTS, "b2": replace(HOSTS["b2"], public_addresses=(V6,))}
    cluster.put(keys.DESIRED_HOSTS, DesiredHosts(range="127.0.0.0/16", hosts=hosts))
    cluster.put(keys.DRAINS.of("b1"), Drain())
    assert cluster.run() == [ONE]
    cluster.set_gossip("b1", "critical")
    assert (cluster.run(), knot.lookup(APP, "AAAA")) == ([ONE], [V6])
