"""Test addresses, the network table, limits and the catalog mirror, with the primary's loop and a real Consul server."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fabfile.operations.cluster.restore_plan import merge_keys
from fabfile.session.consul_client.acl_policies import token_rules
from fabfile.session.consul_client.stored_state import HostDiskState
from nexus_agents.common.consul import Consul
from nexus_agents.common.runtime import wall_time
from nexus_agents.orchestrator.addresses import AddressPool
from nexus_agents.orchestrator.admission import MAX_INSTANCES
from nexus_agents.orchestrator.catalog import CatalogEntry, CatalogMirror, sync_catalog
from nexus_agents.orchestrator.election.lock import FencedLock
from nexus_agents.orchestrator.mesh_probes import MeshProbes
from nexus_agents.orchestrator.primary import PrimaryLoop
from nexus_agents.orchestrator.stale_reports import STALE_AFTER
from nexus_agents.protocol import keys, naming
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import encode, from_data, to_data
from nexus_agents.protocol.network import (
    INSTANCE_OCTETS,
    AddressLedger,
    ClusterHost,
    NetworkTable,
    TableVersion,
)
from nexus_agents.protocol.reports import WorkerReport
from nexus_agents.protocol.spec import (
    DesiredServices,
    NetworkMode,
    PortMapping,
    Replicas,
    Schedule,
    ServiceSpec,
    VolumeMount,
)
from tests.sim.consul_model.backends import RealConsul
from tests.support.consul.fake_nodes import ConsulWithFakeNodes
from tests.support.consul.real_api import real_consul
from tests.support.kv_views import kv_view, read_json
from tests.support.messages import make_instance_report
from tests.support.samples.network_services import HOSTS, service
from tests.unit.agents.orchestrator.test_cluster_view import entry, make_view

# The server's own node is the only worker that is alive.
AGENTS = (("m1", "router"), ("lb", "router"), ("lb", "balancer"))
FIRST, SECOND = "198.19.1.2", "198.19.1.3"


JOB = service("job", schedule=Schedule(text="0 0 29 2 *", minutes=(0,), hours=(0,), days=(29,), months=(2,)))


class Primary:
    """The primary's loop. The test acts as the operator, the worker and the routers."""

    def __init__(self, server: RealConsul, directory: Path) -> None:
        self.server, self.consul = server, ConsulWithFakeNodes(None, f"127.0.0.1:{server.port}", timeout=30)
        session: Any = SimpleNamespace(id=self.consul.put("/v1/session/create", {})["ID"])
        self.lock, self.view = FencedLock(self.consul, session, "m1", directory / "epoch"), make_view()
        self.view._consul = self.consul
        self.fail_over()

    def fail_over(self) -> None:
        self.lock.acquire()
        self.loop = PrimaryLoop(self.consul, self.lock, self.view, MeshProbes(lambda _: False))

    def run(self) -> int:
        """Run cycles until one writes nothing, and return how many did."""
        for cycles in range(50):
            self.lock._lease.renew(float("inf"))  # a busy machine must not end the term
            before = self.consul.get("/v1/kv/?keys")[0]
            self.view.refresh_consistent()
            self.loop.cycle()
            if self.consul.get("/v1/kv/?keys")[0] == before and self.loop._assignments is not None:
                return cycles
        raise AssertionError("the primary keeps writing")

    def put(self, key: str, value: object) -> None:
        self.consul.put(f"/v1/kv/{key}", to_data(value))

    def get(self, key: str) -> Any:
        return read_json(self.consul, key)[1]

    def deploy(self, *specs: ServiceSpec) -> int:
        self.put(keys.DESIRED_SERVICES, {"services": {spec.name: spec for spec in specs}})
        return self.run()

    def report(self, host: str = "m1") -> None:
        """Report that exactly the assigned instances run."""
        reports = {
            n: make_instance_report(revision=s.revision, address=s.address, passing=True)
            for n, s in self.assigned(host).items()
        }
        self.put(keys.REPORTS.of(host), WorkerReport(services=reports))
        self.run()

    def confirm(self, *agents: tuple[str, str]) -> None:
        for agent in agents or AGENTS:
            self.put(keys.CONFIRMATIONS.of(*agent), self.get(keys.NETWORK_TABLE)["version"])
        self.run()

    def assigned(self, host: str = "m1") -> dict[str, ServiceSpec]:
        stored = self.get(keys.ASSIGNMENTS.of(host))
        return dict(from_data(Assignment, stored).services) if stored else {}

    def addresses(self) -> dict[str, str | None]:
        return {name: spec.address for name, spec in self.assigned().items()}

    def table(self) -> NetworkTable:
        return from_data(NetworkTable, self.get(keys.NETWORK_TABLE))

    def endpoints(self, name: str) -> list[tuple[str, str, bool]]:
        return [(e.revision, e.address, e.draining) for e in self.table().services[name].endpoints]

    def add_worker(self) -> None:
        self.consul.set_node("w2", "198.19.3.1")
        self.put(
            keys.DESIRED_HOSTS,
            replace(HOSTS, hosts={**HOSTS.hosts, "w2": ClusterHost(address="198.19.3.1", roles=("worker",))}),
        )


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealConsul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as started:
        yield started


