"""Doctor's checks: every problem is found with the right severity, and a healthy cluster has no findings."""

from __future__ import annotations

import errno
import re
from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import HostKeyError
from fabfile.config.inventory.alerts import build_alert_settings
from fabfile.config.model.cluster import Cluster, Host
from fabfile.health.jobs import JobHealth
from fabfile.health.model import ConsulStatus
from fabfile.health.network import NetworkHealth, TableConfirmation
from fabfile.health.problems import Problem, ProblemKind, Severity
from fabfile.health.queries import cluster_health_from_facts
from fabfile.health.services import HeldVolume, InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.observe.doctor.diagnose import ALL_CHECKS, diagnose
from fabfile.observe.doctor.model import AutoFix, Certificate, ConsulMember, Diagnostics
from fabfile.observe.monitoring.model import Notification
from fabfile.session.consul_client.unknown_credentials import CredentialKind, UnknownCredential
from fabfile.session.context import Session
from fabfile.session.facts.diagnostics import ClockOffset, Disk, MaintenanceHistory
from fabfile.session.facts.manifest import File, Manifest, Unit
from fabfile.session.facts.model import FileFact, FirewallRulesFact, LeftoverFault, LockFact, UnmanagedFirewall
from fabfile.session.network.links import Link
from nexus_agents.protocol.call_messages import LinkState
from nexus_agents.protocol.delivery import Artifact, ArtifactKind, Cause
from nexus_agents.protocol.delivery_health import Gap
from nexus_agents.protocol.jobs import JobResult, PastRun
from nexus_agents.protocol.keys import BACKUP_POLICIES, DRILL_RECORDS
from nexus_agents.protocol.network import AddressLedger, NetworkTable, TableVersion
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import CheckKind, HealthCheck, VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.backup_health import (
    backup_health,
    backup_values,
    damaged_values,
    failing_values,
    policies,
    unloadable_dump_values,
)
from tests.support.samples.cluster import active, bare_facts, desired_manifest, facts_for
from tests.support.samples.diagnostics import (
    CLUSTER,
    FACTS,
    GB,
    HOST_DIAGNOSTICS,
    MESH_KEYS,
    NOW,
    SPECS,
    UNITS,
    WEB,
    make_diagnostics,
    status,
    with_identity,
    with_peers,
)
from tests.support.samples.network import HOSTS, VERSION

DAY = 86_400
ZONE_B_HOST = Host("w3", "192.0.2.33", ("worker",), labels={"zone": "b"})
UNSENT = Notification("1-a", NOW - 200, "w1 is dead", {}, ("slack",), {})
LOCK = LockFact("a1", "ann@laptop", "deploy --hosts all", "laptop:b:1", int(NOW - 60), int(NOW + 1740))


def findings_by_check(diagnostics: Diagnostics) -> dict[str, tuple[str, str]]:
    """Return the severity and the line of each finding, by check name."""
    return {finding.check: (finding.severity.label, finding.line) for finding in diagnose(diagnostics).findings}


def api_failure(manager: str, reason: str) -> Problem:
    return Problem(ProblemKind.API_FAILING, {"what": f"{manager}: {reason}", "manager": manager})


def unit_failed(name: str) -> dict[str, Any]:
    return {"facts": {"w1": replace(FACTS, units=UNITS | {name: replace(active(), active="failed")})}}


def disk(*numbers: int, read_only: bool = False) -> dict[str, Any]:
    return {"vitals": {"w1": replace(HOST_DIAGNOSTICS, disks=(Disk("/", *numbers, read_only=read_only),))}}


def backups(values: dict[str, Any]) -> dict[str, Any]:
    return {"consul": status(backups=backup_health(backup_values(NOW) | values, NOW))}


def services(*service_healths: ServiceHealth, **fields: Any) -> dict[str, Any]:
    return {"consul": status(services_health=ServicesHealth(service_healths, "m1", 3, **fields))}


def spec(**changes: Any) -> dict[str, Any]:
    return {"specs": {"web": replace(SPECS["web"], **changes)}}


def labeled(**zones: str) -> Cluster:
    hosts = tuple(replace(host, labels={"zone": zones[host.name]}) if host.name in zones else host for host in CLUSTER.hosts)
    return replace(CLUSTER, hosts=hosts)


