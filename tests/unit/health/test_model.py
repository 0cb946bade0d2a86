"""Cluster health evaluation: problems, notes and JSON output."""

from __future__ import annotations

import errno
import json
from dataclasses import replace

import pytest

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Role
from fabfile.health.model import ClusterHealth, ConsulStatus, evaluate_health
from fabfile.health.problems import ProblemKind
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.session.facts.model import Facts, FirewallRulesFact, LeftoverFault, UnitFact, UnmanagedFirewall
from fabfile.session.facts.paths import AGENT_BY_ROLE, MESH_UNIT, NETWORK_UNIT
from nexus_agents.protocol import keys
from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Cause
from nexus_agents.protocol.delivery_health import Gap
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.salvage import StrandedCopy
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord
from tests.support.samples.cluster import active, bare_facts, desired_manifest, facts_for, make_cluster
from tests.support.samples.database_health import database_health

CLUSTER = make_cluster(m1="manager", m2="manager worker", m3="manager", lb1="loadbalancer")
NAMES = [h.name for h in CLUSTER.hosts]
UNITS = dict.fromkeys(("nexus-firewall.service", NETWORK_UNIT, MESH_UNIT, "consul.service", "caddy.service"), active())
UNITS["nexus-files.socket"] = UNITS["nexus-peer.socket"] = UNITS["nexus-delivery.service"] = active()
UNITS |= {f"nexus-{agent}.service": active() for agent in (*AGENT_BY_ROLE.values(), "metrics", "router", "dns", "upstreams")}
SERVING = ServicesHealth(primary="m3", epoch=7)
HEALTHY = ConsulStatus("m1", "m2", ("m1", "m2", "m3"), dict.fromkeys(NAMES, True), {"web": (2, 2), "api": (1, 1)}, SERVING)


def all_facts(**overrides: Facts | None) -> dict[str, Facts]:
    facts: dict[str, Facts | None] = {name: bare_facts(units=UNITS) for name in NAMES}
    return {name: fact for name, fact in (facts | overrides).items() if fact is not None}


def evaluate(consul: ConsulStatus = HEALTHY, facts: dict[str, Facts] | None = None, **errors: str) -> ClusterHealth:
    return evaluate_health(CLUSTER, all_facts() if facts is None else facts, [HostError(*e) for e in errors.items()], consul)


def facts_with_units(**units: UnitFact) -> Facts:
    """Return facts with these units overridden. `nexus_worker=...` stands for nexus-worker.service."""
    return bare_facts(units=UNITS | {f"{name.replace('_', '-')}.service": unit for name, unit in units.items()})


def services_health(desired: int | None, *passing: bool, note: str = "", waiting_reason: str = "") -> ConsulStatus:
    """Return a status with the managed service `app`, which has one instance per value in `passing`."""
    instances = tuple(
        InstanceHealth(f"w{n}", InstanceState.RUNNING, is_passing, True, note) for n, is_passing in enumerate(passing, 1)
    )
    app = ServiceHealth("app", desired, instances, waiting_reason=waiting_reason)
    return replace(HEALTHY, services_health=replace(SERVING, services=(app,)))


def test_healthy_cluster_has_no_problems() -> None:
    assert evaluate().problems == ()


@pytest.mark.parametrize(
    ("consul", "problem"),
    [
        (ConsulStatus(), "no Consul server responds"),
        (replace(HEALTHY, leader=None), "the cluster has no Raft leader"),
        (replace(HEALTHY, voters=("m1", "m2")), "2 of 3 managers are Raft voters (missing: m3)"),
        (replace(HEALTHY, members=HEALTHY.members | {"m3": False}), "m3: Consul member is failed"),  # type: ignore[operator]
        (replace(HEALTHY, members={n: True for n in NAMES if n != "lb1"}), "lb1: Consul member is absent"),
        (replace(HEALTHY, unmanaged_services={"web": (1, 2)}), "service web: 1 of 2 instances passing"),
        (replace(HEALTHY, unmanaged_services={"web": (0, 1)}), "service web: 0 of 1 instances passing"),
        (
            replace(HEALTHY, services_health=ServicesHealth(epoch=7)),
            "no orchestrator is primary: services are not placed or rescheduled",
        ),
        (services_health(2, True), "service app: 1 of 2 instances passing"),
        (services_health(2, True, False), "service app: 1 of 2 instances passing"),
        (services_health(1), "service app: 0 of 1 instances passing"),
        (services_health(1, True, note="crashed 5 times"), "service app on w1: crashed 5 times"),
        (
            services_health(0, waiting_reason="is waiting for w1, which has its data"),
            "service app is waiting for w1, which has its data",
        ),
    ],
)
def test_each_consul_problem_is_reported_in_one_line(consul: ConsulStatus, problem: str) -> None:
    assert evaluate(consul).problems == (problem,)