@pytest.fixture
def primary(server: RealConsul, tmp_path: Path) -> Primary:
    server.call("DELETE", "/v1/kv/?recurse")
    started = Primary(server, tmp_path)
    started.put(keys.DESIRED_HOSTS, HOSTS)
    return started


@pytest.mark.parametrize("hosts", [None, replace(HOSTS, range="x"), replace(HOSTS, hosts={})])
def test_nothing_changes_without_valid_hosts(primary: Primary, hosts: object) -> None:
    primary.deploy(service("web"))
    primary.put(keys.DESIRED_HOSTS, hosts)
    assert primary.deploy(service("api")) == 0


@pytest.mark.parametrize(
    "specs", [[service("web", 100)], [service(f"s{n}") for n in range(100)]], ids=["replicas", "services"]
)
def test_100_instances_are_placed_in_two_cycles(primary: Primary, specs: list[ServiceSpec]) -> None:
    assert primary.deploy(*specs) == 2
    services = primary.table().services.values()
    assert {e.instance: e.address for s in services for e in s.endpoints} == primary.addresses()
    assert len(set(primary.addresses().values())) == 100
    assert len({s.address for s in services if s.address.startswith("198.19.15.")}) == len(specs)
    primary.fail_over()
    assert primary.run() == 0


def test_an_address_is_reused_only_after_it_has_drained_and_all_agents_have_confirmed(primary: Primary) -> None:
    primary.deploy(service("old", aliases=("db",)))
    primary.report()
    primary.deploy()
    primary.confirm()
    assert (primary.endpoints("old"), primary.table().services["old"].aliases) == ([("r1", FIRST, True)], ())
    primary.deploy(service("a"))
    primary.report()
    assert "old" not in primary.table().services
    primary.confirm(*AGENTS[:2])
    primary.put(keys.CONFIRMATIONS.of(*AGENTS[2]), TableVersion(epoch=10**9))
    primary.fail_over()
    primary.deploy(service("a", 2))
    assert FIRST not in primary.addresses().values()
    primary.confirm()
    primary.deploy(service("a", 3))
    assert primary.addresses()["a.3"] == FIRST


def test_job_runs_take_back_their_address_without_confirmations(primary: Primary) -> None:
    primary.deploy(JOB)
    primary.report()
    for _ in range(2):
        primary.put(keys.JOB_RUN_REQUESTS.of("job"), True)
        primary.run()
        assert primary.addresses() == {"job": FIRST} == {"job": primary.endpoints("job")[0][1]}
        primary.put(keys.STOPS + "job", {})
        primary.run()
        primary.consul.transact([{"Verb": "delete", "Key": keys.STOPS + "job"}])
        assert primary.endpoints("job") == []