def certificate(kind: Any, days: float, name: str = "a.test", age: float = 100) -> dict[str, Any]:
    return {"certificates": (Certificate("lb1", kind, (name,), NOW - age * DAY, NOW + days * DAY),), "domains": {"a.test"}}


def members(*others: ConsulMember) -> dict[str, Any]:
    listed = (*(make_diagnostics().members or ()), *others)
    return {"members": listed, "consul": status(members={member.name: member.alive for member in listed})}


def probe_failure(kind: ProblemKind, **values: str) -> dict[str, Any]:
    return {"failed_verifications": (Problem(kind, values, "w1"),)}


def withdrawn(subnet: int, count: int, confirmed: bool = False) -> dict[str, Any]:
    """Withdraw addresses while w2 is down."""
    owners = {f"198.19.{subnet}.{2 + n}": "old" for n in range(count)}
    network = NetworkHealth(
        hosts=HOSTS,
        table=NetworkTable(version=VERSION, hosts=HOSTS.hosts, services={}),
        ledger=AddressLedger(version=VERSION, owners=owners, withdrawn=dict.fromkeys(owners, VERSION)),
        confirmations=(TableConfirmation("w2", "router", VERSION if confirmed else TableVersion(), host_down=True),),
    )
    return services(WEB, network=network)


def test_confirmed_withdrawals_are_free_addresses() -> None:
    assert findings_by_check(make_diagnostics(**withdrawn(1, 210, confirmed=True))) == {}


def test_stopped_dns_server_is_one_fixable_finding() -> None:
    no_answer = probe_failure(ProblemKind.DNS_FAILING, what="no answer", unit="nexus-dns.service")
    diagnostics = make_diagnostics(**unit_failed("nexus-dns.service"), **no_answer)
    assert [finding.auto_fix for finding in diagnose(diagnostics).findings] == [AutoFix("start", "nexus-dns.service")]


def test_healthy_cluster_has_no_findings() -> None:
    assert diagnose(make_diagnostics()).findings == ()
    assert diagnose(make_diagnostics()).headline() == "no problems found"


@pytest.mark.parametrize(
    ("newest", "uptime", "healthy"),
    [(0, 3700, True), (DAY, 3700, True), (3700, DAY, True), (0, 11_000, False), (DAY, 11_000, False)],
)
def test_snapshot_check_has_grace_period_after_deploy_or_boot(newest: float, uptime: float, healthy: bool) -> None:
    snapshot = (NOW - newest if newest else 0.0, NOW - uptime)
    assert (
        "snapshots" not in findings_by_check(make_diagnostics(vitals={"m1": replace(HOST_DIAGNOSTICS, snapshot=snapshot)}))
    ) == healthy


@pytest.mark.parametrize(("rules", "limit"), [({}, 85), ({"disk": 60}, 60), ({"disk": False}, 85)])
def test_disk_is_checked_with_the_threshold_of_the_alert(rules: dict[str, Any], limit: int) -> None:
    cluster = replace(CLUSTER, alerts=build_alert_settings({"rules": rules}, 3600))
    for used in (limit, limit + 1):
        findings = findings_by_check(make_diagnostics(cluster, **disk(100 * GB, (100 - used) * GB)))
        assert ("disk" in findings) == (used > limit)


