"""Tests for how the planner builds and grows the mesh."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Published
from fabfile.deploy.plan.checks import check_duplicate_names
from fabfile.deploy.plan.diff import UnitAction
from fabfile.deploy.plan.model import ClusterPlan, Observation
from fabfile.deploy.plan.planner import cluster_warnings, plan_cluster
from fabfile.deploy.plan.resolve import resolve_cluster, resolve_rollback
from fabfile.deploy.plan.saved import manifest_input
from fabfile.deploy.views import plan_json, plan_lines
from fabfile.session.artifacts import agents, binaries
from fabfile.session.facts.identity import consul_address
from fabfile.session.facts.manifest import Manifest
from fabfile.session.facts.model import Facts, Route
from fabfile.session.facts.paths import (
    CONSUL_CONFIG_FILE,
    DELIVERY_UNIT,
    FILES_SOCKET,
    FIREWALL_UNIT,
    MESH_KEY_FILE,
    MESH_PEERS_FILE,
    MESH_UNIT,
    NETWORK_UNIT,
)
from fabfile.session.network.peers import Peer, deployed_peers
from fabfile.session.network.timing import Distance
from fabfile.session.workspace.state import StateDirectory
from fabfile.session.workspace.vault.store import Vault
from nexus_agents.protocol.timing import LAN
from tests.support.refusals import refused
from tests.support.samples.cluster import AGENTS, artifact, bare_facts, facts_for, make_cluster
from tests.support.samples.plans import deploy_plan

ROLES = {"m1": "manager worker", "w1": "worker", "w2": "worker", "a1": "worker", "m2": "manager", "m3": "manager"}
OWN_ADDRESSES = {name: f"10.0.0.{n}" for n, name in enumerate(ROLES, 1)}


@dataclass
class Site:
    """A state directory and the facts of its hosts. A deploy replaces the facts with those of the planned generation."""

    state: Path
    facts: dict[str, Facts] = field(
        default_factory=lambda: {name: bare_facts(addresses=(("eth0", ip),)) for name, ip in OWN_ADDRESSES.items()}
    )
    network_range: str | None = None
    published: Published = field(default_factory=Published)
    labels: dict[str, str] = field(default_factory=dict)  # of every host
    timing: str | None = None
    distances: tuple[Distance, ...] = ()

    def cluster(self, hosts: str) -> Cluster:
        cluster = make_cluster(**{name: ROLES[name] for name in hosts.split()})
        labeled = tuple(replace(host, labels=self.labels) for host in cluster.hosts)
        return replace(cluster, hosts=labeled, state=self.state, network_range=self.network_range, timing=self.timing)

    def plan(self, hosts: str, only: str = "", down: Collection[str] = ()) -> ClusterPlan:
        """Plan a deploy of the inventory `hosts`. It selects `only`, or else all hosts that are not `down`."""
        cluster = self.cluster(hosts)
        facts = {name: self.facts[name] for name in hosts.split() if name not in down}
        selected = [cluster.host(name) for name in only.split() or facts]
        errors = tuple(HostError(name, "timed out") for name in down)
        observed = Observation(facts, errors, self.published)
        inputs = resolve_cluster(cluster, selected, observed, None, print)
        return plan_cluster(cluster, selected, observed, inputs, self.distances)

    def deploy(self, hosts: str, down: Collection[str] = ()) -> ClusterPlan:
        plan = self.plan(hosts, down=down)
        for name, host_plan in plan.host_plans.items():
            self.install(name, host_plan.desired, plan.addresses[name].mesh)
        Vault(self.state).update(lambda secrets: replace(secrets, management="management"))
        self.published = Published(hosts=plan.hosts_to_publish(self.published.hosts))
        return plan

    def install(self, name: str, manifest: Manifest, mesh_address: str = "") -> None:
        addresses = (("eth0", OWN_ADDRESSES[name]), *([("nexus0", mesh_address)] if mesh_address else []))
        before = self.facts[name]
        self.facts[name] = facts_for(manifest, addresses=addresses, previous=before.manifest if before.current else None)

    def roll_back(self, hosts: str, name: str) -> ClusterPlan:
        cluster = self.cluster(hosts)
        return resolve_rollback(cluster, [cluster.host(name)], {n: self.facts[n] for n in hosts.split()})

    def peers(self, name: str) -> Mapping[str, Peer]:
        return deployed_peers(self.facts[name]) or {}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(binaries, "resolve_binaries", lambda program, *_, **__: {"amd64": artifact(program, "1.22.7")})
    monkeypatch.setattr(agents, "build_agents", lambda _: AGENTS)
    return Site(tmp_path)


def unit_actions(plan: ClusterPlan, name: str) -> dict[str, UnitAction]:
    return {unit.name: unit.action for unit in plan.host_plans[name].units}


def test_single_host_has_an_address_and_no_wireguard(site: Site) -> None:
    site.facts["m1"] = replace(site.facts["m1"], lacks=frozenset({"wg", "wireguard"}))
    plan = site.deploy("m1")
    facts = site.facts["m1"]
    assert plan.addresses["m1"].mesh == consul_address(facts) == "10.77.1.1"
    assert facts.units.keys() & {NETWORK_UNIT, MESH_UNIT} == {NETWORK_UNIT}
    assert not facts.files.keys() & {MESH_KEY_FILE, MESH_PEERS_FILE}
    assert (plan.packages, plan.new_links) == ({}, {})


@pytest.mark.parametrize("hosts", ["m1", "m1 w1 w2"])
def test_second_plan_changes_no_host(site: Site, hosts: str) -> None:
    site.deploy(hosts)
    plan = site.plan(hosts)
    assert (plan.changed_hosts, plan.new_links) == ([], {})


@pytest.mark.parametrize(("hosts", "new"), [("m1 w1", "w1"), ("a1 m1", "a1")], ids=["listed last", "listed first"])
def test_second_host_leaves_address_and_consul_of_the_first_alone(site: Site, hosts: str, new: str) -> None:
    site.deploy("m1")
    plan = site.plan(hosts)
    assert {name: address.mesh for name, address in plan.addresses.items()} == {"m1": "10.77.1.1", new: "10.77.2.1"}
    assert unit_actions(plan, "m1") == {
        FIREWALL_UNIT: UnitAction.RELOAD,
        MESH_UNIT: UnitAction.START,
        FILES_SOCKET: UnitAction.START,
        DELIVERY_UNIT: UnitAction.START,
    }
    assert plan.new_links == {"m1": {new}, new: {"m1"}}


def test_third_host_changes_only_the_mesh_and_the_file_service_of_the_others(site: Site) -> None:
    site.deploy("m1 w1")
    plan = site.plan("m1 w1 w2")
    assert unit_actions(plan, "m1") == {MESH_UNIT: UnitAction.RELOAD, FILES_SOCKET: UnitAction.RESTART}
    assert unit_actions(plan, "w1") == {MESH_UNIT: UnitAction.RELOAD}


def test_host_is_added_while_another_is_unreachable(site: Site) -> None:
    """The unreachable host stays a peer. Its link to the new host is tested by the first deploy that reaches it."""
    site.deploy("m1 w1")
    w1 = site.peers("m1")["w1"]
    assert site.deploy("m1 w1 w2", down=["w1"]).new_links == {"m1": {"w2"}, "w2": {"m1"}}
    assert site.peers("m1")["w1"] == site.peers("w2")["w1"] == w1
    later = site.plan("m1 w1 w2")
    assert (later.changed_hosts, later.new_links) == (["w1"], {"w1": {"w2"}, "w2": {"w1"}})


def test_manager_that_was_down_learns_of_a_new_worker_without_restarting_an_agent(site: Site) -> None:
    expected = {MESH_UNIT: UnitAction.RELOAD, FILES_SOCKET: UnitAction.RESTART}
    site.deploy("m1 m2 m3")
    assert unit_actions(site.deploy("m1 m2 m3 w1", down=["m3"]), "m2") == expected
    later = site.plan("m1 m2 m3 w1")
    assert (later.changed_hosts, unit_actions(later, "m3")) == (["m3"], expected)


def test_new_host_cannot_be_deployed_alone(site: Site) -> None:
    site.deploy("m1 w1")
    with refused(Refusal.MESH_PEER_UNKNOWN, naming="w2"):
        site.plan("m1 w1 w2", only="w2")


def test_new_own_address_changes_only_the_endpoint(site: Site) -> None:
    site.deploy("m1 w1")
    site.facts["m1"] = replace(site.facts["m1"], addresses=(("eth0", "10.9.9.9"), ("nexus0", "10.77.1.1")))
    plan = site.deploy("m1 w1")
    assert unit_actions(plan, "m1") == unit_actions(plan, "w1") == {MESH_UNIT: UnitAction.RELOAD}
    assert site.peers("w1")["m1"].endpoints == ("10.9.9.9:8302",)


def test_host_cannot_claim_the_mesh_address_of_another(site: Site) -> None:
    site.deploy("m1 w1")
    site.facts["w1"] = replace(site.facts["w1"], addresses=(("eth0", OWN_ADDRESSES["w1"]), ("nexus0", "10.77.1.1")))
    plan = site.plan("m1 w1")
    assert (plan.addresses["w1"].mesh, plan.changed_hosts) == ("10.77.2.1", [])


def test_missing_packages_are_in_the_plan(site: Site) -> None:
    """They count as a change even if the host's files are as desired."""
    site.deploy("m1 w1")
    site.facts["w1"] = replace(site.facts["w1"], lacks=frozenset({"wg", "wireguard"}))
    plan = site.plan("m1 w1")
    assert plan_json(deploy_plan(plan))["packages"] == {"w1": ["wireguard-tools", "wireguard-go"]}
    assert "  + wireguard-tools wireguard-go on w1" in plan_lines(deploy_plan(plan), diffs=False)
    assert plan.changed_hosts == ["w1"]
    assert site.plan("m1 w1", only="m1").packages == {}