def test_stranded_files_are_a_problem_with_its_command() -> None:
    copy = StrandedCopy(host="m2", name="data.moved-20270104T120000Z", volume="data", files=1)
    record = StandbyRecord(active="m1", standby="m2", volumes=("data",))
    standby = StandbyHealth(app="default", record=record, age=1, stranded=(copy,))
    health = evaluate(replace(HEALTHY, services_health=replace(SERVING, standbys=(standby,))))
    assert health.problems == (f"{copy.problem}; inv volume.salvage data",)


def test_failing_instance_of_global_service_is_a_problem() -> None:
    assert evaluate(services_health(None, True, True)).problems == ()
    [problem] = evaluate(services_health(None, True, False)).problems
    assert "app" in problem


@pytest.mark.parametrize("scaled", [services_health(0), services_health(2, True, True), services_health(1, True, True)])
def test_service_with_at_least_desired_count_is_healthy(scaled: ConsulStatus) -> None:
    assert evaluate(scaled).problems == ()


@pytest.mark.parametrize(("role", "agent"), AGENT_BY_ROLE.items())
def test_failed_agent_is_a_problem_only_on_hosts_with_its_role(role: Role, agent: str) -> None:
    dead = facts_with_units(**{f"nexus_{agent}": replace(active(), active="failed")})
    problems = evaluate(facts=all_facts(**dict.fromkeys(NAMES, dead))).problems
    assert problems == tuple(f"{h.name}: nexus-{agent}.service is failed" for h in CLUSTER.hosts_with_role(role))


@pytest.mark.parametrize(
    ("unit", "shown"),
    [
        (replace(active(), active="failed"), "failed"),
        (replace(active(), active="activating"), "activating"),
        (replace(active(), load="not-found", active="inactive"), "absent"),
    ],
)
def test_inactive_unit_is_reported_with_its_state(unit: UnitFact, shown: str) -> None:
    assert evaluate(facts=all_facts(lb1=facts_with_units(caddy=unit))).problems == (f"lb1: caddy.service is {shown}",)


@pytest.mark.parametrize("active_state", ["reloading", "refreshing"])
def test_reloading_unit_counts_as_running(active_state: str) -> None:
    """Caddy is briefly `reloading` whenever its upstreams change."""
    unit = replace(active(), active=active_state)
    assert unit.running
    assert evaluate(facts=all_facts(lb1=facts_with_units(caddy=unit))).problems == ()


def test_firewall_and_unit_file_drift_are_problems() -> None:
    manifest = desired_manifest("w1")
    flushed = facts_for(manifest, rules=FirewallRulesFact("f", "a", None))
    assert evaluate(facts=all_facts(m2=replace(flushed, units=UNITS))).problems == (
        "m2: firewall: its rules are not active; inv deploy --hosts m2",
    )
    changed = UNITS | {"consul.service": replace(active(), outdated=True)}
    health = evaluate(facts=all_facts(m2=facts_for(manifest, units=changed)))
    assert health.problems == ("m2: systemd has not loaded the current unit file of consul.service; inv deploy --hosts m2",)
    assert health.json()["hosts"][1]["drift"] == ["systemd has not loaded the current unit file of consul.service"]  # type: ignore[index]


def test_units_of_other_roles_are_ignored() -> None:
    dead = replace(active(), active="failed")
    assert evaluate(facts=all_facts(m1=facts_with_units(caddy=dead))).problems == ()


def test_missing_mesh_is_a_problem_unless_the_host_has_no_peers() -> None:
    facts = bare_facts(units={name: unit for name, unit in UNITS.items() if name != MESH_UNIT})
    assert evaluate(facts=all_facts(m1=facts)).problems == ("m1: nexus-mesh.service is absent",)
    assert MESH_UNIT not in evaluate_health(make_cluster(m1="manager"), {"m1": facts}, {}, HEALTHY).hosts[0].units


def test_unreachable_host_is_reported_once() -> None:
    health = evaluate(facts=all_facts(m3=None), m3="192.0.2.3:22 is closed")
    assert health.problems == ("m3: 192.0.2.3:22 is closed",)
    units = ("nexus-firewall.service", "consul.service", "nexus-orchestrator.service", "nexus-metrics.service")
    assert health.hosts[2].units == dict.fromkeys((*units, NETWORK_UNIT, MESH_UNIT, "nexus-files.socket"), "unknown")
    assert health.hosts[2].consul == "alive"
    assert evaluate(facts=all_facts(m3=None)).problems == ("m3: unreachable",)


def test_member_state_is_unknown_if_no_server_responds() -> None:
    assert {h.consul for h in evaluate(ConsulStatus()).hosts} == {"unknown"}