CASES: list[tuple[dict[str, Any], str, str, str]] = [
    ({"consul": ConsulStatus()}, "quorum", "down", "no Consul server responds"),
    ({"consul": ConsulStatus(), "members": None}, "Consul", "unknown", "cannot check members, instances and ACLs: no"),
    ({"consul": status(services_health=ServicesHealth())}, "primary", "down", "no orchestrator is primary: services"),
    (services(ServiceHealth("web", 2, ())), "service down", "down", "service web: 0 of 2 instances passing"),
    (
        services(ServiceHealth("web", 2, (InstanceHealth("w1", InstanceState.RUNNING, True, True),))),
        "service degraded",
        "broken",
        "service web: 1 of 2 instances passing",
    ),
    (
        services(ServiceHealth("web", 0, (InstanceHealth("w1", InstanceState.CRASH_LOOP, False, True, "crashed 5 times"),))),
        "instance",
        "broken",
        "service web on w1: crashed 5 times",
    ),
    (
        services(ServiceHealth("db", 0, (), waiting_reason="is waiting for w1, which has its data")),
        "waiting service",
        "broken",
        "service db is waiting for w1, which has its data",
    ),
    (
        services(
            ServiceHealth("db", 0, (), rollout=Rollout(revision="r2", state=RolloutState.REVERTED, previous=make_spec()))
        ),
        "rollout",
        "risk",
        "service db: version r2 was reverted to r1",
    ),
    (
        services(ServiceHealth("db", 0, (), waiting_reason="waits", held_volume=HeldVolume("data", "deploy", True))),
        "abandoned hold",
        "broken",
        "service db is stopped, because the command that holds its volume data has died",
    ),
    (
        services(ServiceHealth("db", 0, (), waiting_reason="waits", held_volume=HeldVolume("data", "volume.move data w1"))),
        "locked volume",
        "broken",
        "service db waits",
    ),
    ({"consul": status(voters=("m1", "m2"))}, "voters", "broken", "2 of 3 managers are Raft voters (missing: m3)"),
    (
        {"consul": status(voters=("m1", "m2", "m3", "old"))},
        "unexpected voters",
        "broken",
        "old is a Raft voter but is not a manager in",
    ),
    (
        {"consul": status(members={h.name: h.name != "w2" for h in CLUSTER.hosts})},
        "member",
        "broken",
        "w2: Consul member is",
    ),
    ({"consul": status(acl_drift=("+ token worker/w1",))}, "ACLs", "broken", "Consul ACLs have drifted: + token worker/w1"),
    (
        {"consul": status(node_id_conflicts={"w1": ("a", "b")})},
        "node id",
        "broken",
        "w1: Consul runs as node a and cannot update",
    ),
    (
        {"facts": {"w1": None}, "errors": {"w1": "192.0.2.4:22 is closed"}},
        "host",
        "broken",
        "w1: 192.0.2.4:22 is closed; Consul reports it as alive",
    ),
    (
        {"vitals_errors": {"w1": "timed out"}},
        "diagnostics",
        "unknown",
        "w1: cannot check disk space, memory, clock and units: timed out",
    ),
    (unit_failed("consul.service"), "unit", "broken", "w1: consul.service is failed"),
    (
        {"facts": {"w1": replace(facts_for(desired_manifest("w1"), rules=FirewallRulesFact("f", "a", None)), units=UNITS)}},
        "active configuration",
        "broken",
        "w1: firewall: its rules are not active",
    ),
    (
        {"facts": {"w1": replace(FACTS, faults=(LeftoverFault("a", "fill-disk", "lost", 5),))}},
        "leftover fault",
        "broken",
        "w1: leftover fault from a drill: fill-disk (its automatic undo was lost",
    ),
    (
        {"facts": {"w1": replace(FACTS, faults=(LeftoverFault("a", "fill-disk", "injected", 5),))}},
        "drill",
        "risk",
        "w1: a drill is in progress: fill-disk, until its automatic undo in 5 s",
    ),
    (
        {
            "facts": {
                "w1": replace(
                    FACTS,
                    status_texts={"nexus-worker.service": "cannot read x since y: 403 ACL not found"},
                    status_errnos={"nexus-worker.service": errno.EACCES},
                )
            }
        },
        "agent access",
        "broken",
        "w1: nexus-worker cannot read x since y: 403 ACL not found",
    ),
    (
        {"facts": {"w1": replace(FACTS, unmanaged_firewalls=(UnmanagedFirewall("iptables", True),))}},
        "other firewall",
        "risk",
        "w1: iptables blocks incoming traffic by default",
    ),
    ({"facts": {"w1": replace(FACTS, current=None)}}, "deployed", "broken", "w1: never deployed"),
    ({"facts": {"w1": replace(FACTS, pending="g2")}}, "interrupted deploy", "soon", "w1: a deploy was interrupted"),
    (
        {"facts": {"w1": replace(FACTS, manifest=Manifest(files=(File("/etc/a", "s", "0644"),)))}},
        "edited files",
        "soon",
        "w1: changed since the deploy: /etc/a",
    ),
    (disk(100 * GB, 9 * GB), "disk", "soon", "w1: / has 9.0 GB of 100 GB left"),
    (disk(100 * GB, GB // 10), "disk", "broken", "w1: / has 100 MB of 100 GB left"),
    (disk(100 * GB, 90 * GB, 1000, 100), "inodes", "soon", "w1: / has 10 % of its inodes left"),
    (disk(100 * GB, 90 * GB, 1000, 5), "inodes", "broken", "w1: / has 0 % of its inodes left"),
    (disk(100 * GB, 90 * GB, read_only=True), "read-only disk", "broken", "w1: / is read-only"),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, available_memory=GB // 10)}},
        "memory",
        "soon",
        "w1: only 100 MB of 4.0 GB of memory is available",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, units={"cron.service": ("failed", 5.0)})}},
        "system units",
        "risk",
        "w1: cron.service has failed",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, units={"docker.service": ("failed", 5.0)})}},
        "system units",
        "broken",
        "w1: docker",
    ),
    (
        {"vitals": {"m1": replace(HOST_DIAGNOSTICS, snapshot=(NOW - 11_000, NOW - DAY))}},
        "snapshots",
        "broken",
        "m1: no recent Consul snapshot",
    ),
    (
        {
            "facts": {"w1": replace(FACTS, manifest=Manifest(units=(Unit("a.service", "stamp"),)))},
            "vitals": {"w1": replace(HOST_DIAGNOSTICS, overrides=(("other.service", "/etc/y"), ("a.service", "/etc/x")))},
        },
        "manual changes",
        "risk",
        "w1: a.service is changed by /etc/x",
    ),
    ({"facts": {"w1": replace(FACTS, docker="no-apparmor-parser")}}, "AppArmor", "risk", "w1: AppArmor is enabled but"),
    (
        {"vitals": {"lb1": replace(HOST_DIAGNOSTICS, tcp_migration_disabled=True)}},
        "sysctl",
        "risk",
        "lb1: net.ipv4.tcp_migrate_req is 0",
    ),
    (
        {"vitals": {"m1": replace(HOST_DIAGNOSTICS, snapshot=(NOW, NOW), unencrypted_snapshots=2)}},
        "snapshot encryption",
        "risk",
        "m1: snap",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, reboot_required_since=5.0, reboot_packages="libc6 ")}},
        "reboot",
        "risk",
        "w1: reboot required: an update requires it (libc6)",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, stale_units=("cron.service", "nexus-svc-web.service"))}},
        "pending restarts",
        "risk",
        "w1: units need a restart after a package update: cron.service, nexus-svc-web.service",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, tcp_only_peers=("w2",))}},
        "UDP gossip",
        "soon",
        "w1: Consul reaches w2 only over TCP",
    ),
    (
        {"vitals": {"w1": replace(HOST_DIAGNOSTICS, unresponsive_nameservers=("10.0.0.2",))}},
        "name server",
        "risk",
        "w1: name server 10.0.0.2 ",
    ),
    ({"domains": {"a.test", "*"}}, "DNS failover", "risk", "DNS keeps sending users to a load balancer that fails: a.test"),
    (withdrawn(1, 210), "free addresses", "soon", "w1: 210 of 229 instance"),
    (withdrawn(15, 240), "free addresses", "soon", "240 of 254 service"),
    (withdrawn(1, 1), "held addresses", "risk", "w2: has not confirmed"),
    (
        {"clocks": {"m1": ClockOffset(0, 0.1), "m2": ClockOffset(0, 0.1), "w1": ClockOffset(12, 0.1)}},
        "clock",
        "soon",
        "w1: its clock is 12 s",
    ),
    (
        {"clocks": {"m1": ClockOffset(0, 0.1), "m2": ClockOffset(0, 0.1), "w1": ClockOffset(-90, 0.1)}},
        "clock",
        "broken",
        "w1: its clock is",
    ),
    (
        {"clocks": {n: ClockOffset(9, 0.1) for n in ("m1", "m2", "w1")}},
        "clock",
        "risk",
        "this machine's clock is 9 s behind",
    ),
    (
        members(ConsulMember("odd", "10.0.0.9", True, "1.22.7")),
        "unknown members",
        "broken",
        "odd (10.0.0.9) is a cluster member",
    ),
    (
        members(ConsulMember("odd", "10.0.0.9", False, "1.22.7")),
        "removed members",
        "risk",
        "odd is down and not in hosts.yml",
    ),
    (
        members(ConsulMember("w1", "10.0.0.9", True, "1.21.0")),
        "mixed versions",
        "risk",
        "Consul versions differ: 1.21.0 on w1; 1.22.7 on m1",
    ),
    (
        {"consul": status(unmanaged_services={"nexus-verify-a1b2c3": (1, 1)})},
        "test service",
        "risk",
        "leftover test service",
    ),
    ({"notifications": (UNSENT,)}, "alerts", "broken", "alerts are not being delivered to slack"),
    ({"versions": {"consul": ("2.1.0", "2.1.0")}}, "vulnerabilities", "risk", "Consul 2.1.0 lacks a security fix of 2.1.1"),
    ({"versions": {"caddy": ("2.11.4", "2.11.9")}}, "vulnerabilities", "risk", "Caddy 2.11.4 is vulnerable to CVE-2026-"),
    ({"versions": {"consul": ("1.8.7", "1.22.7")}}, "versions", "risk", "Consul 1.8.7 gets no more fixes; 1.22.7 is"),
    (
        {
            "agents_checksum": "new",
            "facts": {
                "w1": replace(
                    FACTS, files={"/usr/local/lib/nexus/nexus-agents.pyz": FileFact("old", "0755", "root", "root", 1)}
                )
            },
        },
        "agents",
        "risk",
        "w1: the agents do not match",
    ),
    (
        {"facts": {"w1": replace(FACTS, lock=LOCK)}},
        "running command",
        "risk",
        "a command is in progress, which may explain other findings",
    ),
    (certificate("agent", 13), "certificates", "soon", "lb1: the certificate of the Consul agent expires on"),
    (certificate("agent", -1), "certificates", "down", "lb1: the certificate of the Consul agent expires on"),
    (certificate("authority", 179), "certificates", "soon", "lb1: the certificate of the cluster's CA expires on"),
    (certificate("own", 13), "custom certificates", "risk", "lb1: the custom certificate for a.test expires on"),
    (certificate("own", 5), "custom certificates", "soon", "lb1: the custom certificate for a.test expires on"),
    (certificate("users", 10), "automatic certificates", "soon", "lb1: the certificate for a.test expires on"),
    (
        {"maintenance": MaintenanceHistory(NOW, rotated_at={"gossip": NOW - 800 * DAY})},
        "old secrets",
        "risk",
        "no recent rotation of the cluster's gossip",
    ),
    (
        {"maintenance": MaintenanceHistory(NOW, pending_rotations=("certs",))},
        "rotation",
        "broken",
        "the rotation of certs is unfinished",
    ),
    ({"maintenance": MaintenanceHistory()}, "secrets export", "risk", "the cluster's secrets have never been exported"),
    (
        {"maintenance": MaintenanceHistory(NOW, export_outdated=True)},
        "secrets export",
        "risk",
        "the cluster's secrets have changed since",
    ),
    (
        spec(volumes=(VolumeMount(source="db", target="/d"),)),
        "backup",
        "risk",
        "volumes never backed up: db",
    ),
    (
        spec(volumes=(VolumeMount(source="db", target="/d"),))
        | {"maintenance": MaintenanceHistory(NOW, backed_up_at={"db": 5})},
        "backup",
        "risk",
        "volumes not backed up",
    ),
    (backups(failing_values(NOW)), "scheduled backup", "broken", "the backup of volume data to nearby failed"),
    (backups(damaged_values(NOW)), "stored backups", "broken", "the backup of volume data to nearby is damaged"),
    (backups(failing_values(NOW)), "restore drill", "broken", "the restore drill of volume data failed"),
    (backups(failing_values(NOW)), "snapshot upload", "broken", "the backup of the cluster state to nearby failed"),
    (
        backups({BACKUP_POLICIES: policies(NOW, drill_every=None), DRILL_RECORDS.of("data"): None}),
        "proven restore",
        "risk",
        "volumes without a proven restore in the last month: data",
    ),
    (backups(unloadable_dump_values(NOW)), "portable dump", "risk", "only the continuous backup can restore data"),
    (
        services(replace(WEB, anonymous_volumes=("/data", "/logs"))),
        "data in containers",
        "risk",
        "web stores data in /data, /logs",
    ),
    (spec(check=HealthCheck(kind=CheckKind.TTL)), "health checks", "risk", "services without a health check"),
    (
        {"cluster": replace(labeled(w1="a", w2="a"), hosts=(*labeled(w1="a", w2="a").hosts, ZONE_B_HOST))},
        "failure domains",
        "risk",
        "all instances of web are in zone a",
    ),
    ({"cluster": labeled(m1="a", m2="a", m3="a", w1="b")}, "failure domains", "risk", "all managers are in zone a"),
    (
        {"unknown_credentials": (UnknownCredential(CredentialKind.TOKEN, "a1", "ci", False),)},
        "unknown tokens",
        "risk",
        "the toolkit did not create the ACL token a1",
    ),
    (
        {"unknown_credentials": (UnknownCredential(CredentialKind.AUTH_METHOD, "sso", "", True),)},
        "unknown tokens",
        "broken",
        "the toolkit did not create the ACL auth-method sso",
    ),
    (
        {"facts": {"w1": with_peers(MESH_KEYS | {"m2": "old", "w9": "gone"})}, "mesh_keys": MESH_KEYS},
        "mesh peers",
        "broken",
        "w1: the list of mesh peers has an old key of m2 and still has the removed w9",
    ),
    ({"links": (Link("m1", "w1", LinkState.FILTERED),)}, "mesh link", "broken", "w1: a firewall blocks mesh traffic"),
    (
        {"links": (Link("m1", "w1", LinkState.UP, "", 0.08),)},
        "latency",
        "risk",
        "a round trip takes 80 ms between m1 and w1",
    ),
    (
        {"facts": {name: with_identity(network="10.77.0.0/16", timing=t) for name, t in (("m1", "wan"), ("w1", "lan"))}},
        "timing",
        "risk",
        "w1: lacks the wan timing profile",
    ),
    ({"link_errors": {"w1": "timed out"}}, "mesh test", "unknown", "w1: cannot test the mesh links"),
    ({"config_errors": ("services.yml:1: odd",)}, "local files", "soon", "services.yml:1: odd"),
    ({"config_warnings": ("hosts.yml:2: 4 managers",)}, "warnings", "risk", "hosts.yml:2: 4 managers"),
]