def test_a_job_run_without_an_address_is_skipped_with_the_reason(primary: Primary) -> None:
    primary.deploy(JOB)
    primary.report()
    primary.put(keys.ADDRESS_LEDGER, "lost")
    primary.put(keys.JOB_RUN_REQUESTS.of("job"), True)
    primary.fail_over()
    primary.run()
    event = primary.get(max(primary.consul.get(f"/v1/kv/{keys.EVENTS}?keys")[1]))
    assert "confirmed by lb, m1" in event["text"]
    assert primary.assigned() == {}


def test_exhaustion_names_the_host_that_has_not_confirmed(primary: Primary) -> None:
    primary.deploy(service("big", len(INSTANCE_OCTETS) + 1))
    assert primary.get(keys.BLOCKED_SERVICES)["big"].startswith("is waiting: m1 has no free address: add a worker")
    primary.deploy(service("big", len(INSTANCE_OCTETS) - 1), service("web"))
    primary.confirm(AGENTS[0])
    assert "confirmed by lb:" in primary.get(keys.BLOCKED_SERVICES)["web"]
    primary.put(keys.DESIRED_HOSTS, replace(HOSTS, hosts={"m1": HOSTS.hosts["m1"]}))
    primary.run()
    assert (primary.get(keys.BLOCKED_SERVICES), primary.addresses()["web"]) == ({}, "198.19.1.230")


def test_a_service_address_is_reused_only_after_confirmation() -> None:
    first, second = TableVersion(epoch=1, serial=1), TableVersion(epoch=1, serial=2)
    addresses = AddressPool(AddressLedger(version=first, owners={}), HOSTS, {}).service_addresses(
        [f"s{n}" for n in range(300)]
    )
    assert len(set(addresses.values())) == len(addresses) == 254
    ledger = AddressLedger(version=second, owners={a: n for n, a in addresses.items()}, withdrawn={addresses["s0"]: second})
    stale, current = (AddressPool(ledger, HOSTS, {keys.CONFIRMATIONS.of(*a): v for a in AGENTS}) for v in (first, second))
    assert stale.service_addresses(["new", "s0"]) == {"s0": addresses["s0"]}
    assert "lb, m1" in stale.shortage(None)
    assert current.service_addresses(["new"]) == {"new": addresses["s0"]}


def test_a_full_assignment_blocks_until_another_worker_has_space(primary: Primary) -> None:
    large = service("large", 10, env={"A": "x" * 30_000})
    primary.deploy(large, service("small"))
    assert (len(primary.assigned()), primary.get(keys.BLOCKED_SERVICES).keys()) == (9 + 1, {"large"})
    primary.add_worker()
    primary.deploy(large, service("second", 2, env=large.env))
    assert (primary.assigned("w2").keys(), primary.get(keys.BLOCKED_SERVICES)) == ({"large", "second", "second.2"}, {})


@pytest.mark.slow
def test_a_full_table_blocks_and_is_written_before_the_assignment(primary: Primary) -> None:
    ports = tuple(PortMapping(host=port, container=port) for port in range(1000, 1200))
    primary.deploy(service("web", 15, ports=ports))
    assert read_json(primary.consul, keys.NETWORK_TABLE)[0] < read_json(primary.consul, keys.ASSIGNMENTS.of("m1"))[0]
    primary.add_worker()
    primary.deploy(service("web", 30, ports=ports))
    assert "network table" in primary.get(keys.BLOCKED_SERVICES)["web"]


def test_a_draining_instance_keeps_its_slot_and_address(primary: Primary) -> None:
    for revision in ("r1", "r2"):
        primary.deploy(service("web", revision=revision))
        primary.report()
    primary.confirm()
    primary.deploy(service("web", revision="r3"))
    assert primary.endpoints("web") == [("r1", FIRST, True), ("r2", SECOND, False), ("r3", "198.19.1.4", False)]
    primary.report()
    primary.deploy(service("web", revision="r4"))
    assert primary.addresses() == {"web": FIRST, "web.3": "198.19.1.4"}