def test_json_has_documented_keys() -> None:
    consul = services_health(3, True, False)
    fields = json.loads(json.dumps(evaluate(consul, facts=all_facts(m3=None), m3="closed").json()))
    assert (fields["cluster"], fields["healthy"]) == ("prod", False)
    assert (fields["primary"], fields["raft_leader"]) == ("m3", "m2")
    assert fields["epoch"] == 7
    assert fields["raft_voters"] == ["m1", "m2", "m3"]
    assert fields["problems"] == ["m3: closed", "service app: 1 of 3 instances passing"]
    assert fields["hosts"][1] == {
        "name": "m2",
        "roles": ["manager", "worker"],
        "arch": "amd64",
        "reachable": True,
        "consul": "alive",
        "units": {
            "nexus-firewall.service": "active",
            "nexus-network.service": "active",
            "nexus-mesh.service": "active",
            "consul.service": "active",
            "nexus-router.service": "active",
            "nexus-dns.service": "active",
            "nexus-orchestrator.service": "active",
            "nexus-worker.service": "active",
            "nexus-metrics.service": "active",
            "nexus-peer.socket": "active",
            "nexus-delivery.service": "active",
            "nexus-files.socket": "active",
        },
        "agent_errors": {},
    }
    assert fields["hosts"][2]["error"] == "m3: closed"
    assert (fields["hosts"][2]["reachable"], fields["hosts"][2]["arch"]) == (False, None)
    assert fields["services"] == [
        {
            "name": "app",
            "app": "default",
            "address": None,
            "desired": 3,
            "passing": 1,
            "hosts": ["w1"],
            "instances": [
                {"host": "w1", "state": "running", "passing": True, "note": "", "instance": "app", "address": None},
                {"host": "w2", "state": "running", "passing": False, "note": "", "instance": "app", "address": None},
            ],
            "placement_failures": [],
            "waiting_reason": None,
        }
    ]
    assert fields["unmanaged_services"] == [
        {"name": "api", "passing": 1, "instances": 1},
        {"name": "web", "passing": 2, "instances": 2},
    ]


def test_json_healthy_is_true_only_without_problems() -> None:
    assert evaluate().json()["healthy"] is True
    assert evaluate(ConsulStatus()).json()["healthy"] is False


def facts_with_status(text: str, code: int = 0) -> dict[str, Facts]:
    return all_facts(
        m2=bare_facts(units=UNITS, status_texts={"nexus-worker.service": text}, status_errnos={"nexus-worker.service": code})
    )


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
def test_error_code_marks_agent_as_failing_regardless_of_text(code: int) -> None:
    unit = "nexus-worker.service"
    health = evaluate(
        facts=all_facts(m2=bare_facts(units=UNITS, status_texts={unit: "any text"}, status_errnos={unit: code}))
    )
    assert [(problem.kind, problem.host) for problem in health.typed_problems] == [(ProblemKind.AGENT_FAILING, "m2")]


def test_agent_with_rejected_token_is_a_problem() -> None:
    text = f"cannot read {keys.ASSIGNMENTS.of('m2')} since 2026-11-25 03:00:00 UTC: 403 ACL not found"
    health = evaluate(facts=facts_with_status(text, errno.EACCES))
    assert health.problems == (f"m2: nexus-worker {text}",)
    [host] = [h for h in json.loads(json.dumps(health.json()))["hosts"] if h["name"] == "m2"]
    assert host["agent_errors"] == {"nexus-worker.service": text}


@pytest.mark.parametrize("text", ["reads and writes Consul", "has not reached Consul yet", ""])
def test_agent_with_normal_or_empty_status_is_healthy(text: str) -> None:
    assert evaluate(facts=facts_with_status(text)).problems == ()


def test_agent_errors_are_suppressed_without_raft_leader() -> None:
    """No agent can write without a leader, so one problem is enough."""
    facts = facts_with_status(f"cannot write {keys.REPORTS.of('m2')} since 2026-11-25 03:00:00 UTC: 500 No cluster leader")
    assert evaluate(replace(HEALTHY, leader=None), facts).problems == ("the cluster has no Raft leader",)


def test_database_without_the_current_checks_is_noted() -> None:
    assert not evaluate(replace(HEALTHY, services_health=database_health())).typed_notes
    [note] = evaluate(replace(HEALTHY, services_health=database_health(recipe=1))).typed_notes
    assert note.kind is ProblemKind.DATABASE_OUTDATED


def test_acl_drift_is_a_problem() -> None:
    [problem] = evaluate(replace(HEALTHY, acl_drift=("+ token worker/w1",))).problems
    assert problem == "Consul ACLs have drifted: + token worker/w1; inv deploy"