@pytest.mark.parametrize(
    ("overrides", "check", "severity", "line"), CASES, ids=[f"{case[1]}-{n}" for n, case in enumerate(CASES)]
)
def test_check_reports_problem_with_severity_and_text(
    overrides: dict[str, Any], check: str, severity: str, line: str
) -> None:
    (actual_severity, actual_line) = findings_by_check(make_diagnostics(**overrides))[check]
    assert actual_severity == severity
    assert actual_line.startswith(line)


def test_every_check_has_a_test_case() -> None:
    """A new check of doctor's own needs an entry in CASES."""
    covered = {case[1] for case in CASES} | {kind.value.name for kind in ProblemKind}
    covered |= {"database versions"}  # in test_outdated.py
    covered |= {"any host"}  # it has its own test below
    covered |= {"host failure", "database distance"}  # in test_outages.py
    covered |= {"environment memory", "overcommitted"}  # in tests/unit/config/placement/test_capacity.py
    assert {check.name for check in ALL_CHECKS} == covered


def test_failed_job_is_reported_with_fix_steps() -> None:
    job = JobHealth("daily", recent_runs=(PastRun(due=5.0, result=JobResult.FAILED, host="w1", reason="disk full"),))
    [finding] = diagnose(make_diagnostics(**services(WEB, ServiceHealth("nightly", 0, (), job=job)))).findings
    assert (finding.check, finding.line) == ("job", "job nightly: failed on w1: disk full")
    assert finding.fix_steps == ("inv service.logs nightly", "inv service.start nightly")