def test_range_change_is_refused(site: Site) -> None:
    site.network_range = "172.30.0.0/16"
    assert site.deploy("m1 w1").addresses["w1"].mesh == "172.30.2.1"
    saved, site.network_range = StateDirectory(site.state).addresses(), None
    with refused(Refusal.NETWORK_RANGE_CHANGED, naming=("172.30.0.0/16", "10.77.0.0/16")):
        site.plan("m1 w1")
    assert StateDirectory(site.state).addresses() == saved


def test_overlapping_route_blocks_only_a_joining_host(site: Site) -> None:
    site.deploy("m1 w1")
    for name in ("w1", "w2"):
        site.facts[name] = replace(site.facts[name], routes=(Route(IPv4Network("10.0.0.0/8"), "tun0"),))
    site.plan("m1 w1")
    with pytest.raises(InputError) as caught:
        site.plan("m1 w1 w2")
    assert [problem.partition(":")[0] for problem in caught.value.problems] == ["w2"]


def test_saved_plan_does_not_depend_on_the_keys_of_a_new_host(site: Site) -> None:
    """The machine that applies the plan may generate its own."""
    site.deploy("m1 w1")
    first = site.plan("m1 w1 w2").host_plans["m1"].desired
    Vault(site.state).reset_host_credentials("w2")
    second = site.plan("m1 w1 w2").host_plans["m1"].desired
    assert first != second
    assert manifest_input(first) == manifest_input(second)