def test_a_report_with_only_release_commands_does_not_free_an_address(primary: Primary) -> None:
    primary.deploy(service("web"))
    primary.put(keys.REPORTS.of("m1"), WorkerReport(index=0))
    primary.deploy(service("web", 0))
    primary.fail_over()
    primary.put(keys.REPORTS.of("m1"), WorkerReport(epoch=primary.lock.epoch, index=0))
    primary.run()
    assert primary.endpoints("web") == [("r1", FIRST, True)]


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_report_from_before_the_removal_does_not_free_an_address(primary: Primary, fails_over: bool) -> None:
    """The worker may have started the instance since it wrote that report."""

    def report_nothing() -> None:
        index, assignment = read_json(primary.consul, keys.ASSIGNMENTS.of("m1"))
        primary.put(keys.REPORTS.of("m1"), WorkerReport(epoch=assignment["epoch"], index=index))
        primary.run()

    primary.deploy(service("web"))
    report_nothing()
    primary.deploy(service("web", 0))
    if fails_over:
        primary.fail_over()
    primary.confirm()
    assert primary.endpoints("web") == [("r1", FIRST, True)]
    report_nothing()
    assert primary.endpoints("web") == []


def test_an_update_waits_if_the_extra_instance_does_not_fit(primary: Primary) -> None:
    large = service("web", env={"A": "x" * 160_000})
    primary.deploy(large)
    primary.report()
    primary.deploy(replace(large, revision="r2"))
    assert primary.endpoints("web") == [("r1", FIRST, False)]
    assert "update: stop-first" in primary.get(keys.BLOCKED_SERVICES)["web"]
    primary.deploy(replace(large, revision="r2", in_place=True))
    assert primary.assigned()["web"].revision == "r2"


def test_the_old_revision_keeps_its_endpoint_until_the_new_one_is_reported(primary: Primary) -> None:
    primary.deploy(service("web", network=NetworkMode.HOST, networks=()))
    primary.report()
    assert primary.loop.catalog == {"web@m1": CatalogEntry("web", "198.19.1.1", 80, True)}
    primary.deploy(service("web", revision="r2", target_port=8080, in_place=True))
    assert primary.endpoints("web") == [("r2", FIRST, False), ("r1", "198.19.1.1", False)]
    primary.report()
    assert primary.loop.catalog == {"web@m1": CatalogEntry("web", FIRST, 8080, True)}
    for revision in ("r3", "r4", "r5"):  # none of them can be pulled
        primary.deploy(service("web", revision=revision, in_place=True))
    assert primary.endpoints("web") == [("r5", FIRST, False), ("r4", FIRST, False), ("r2", FIRST, False)]
    primary.report()
    assert primary.endpoints("web") == [("r5", FIRST, False)]


def test_a_service_is_listed_before_its_release_command_and_while_placement_is_paused(primary: Primary) -> None:
    primary.deploy(service("web", release=("migrate",)), service("alone", 0, network=NetworkMode.NONE))
    assert primary.table().services.keys() == {"web"}
    assert (
        read_json(primary.consul, keys.NETWORK_TABLE)[0] <= read_json(primary.consul, keys.RELEASE_ASSIGNMENTS.of("m1"))[0]
    )
    primary.put(keys.PAUSES.of(keys.ALL_HOSTS), {"until": wall_time() + 600})
    primary.deploy(service("api", aliases=("a",), hostname="b"))
    assert (primary.table().services["api"].aliases, primary.assigned()) == (("a", "b"), {})