@pytest.mark.parametrize("kind", [kind for kind in ProblemKind if kind is not ProblemKind.HOST_UNREACHABLE])
def test_finding_has_the_severity_text_and_first_step_of_its_problem(kind: ProblemKind) -> None:
    names = re.findall(r"{(\w+)}", kind.value.text + kind.value.fix_steps)
    diagnostics = make_diagnostics(**probe_failure(kind, **dict.fromkeys((*names, "unit", "state"), "x")))
    [problem], [finding] = diagnostics.failed_verifications, diagnose(diagnostics).findings
    assert (finding.check, finding.severity) == (kind.value.name, kind.value.severity)
    assert (finding.line, finding.fix_steps[0]) == (problem.line, problem.first_step)


def test_fix_step_of_a_damaged_backup_can_be_pasted() -> None:
    findings = diagnose(make_diagnostics(**backups(damaged_values(NOW)))).findings
    assert [f.fix_steps[0] for f in findings if f.check == "stored backups"] == ["inv volume.check data --repair"]


def test_all_hosts_unreachable_is_headline_and_hides_quorum() -> None:
    """The cause may be the operator's own network, so the cluster is not declared dead."""
    no_facts: dict[str, Any] = dict.fromkeys(h.name for h in CLUSTER.hosts)
    diagnostics = make_diagnostics(
        consul=ConsulStatus(), facts=no_facts, members=None, failed_verifications=(api_failure("m1", "no"),)
    )
    assert diagnose(diagnostics).headline().startswith("DOWN: all hosts are unreachable")
    assert {"quorum", "API"} & findings_by_check(diagnostics).keys() == set()