def test_outdated_vault_cannot_renumber_a_manager(site: Site) -> None:
    site.deploy("m1 w1")
    site.facts["m1"] = replace(site.facts["m1"], addresses=(("eth0", "10.0.0.1"), ("nexus0", "10.77.1.1")))
    assert not site.plan("m1 w1").changed_hosts
    Vault(site.state).update(lambda secrets: replace(secrets, mesh={}))
    with refused(Refusal.MESH_SUBNET_CHANGED, naming=("m1", "10.77.1.1", "10.77.2.1")):
        site.plan("w1 m1")


def test_reinstalled_machine_is_not_a_duplicate_of_itself(site: Site) -> None:
    """Consul lists it as alive at its mesh address for a few more seconds."""
    site.deploy("m1 w1")
    new_hosts, alive = [site.cluster("m1 w1").host("w1")], {"w1": "10.77.2.1"}
    check_duplicate_names(new_hosts, {**site.facts, "w1": bare_facts(addresses=(("eth0", "10.0.0.2"),))}, alive)
    with refused(Refusal.DUPLICATE_HOST_NAME):
        check_duplicate_names(new_hosts, {**site.facts, "w1": bare_facts(addresses=(("eth0", "10.0.0.9"),))}, alive)


def test_rollback_refuses_to_drop_an_added_host(site: Site) -> None:
    site.deploy("m1 w1")
    site.deploy("m1 w1 w2")
    with refused(Refusal.ROLLBACK_CHANGES_PEERS, naming=("w1", "w2")):
        site.roll_back("m1 w1 w2", "w1")


def test_published_worker_cannot_force_a_link_test_with_its_consul_address(site: Site) -> None:
    """It could drop the test's packets, which would stop the deploy before the first wave."""
    site.deploy("m1 w1")
    files = site.facts["w1"].files
    claim = replace(files[CONSUL_CONFIG_FILE], sha256="0" * 64, content=b'bind_addr = "10.0.0.2"')
    site.facts["w1"] = replace(site.facts["w1"], files={**files, CONSUL_CONFIG_FILE: claim})
    plan = site.plan("m1 w1")
    assert (plan.changed_hosts, plan.new_links) == (["w1"], {})