def test_policies_of_another_release_are_a_note_but_a_missing_token_is_a_problem() -> None:
    consul = replace(HEALTHY, acl_drift=("~ policy nexus-balancer-lb1", "+ token worker/w1"))
    assert len(evaluate(consul).problems) == 2
    health = evaluate(replace(consul, other_version="0.4"))
    [problem], [note] = health.problems, health.notes
    assert "worker/w1" in problem
    assert "0.4" in note


def test_node_id_conflict_is_reported_with_both_ids() -> None:
    [problem] = evaluate(replace(HEALTHY, node_id_conflicts={"m2": ("new-id", "old-id")})).problems
    assert (
        problem == "m2: Consul runs as node new-id and cannot update its catalog entry: the name is reserved for node old-id"
    )


@pytest.mark.parametrize(
    ("stage", "seconds", "text"),
    [
        ("lost", 0, "its automatic undo was lost: the host rebooted or the timer was stopped"),
        ("injected", -31, "overdue by 31 s"),
        ("orphan", 0, "its directory was missing"),
    ],
)
def test_leftover_fault_without_working_undo_is_a_problem(stage: str, seconds: int, text: str) -> None:
    leftover = LeftoverFault("a1", "fill-disk", stage, seconds)
    health = evaluate(facts=all_facts(m2=replace(bare_facts(units=UNITS), faults=(leftover,))))
    assert health.problems == (f"m2: leftover fault from a drill: fill-disk ({text}); inv chaos.heal",)
    assert health.notes == ()
    [host] = [h for h in json.loads(json.dumps(health.json()))["hosts"] if h["name"] == "m2"]
    assert host["faults"] == [{"id": "a1", "fault": "fill-disk", "state": stage, "seconds": seconds}]


def test_fault_with_pending_undo_is_only_a_note() -> None:
    leftover = LeftoverFault("a1", "partition", "injected", 33)
    health = evaluate(facts=all_facts(m2=replace(bare_facts(units=UNITS), faults=(leftover,))))
    assert health.problems == ()
    assert health.notes == ("m2: a drill is in progress: partition, until its automatic undo in 33 s",)


def test_unmanaged_blocking_firewall_is_only_a_note() -> None:
    """ufw is not listed because it has the cluster's rules, nor is a firewall that only bans some addresses."""
    others = (
        UnmanagedFirewall("iptables", True),
        UnmanagedFirewall("ufw", True),
        UnmanagedFirewall("nftables table inet f2b", False),
    )
    health = evaluate(facts=all_facts(m2=bare_facts(units=UNITS, unmanaged_firewalls=others)))
    assert health.problems == ()
    assert health.notes == (
        "m2: iptables blocks incoming traffic by default; inv verify tests whether the cluster is affected",
    )
    hosts = {h["name"]: h for h in json.loads(json.dumps(health.json()))["hosts"]}
    assert hosts["m2"]["firewalls"] == ["iptables"]
    assert "firewalls" not in hosts["m1"]


def test_missing_artifact_is_a_problem_only_on_a_host_with_the_delivery_agent() -> None:
    artifact = Artifact(ArtifactKind.SOURCE, "web/aa", "aa", service="web")
    gap = Gap(host="m2", artifact=artifact, is_current=True, is_tolerated=False, cause=Cause.DISK_FULL, detail="")
    consul = replace(HEALTHY, gaps=(gap,))
    assert evaluate(replace(HEALTHY, gaps=(replace(gap, host="m3"),))).problems == ()
    health = evaluate(consul, all_facts(m2=facts_for(desired_manifest("w1"))))
    assert (ProblemKind.VERSION_MISSING, "m2") in [(problem.kind, problem.host) for problem in health.typed_problems]
    assert json.loads(json.dumps(health.json()))["missing_artifacts"][0]["cause"] == "disk-full"


@pytest.mark.parametrize(
    ("host", "code", "is_reported"), [("lb1", errno.ENOENT, False), ("lb1", errno.EIO, True), ("m2", errno.ENOENT, True)]
)
def test_balancer_does_not_repeat_missing_static_files(host: str, code: int, is_reported: bool) -> None:
    site = Artifact(ArtifactKind.STATIC, "site/aa", "aa", service="site")
    gap = Gap(host=host, artifact=site, is_current=True, is_tolerated=False, cause=Cause.FETCHING, detail="")
    facts = replace(facts_for(desired_manifest("lb1")), status_errnos={"nexus-balancer.service": code})
    kinds = {problem.kind for problem in evaluate(replace(HEALTHY, gaps=(gap,)), all_facts(lb1=facts)).typed_problems}
    assert (ProblemKind.AGENT_FAILING in kinds) == is_reported