def test_undeployed_cluster_has_single_finding() -> None:
    fresh: dict[str, Any] = {host.name: bare_facts() for host in CLUSTER.hosts}
    [finding] = diagnose(make_diagnostics(consul=ConsulStatus(), facts=fresh, members=None, vitals={})).findings
    assert (finding.text, finding.hosts, finding.fix_steps) == ("never deployed", tuple(fresh), ("inv deploy --hosts all",))


def test_dead_host_is_reported_once() -> None:
    consul = status(members={h.name: h.name != "w2" for h in CLUSTER.hosts})
    [finding] = diagnose(make_diagnostics(consul=consul, facts={"w2": None}, errors={"w2": "timed out"})).problems
    assert finding.line == "w2: timed out; Consul reports it as failed"


def test_unpinned_hosts_get_the_trust_hint_and_are_not_reported_as_down() -> None:
    errors = [HostKeyError(h.name, "the SSH key is unknown", f"inv trust --hosts {h.name}") for h in CLUSTER.hosts]
    health = cluster_health_from_facts(Session(CLUSTER), {}, errors)
    diagnostics = replace(make_diagnostics(facts={h.name: None for h in CLUSTER.hosts}), health=health)
    assert [finding.fix_steps[0] for finding in diagnose(diagnostics).problems] == [error.hint for error in errors]