def test_added_and_removed_hosts_are_published(site: Site) -> None:
    assert site.plan("m1 w1", only="m1").host_changes == ("+ m1",)
    assert site.deploy("m1 w1").host_changes == ("+ m1", "+ w1")
    assert site.plan("m1 w1").host_changes == ()
    assert site.plan("m1 w2").host_changes == ("+ w2", "- w1")


def test_label_changes_only_the_published_entry_of_a_selected_host(site: Site) -> None:
    site.deploy("m1 w1")
    site.labels = {"zone": "a"}
    plan = replace(site.plan("m1 w1", only="w1"), acl_stale=False)
    assert (plan.has_changes, plan.changed_hosts, plan.host_changes) == (True, [], ("~ w1 (labels: none → zone=a)",))


def test_unreachable_host_keeps_its_published_facts(site: Site) -> None:
    site.facts["w1"] = replace(site.facts["w1"], ssh_port=2222)
    site.deploy("m1 w1")
    entry = site.plan("m1 w1", down=["w1"]).hosts_to_publish(site.published.hosts).hosts["w1"]
    assert (entry.address, entry.external_addresses, entry.ssh_ports) == ("10.77.2.1", ("10.0.0.2",), (2222,))


def test_partial_deploy_repairs_a_missing_list_of_hosts(site: Site) -> None:
    site.deploy("m1 w1 w2")
    before, site.published = site.published.hosts, Published()
    plan = site.plan("m1 w1 w2", only="m1", down=["w2"])
    unmeasured = replace(before.hosts["w2"], architecture=None, allocatable_mb=None)
    assert plan.host_changes == ("+ m1", "+ w1", "+ w2")
    assert plan.hosts_to_publish(None) == replace(before, hosts={**before.hosts, "w2": unmeasured})


def test_measured_profile_reaches_every_host_and_needs_no_second_measurement(site: Site) -> None:
    assert site.deploy("m1 w1").timing == LAN
    site.distances = (Distance(("m1", "w1"), 0.151),)
    plan = site.deploy("m1 w1")
    assert any("lan → wan" in line and "151 ms" in line for line in plan_lines(deploy_plan(plan), diffs=False))
    assert all(p.restarts("consul.service") and p.restarts("nexus-worker.service") for p in plan.host_plans.values())
    assert plan.host_plans["m1"].restarts("nexus-orchestrator.service")
    site.distances = ()
    assert not site.plan("m1 w1").changed_hosts
    assert plan_json(deploy_plan(site.plan("m1 w1 w2", down=["m1"])))["timing"] == "wan"


def test_interrupted_change_of_profile_continues(site: Site) -> None:
    site.deploy("m1 w1")
    site.timing = "wan"
    site.deploy("m1 w1", down=["w1"])
    site.timing = None
    assert site.plan("m1 w1").changed_hosts == ["w1"]


def test_only_the_inventory_returns_to_a_nearer_profile(site: Site) -> None:
    site.deploy("m1 w1")
    site.timing = "wan"
    site.deploy("m1 w1")
    with refused(Refusal.ROLLBACK_CHANGES_TIMING):
        site.roll_back("m1 w1", "w1")
    site.timing = "lan"
    assert site.plan("m1 w1").timing == LAN


@pytest.mark.parametrize(("version", "warnings"), [("2.6.2", 1), ("2.11.2", 0)])
def test_old_caddy_warns_that_trusted_proxies_is_ignored(site: Site, version: str, warnings: int) -> None:
    plan = site.plan("m1")
    cluster = replace(plan.cluster, trusted_proxies=("192.0.2.0/24",))
    plan = replace(plan, cluster=cluster, binaries={"caddy": {"amd64": artifact("caddy", version)}})
    assert sum("trusted_proxies" in warning for warning in cluster_warnings(plan)) == warnings


@pytest.mark.parametrize("ufw", [True, False])
def test_host_with_ufw_warns_that_admin_from_is_ignored(site: Site, ufw: bool) -> None:
    plan = site.plan("m1")
    cluster = replace(plan.cluster, admin_from=("192.0.2.0/24",))
    plan = replace(plan, cluster=cluster, facts={"m1": replace(plan.facts["m1"], ufw=ufw)})
    assert any("admin_from is ignored on m1" in warning for warning in cluster_warnings(plan)) == ufw