def test_a_host_port_is_handed_over_after_its_user_has_stopped_and_can_be_swapped(primary: Primary) -> None:
    def on_host(name: str, port: int) -> ServiceSpec:
        return service(name, network=NetworkMode.HOST, networks=(), port=port, revision=f"r{port}")

    primary.deploy(on_host("old", 1), on_host("b", 2))
    primary.report()
    primary.deploy(on_host("a", 1), on_host("b", 2))
    assert (primary.assigned().keys(), primary.get(keys.BLOCKED_SERVICES)) == ({"b"}, None)
    primary.report()
    assert primary.assigned().keys() == {"a", "b"}
    primary.deploy(on_host("a", 2), on_host("b", 1))
    assert {name: spec.port for name, spec in primary.assigned().items()} == {"a": 2, "b": 1}


def test_an_unverified_spec_claims_no_names_or_published_ports(primary: Primary) -> None:
    forged = service(
        "web", address=FIRST, unverified=True, aliases=("db",), ports=(PortMapping(host=1, container=1, public=True),)
    )
    primary.put(keys.ASSIGNMENTS.of("m1"), Assignment(epoch=1, services={"web": forged}))
    primary.run()
    assert (primary.table().services["web"].aliases, primary.table().services["web"].publish) == ((), ())


def test_unreadable_specs_keep_their_entries(primary: Primary) -> None:
    primary.deploy(service("web", 2, aliases=("www",)))
    primary.put(keys.DESIRED_SERVICES, {"services": {"web": 1}})
    primary.put(keys.ASSIGNMENTS.of("m1"), {"epoch": 1, "services": {"web": 1, "web.2": 1}})
    primary.fail_over()
    assert primary.run() == 0


@pytest.mark.parametrize("lost", [[keys.NETWORK_TABLE], [keys.ADDRESS_LEDGER], [keys.NETWORK_TABLE, keys.ADDRESS_LEDGER]])
def test_corrupt_records_are_rebuilt_without_moving_or_reusing_an_address(primary: Primary, lost: list[str]) -> None:
    primary.deploy(service("old"), service("web"))
    primary.confirm()
    primary.deploy(service("web"))
    before = primary.table()
    for key in lost:
        primary.put(key, [1])
    primary.deploy(service("new"), service("web"))  # its write is rejected
    primary.run()
    assert primary.table().services["web"] == before.services["web"]
    assert primary.table().version > before.version
    assert FIRST not in primary.addresses().values()
    primary.confirm()
    assert primary.addresses().keys() == {"new", "web"}


def test_instances_follow_their_host_to_a_new_subnet(primary: Primary) -> None:
    primary.deploy(service("web"))
    primary.report()
    primary.put(keys.DESIRED_HOSTS, replace(HOSTS, hosts={"m1": replace(HOSTS.hosts["m1"], address="198.19.7.1")}))
    primary.run()
    assert (primary.addresses(), primary.endpoints("web")) == ({"web": "198.19.7.2"}, [("r1", "198.19.7.2", False)])


def test_a_forged_report_neither_attracts_nor_blocks_a_service(primary: Primary) -> None:
    primary.add_worker()
    forged = make_instance_report(address=FIRST, passing=True, anonymous_volumes=("/x",))
    primary.put(keys.REPORTS.of("w2"), WorkerReport(services=dict.fromkeys(("db", "db.2", "db." + "9" * 5000), forged)))
    primary.put(keys.CONFIRMATIONS.of("w2", "router"), {"epoch": "x"})
    primary.deploy(service("db", volumes=(VolumeMount(source="data", target="/d"),)))
    assert [e.host for e in primary.table().services["db"].endpoints] == ["m1"]
    assert primary.get(keys.ANONYMOUS_VOLUMES) is None


def test_a_huge_report_is_trimmed_before_it_is_decoded() -> None:
    services = {
        "a": {"note": "\U0001f600" * 300, "anonymous_volumes": ["x"] * 50_000},
        **{f"s{n}": {} for n in range(20_000)},
    }
    reports = make_view(reports=[entry(keys.REPORTS.of("w1"), {"services": services})]).reports()["w1"]
    assert len(reports) == 2 * MAX_INSTANCES
    assert len(encode(reports["a"])) < 1000


def test_a_table_without_services_needs_idle_workers(primary: Primary) -> None:
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services={"web": make_instance_report()}))
    assert primary.run() == 0
    primary.report()
    assert primary.table().hosts == HOSTS.hosts