def test_running_deploy_is_not_reported_as_drift_or_interrupted() -> None:
    modified = Manifest(files=(File("/etc/a", "s", "0644"),))
    deploying = replace(FACTS, lock=LOCK, manifest=modified, pending="g2")
    assert findings_by_check(make_diagnostics(facts={"w1": deploying})).keys() == {"running command"}
    assert findings_by_check(
        make_diagnostics(facts={"w1": replace(deploying, lock=replace(LOCK, expires=int(NOW - 1)))})
    ).keys() == {"interrupted deploy"}


@pytest.mark.parametrize(
    ("clocks", "reported"),
    [
        (
            {"m1": ClockOffset(0, 0.1), "m2": ClockOffset(0, 0.1), "w1": ClockOffset(6, 5)},
            False,
        ),  # the offset is too close to the round-trip margin
        ({"m1": ClockOffset(0, 0.1), "w1": ClockOffset(1.5, 0.1)}, False),
        ({"m1": ClockOffset(0, 0.1), "w1": ClockOffset(3, 0.1)}, True),
        ({}, False),
    ],
)
def test_clock_skew_is_reported_only_beyond_measurement_margin(clocks: dict[str, ClockOffset], reported: bool) -> None:
    assert ("clock" in findings_by_check(make_diagnostics(clocks=clocks))) is reported


def test_superseded_or_unused_certificate_is_ignored() -> None:
    """Caddy retains old certificates for a while."""
    old, new = (Certificate("lb1", "users", ("a.test",), NOW - 80 * DAY, NOW + days * DAY) for days in (1, 60))
    assert findings_by_check(make_diagnostics(certificates=(new, old), domains={"a.test"})).keys() == {"DNS failover"}
    assert findings_by_check(make_diagnostics(certificates=(old,), domains={"b.test"})).keys() == {"DNS failover"}


def test_only_safe_findings_have_auto_fix() -> None:
    """Starting the firewall could lock the operator out, and a unit that is already starting needs no fix."""

    def auto_fix_for(name: str, **changes: str) -> AutoFix | None:
        unit = {name: replace(active(), **({"active": "failed"} | changes))}
        [finding] = diagnose(make_diagnostics(facts={"w1": replace(FACTS, units=UNITS | unit)})).findings
        return finding.auto_fix

    assert auto_fix_for("consul.service") == AutoFix("start", "consul.service")
    assert auto_fix_for("consul.service", active="activating") is None
    assert auto_fix_for("nexus-firewall.service") is None
    findings = (finding for case in CASES for finding in diagnose(make_diagnostics(**case[0])).fixable)
    fixable = {finding.check: finding.auto_fix for finding in findings if finding.check != "unit"}
    assert fixable == {"leftover fault": AutoFix("heal")}


def test_failed_unit_finding_has_failure_time() -> None:
    failed = unit_failed("nexus-worker.service")
    vitals = {"w1": replace(HOST_DIAGNOSTICS, units={"nexus-worker.service": ("failed", NOW - 60)})}
    [finding] = diagnose(make_diagnostics(**failed, vitals=vitals)).findings
    assert finding.since == NOW - 60


def test_findings_are_sorted_by_severity_with_causes_first() -> None:
    diagnostics = make_diagnostics(consul=status(voters=("m1", "m2")), facts={"m3": None}, maintenance=MaintenanceHistory())
    assert [finding.check for finding in diagnose(diagnostics).findings] == ["host", "voters", "secrets export"]
    severities = [finding.severity for finding in diagnose(diagnostics).findings]
    assert severities == sorted(severities)
    assert severities[-1] is Severity.RISK


@pytest.mark.parametrize("changes", [{"pending_channels": ()}, {"at": NOW - 60}, {"id": "1-test-a"}])
def test_delivered_recent_or_test_notification_is_not_reported(changes: dict[str, Any]) -> None:
    assert findings_by_check(make_diagnostics(notifications=(replace(UNSENT, **changes),))) == {}


def test_abandoned_notification_is_reported_until_next_delivery() -> None:
    """The heartbeat is suspended until then, and doctor must explain why."""
    old = replace(UNSENT, at=NOW - 2 * DAY)
    assert "alerts" in findings_by_check(make_diagnostics(notifications=(old,)))
    assert (
        findings_by_check(make_diagnostics(notifications=(old, replace(UNSENT, sent={"slack": "m1"}, pending_channels=()))))
        == {}
    )


def test_firewalld_is_not_answered_with_a_setting_that_deploy_refuses() -> None:
    facts = replace(FACTS, unmanaged_firewalls=(UnmanagedFirewall("firewalld", True),))
    [finding] = diagnose(make_diagnostics(facts={"w1": facts})).findings
    assert "firewall_coexist" not in " ".join(finding.fix_steps)


def test_file_that_a_host_is_fetching_is_not_reported_as_edited() -> None:
    file = Artifact(ArtifactKind.FILE, "/new", "aa", label="secrets of web")
    gap = Gap(host="w1", artifact=file, is_current=True, is_tolerated=False, cause=Cause.FETCHING, detail="")
    diagnostics = make_diagnostics(
        consul=status(gaps=(gap,)),
        facts={"w1": facts_for(desired_manifest("w1"))},
        altered_service_files={"w1": ["/new", "/edited"]},
    )
    assert findings_by_check(diagnostics)["edited files"][1].endswith(": /edited")