@pytest.mark.parametrize("snapshot", ["current", "outdated", "none"])
def test_a_restore_on_new_managers_keeps_all_addresses(primary: Primary, snapshot: str) -> None:
    def values() -> dict[str, bytes]:
        return {e["Key"]: base64.b64decode(e["Value"]) for e in primary.consul.get("/v1/kv/?recurse")[1]}

    primary.deploy(service("gone"), service("web", 2))
    snapshots = {"outdated": values(), "none": {}}
    primary.deploy(
        service("web", 2), service("db", aliases=("sql",), ports=(PortMapping(host=1, container=2, public=True),))
    )
    snapshots["current"], before, addresses = values(), primary.table(), primary.addresses()
    forged = replace(before, services={"db": replace(before.services["web"], aliases=("evil",))})
    disks = {
        "m1": HostDiskState(1, primary.assigned(), table=before),
        "lb": HostDiskState(table=before),
        "w9": HostDiskState(table=forged),
    }
    hosts = replace(HOSTS, hosts={**HOSTS.hosts, "m2": ClusterHost(address="198.19.9.1", roles=("manager",))})
    primary.server.call("DELETE", "/v1/kv/?recurse")
    for key, value in merge_keys(kv_view({keys.DESIRED_HOSTS: encode(hosts)}), kv_view(snapshots[snapshot]), disks).items():
        primary.put(key, json.loads(value))
    primary.fail_over()
    primary.run()
    assert (primary.table().services, primary.table().hosts, primary.addresses()) == (
        before.services,
        hosts.hosts,
        addresses,
    )
    assert primary.table().version > before.version
    assert bool(from_data(DesiredServices, primary.get(keys.DESIRED_SERVICES)).services) == (snapshot == "current")
    primary.deploy(service("new"))
    assert primary.addresses() == {}
    primary.confirm()
    assert primary.addresses() == {"new": FIRST}


def test_a_restore_rejects_an_address_of_another_host() -> None:
    disk = HostDiskState(1, {"a": service("a", address="198.19.2.2"), "b": service("b", address=SECOND)})
    restored = json.loads(
        merge_keys(kv_view({keys.DESIRED_HOSTS: encode(HOSTS)}), kv_view({}), {"m1": disk})[keys.ASSIGNMENTS.of("m1")]
    )
    assert [spec.get("address") for spec in restored["services"].values()] == [None, SECOND]


def test_the_orchestrators_token_mirrors_instances_into_the_catalog(tmp_path: Path) -> None:
    with real_consul(tmp_path, acl={"enabled": True, "default_policy": "allow", "tokens": {"master": "root"}}) as server:
        root = Consul("root", f"127.0.0.1:{server.port}", timeout=30)
        root.put("/v1/acl/policy", {"Name": "o", "Rules": json.dumps(token_rules("orchestrator/m1", ["m1"]))})
        token = root.put("/v1/acl/token", {"Policies": [{"Name": "o"}]})["SecretID"]
        consul = Consul(token, f"127.0.0.1:{server.port}", timeout=30)

        def passing() -> list[tuple[str, int]]:
            found = root.get("/v1/health/service/web?passing&tag=nexus")[1]
            return [(e["Service"]["Address"], e["Service"]["Port"]) for e in found]

        entries = {f"web.{n}@w1": CatalogEntry("web", f"198.19.1.{n}", 80, n == 2) for n in range(2, 102)}
        sync_catalog(consul, entries)
        assert passing() == [(FIRST, 80)]
        sync_catalog(
            consul, {"web.3@w1": CatalogEntry("web", SECOND, 81, True), "job@w1": CatalogEntry("job", FIRST, 0, False)}
        )
        assert passing() == [(SECOND, 81)]
        sync_catalog(consul, {})
        assert root.get("/v1/catalog/services")[1].keys() == {"consul"}
        assert root.get(f"/v1/health/node/{naming.CATALOG_NODE}")[1] == []


@pytest.mark.slow
def test_the_mirror_continues_after_an_error_and_leaves_the_catalog_alone_on_a_standby(
    primary: Primary, capsys: pytest.CaptureFixture[str]
) -> None:
    valid = CatalogEntry("web", FIRST, 80, True)
    states = iter([{"web@m1": valid._replace(address="x" * 600_000)}, {"web@m1": valid}, None])
    with pytest.raises(StopIteration):
        CatalogMirror(primary.consul, lambda: next(states)).run()
    assert "413" in capsys.readouterr().out
    assert [s["ServiceAddress"] for s in primary.consul.get("/v1/catalog/service/web")[1]] == [FIRST]


def test_unchanged_report_is_marked_stale_until_it_is_renewed(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker's clock is decades behind, which does not matter."""

    def marked_at(seconds: float) -> object:
        monkeypatch.setattr("nexus_agents.orchestrator.primary.now", lambda: seconds)
        primary.run()
        return primary.get(keys.STALE_REPORTS)

    primary.put(keys.REPORTS.of("m1"), WorkerReport(at=5.5))
    assert [marked_at(seconds) for seconds in (0, STALE_AFTER, STALE_AFTER + 1)] == [None, None, {"m1": 5.5}]
    primary.fail_over()
    assert marked_at(100) == {"m1": 5.5}
    primary.put(keys.REPORTS.of("m1"), WorkerReport(at=4.5))
    assert marked_at(101) == {}


def stop_reporting(primary: Primary, monkeypatch: pytest.MonkeyPatch, *, new_term: bool = False) -> None:
    """Let m1's report become stale."""
    primary.put(keys.REPORTS.of("m1"), {**primary.get(keys.REPORTS.of("m1")), "at": 5.5})
    for seconds in (0, STALE_AFTER + 1):
        monkeypatch.setattr("nexus_agents.orchestrator.primary.now", lambda at=seconds: at)
        if new_term:
            primary.loop.start()
        primary.run()


def test_replica_leaves_a_worker_that_stopped_reporting_once_it_is_replaced(
    primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary.deploy(service("web"), service("single", in_place=True))
    primary.report()
    primary.add_worker()
    stop_reporting(primary, monkeypatch)
    assert (set(primary.assigned()), set(primary.assigned("w2"))) == ({"web", "single"}, {"web"})
    primary.report("w2")
    assert set(primary.assigned()) == {"single"}


@pytest.mark.parametrize("replicas", [Replicas(min=2, max=2), Replicas(all=True)])
def test_drain_does_not_rely_on_a_stale_report(
    primary: Primary, monkeypatch: pytest.MonkeyPatch, replicas: Replicas
) -> None:
    primary.add_worker()
    primary.deploy(replace(service("web", network=NetworkMode.HOST), replicas=replicas))
    primary.report()
    primary.report("w2")
    stop_reporting(primary, monkeypatch)
    primary.put(f"{keys.HOST_REQUESTS}w2/{keys.DRAINED}", {})
    primary.run()
    assert set(primary.assigned("w2")) == {"web"}
    primary.report()
    assert not primary.assigned("w2")


def test_time_between_terms_does_not_make_a_report_stale(primary: Primary, monkeypatch: pytest.MonkeyPatch) -> None:
    primary.report()
    stop_reporting(primary, monkeypatch, new_term=True)
    assert not primary.get(keys.STALE_REPORTS)


def test_reload_reads_all_keys_in_one_request(primary: Primary) -> None:
    """Between clouds, a request per key outlasts the lease, and no primary would ever finish its first cycle."""
    primary.deploy(service("web"))
    primary.loop.invalidate()
    requests = primary.consul.connection_status = Mock()
    primary.loop.cycle()
    assert [call.args[1] for call in requests.record_success.call_args_list] == ["/v1/txn", "/v1/health/state/any"]
    assert primary.loop.assignment_counts() == {"m1": 1}
