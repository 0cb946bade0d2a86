"""Turn the problems that `status` and `verify` report into findings.

Each check handles one `ProblemKind`, and gives it a severity and steps to fix it.
"""

from __future__ import annotations

from collections.abc import Iterator

from ...health.problems import Problem, ProblemKind
from ..model import AutoFix, Check, Diagnostics, Issue, Severity, host_exec_steps

DEPLOY_HINT = "inv deploy --hosts {hosts}"
_ROUTING_GUIDE = "docs/runbook/service-connectivity.md"
_RESTART_STEPS = "inv host.logs {hosts} --unit {cause}\n" + host_exec_steps("systemctl restart {cause}")
# Units that `--fix` may start. The firewall is excluded: only a deploy verifies that its rules still allow SSH access.
_STARTABLE_UNITS = tuple(
    f"{unit}.service"
    for unit in (
        "nexus-network",
        "nexus-mesh",
        "consul",
        "caddy",
        "nexus-orchestrator",
        "nexus-router",
        "nexus-dns",
        "nexus-worker",
        "nexus-balancer",
        "nexus-alerts",
        "nexus-records",
        "nexus-backup-server",
        "nexus-backup-manager",
        "nexus-backup-scheduler",
        "nexus-metrics",
    )
)

STATUS_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "quorum",
        "a majority of the managers is up and has a Raft leader",
        Severity.DOWN,
        "{what}",
        "start managers until a majority is running\ndocs/runbook/lost-quorum.md",
        kind=ProblemKind.NO_QUORUM,
    ),
    Check(
        "primary",
        "an orchestrator is primary",
        Severity.DOWN,
        "no orchestrator is primary: services are not placed or rescheduled",
        "inv deploy --hosts managers\ndocs/runbook/no-primary.md",
        kind=ProblemKind.NO_PRIMARY,
    ),
    Check(
        "service down",
        "each service has a passing instance",
        Severity.DOWN,
        "service {name}: 0 of {expected} instances passing",
        "inv service.logs {name}\ndocs/runbook/service-not-starting.md",
        kind=ProblemKind.SERVICE_DOWN,
    ),
    Check(
        "voters",
        "every manager is a Raft voter",
        Severity.BROKEN,
        "{what}",
        "inv consul -- operator raft list-peers\na manager becomes a voter again a minute after it rejoins",
        kind=ProblemKind.MISSING_VOTERS,
    ),
    Check(
        "service degraded",
        "each service has all its instances",
        Severity.BROKEN,
        "service {name}: {count} instances passing",
        "inv service.logs {name}",
        kind=ProblemKind.SERVICE_DEGRADED,
    ),
    Check(
        "instance",
        "no instance is in a crash loop or unable to start",
        Severity.BROKEN,
        "service {name} on {where}: {note}",
        "inv service.logs {name}",
        kind=ProblemKind.INSTANCE,
    ),
    Check(
        "locked volume",
        "no volume is locked by a command",
        Severity.BROKEN,
        "service {name} is waiting: `inv {command}` has locked {volume}",
        "wait for that command, or run it again if it was interrupted\ninv volume.list",
        kind=ProblemKind.VOLUME_LOCKED,
    ),
    Check(
        "waiting service",
        "no service is waiting for a volume or its release command",
        Severity.BROKEN,
        "service {name} {why}",
        "inv service.list",
        kind=ProblemKind.SERVICE_WAITING,
    ),
    Check(
        "capacity",
        "no instance is waiting for a worker with enough memory or the right architecture",
        Severity.BROKEN,
        "service {name} {why}",
        "start, undrain or add a worker\ndocs/concepts/placement.md",
        kind=ProblemKind.NO_CAPACITY,
    ),
    Check(
        "rollout",
        "no service's latest version has failed or was reverted",
        Severity.RISK,
        "service {name}: {what}",
        "inv service.logs {name}\nfix the cause, then run inv service.deploy",
        kind=ProblemKind.ROLLOUT_FAILED,
    ),
    Check(
        "job",
        "the last run of each job succeeded",
        Severity.BROKEN,
        "job {name}: {why}",
        "inv service.logs {name}\ninv service.start {name}",
        kind=ProblemKind.JOB_FAILED,
    ),
    Check(
        "takeover",
        "the cluster owns its backup repositories and DNS records",
        Severity.BROKEN,
        "{what}",
        "only if these hosts are to replace production: inv takeover\ndocs/runbook/whole-cluster-lost.md",
        kind=ProblemKind.NOT_OWNER,
    ),
    Check(
        "scheduled backup",
        "no volume's backup has failed or is overdue",
        Severity.BROKEN,
        "{what}",
        "inv volume.backup {name}\ndocs/runbook/backup-errors.md",
        kind=ProblemKind.BACKUP,
    ),
    Check(
        "stored backups",
        "no backup is damaged, has shrunk or has disappeared, and no prune is held",
        Severity.BROKEN,
        "{what}",
        "inv {command}\ndocs/runbook/backup-findings.md",
        kind=ProblemKind.BACKUP_FINDING,
    ),
    Check(
        "restore drill",
        "no volume's restore drill has failed or is overdue",
        Severity.BROKEN,
        "{what}",
        "inv chaos.restore-volume {name}\ndocs/runbook/backup-errors.md",
        kind=ProblemKind.RESTORE_DRILL,
    ),
    Check(
        "snapshot upload",
        "with `backups`, snapshots of the cluster state reach each destination",
        Severity.BROKEN,
        "{what}",
        "inv host.logs managers --unit nexus-backup-manager\ndocs/runbook/backup-errors.md",
        kind=ProblemKind.SNAPSHOT_UPLOAD,
    ),
    Check(
        "member",
        "each host is alive in Consul",
        Severity.BROKEN,
        "Consul member is {state}",
        f"{DEPLOY_HINT}\ndocs/runbook/worker-not-registered.md",
        kind=ProblemKind.MEMBER_DOWN,
    ),
    Check(
        "unit",
        "the managed units are active",
        Severity.BROKEN,
        "{unit} is {state}",
        DEPLOY_HINT,
        kind=ProblemKind.UNIT_INACTIVE,
    ),
    Check(
        "active configuration",
        "the active firewall rules and units match the last deploy",
        Severity.BROKEN,
        "{what}",
        DEPLOY_HINT,
        kind=ProblemKind.DRIFT,
    ),
    Check(
        "leftover fault",
        "no drill has left a fault behind",
        Severity.BROKEN,
        "leftover fault from a drill: {fault}",
        "inv chaos.heal",
        kind=ProblemKind.LEFTOVER_FAULT,
        auto_fix=AutoFix("heal"),
    ),
    Check(
        "agent access",
        "the agents can read from and write to Consul",
        Severity.BROKEN,
        "{agent} {why}",
        "inv deploy\ndocs/runbook/worker-not-registered.md",
        kind=ProblemKind.AGENT_FAILING,
    ),
    Check(
        "ACLs",
        "Consul has the expected ACL policies and tokens",
        Severity.BROKEN,
        "Consul ACLs: {what}",
        "inv deploy",
        kind=ProblemKind.ACL_DRIFT,
    ),
    Check(
        "node id",
        "each Consul agent can update its catalog entry",
        Severity.BROKEN,
        "{what}",
        "docs/runbook/worker-not-registered.md",
        kind=ProblemKind.NODE_ID_CONFLICT,
    ),
    Check(
        "API",
        "the Consul API responds on every manager",
        Severity.BROKEN,
        "{what}",
        "docs/runbook/consul-not-starting.md",
        kind=ProblemKind.API_FAILING,
    ),
    Check(
        "address",
        "the host addresses needed for the port check are recorded",
        Severity.UNKNOWN,
        "cannot check ports: the address of {hosts_without_address} is unknown",
        "inv plan",
        kind=ProblemKind.ADDRESS_UNKNOWN,
    ),
    Check(
        "ports",
        "load balancers can reach the instances, and all hosts can reach the managers",
        Severity.BROKEN,
        "{what}",
        "docs/runbook/mesh-link-down.md",
        kind=ProblemKind.PORTS_BLOCKED,
    ),
    Check(
        "network table",
        "routers and balancers have confirmed the network table",
        Severity.BROKEN,
        "{what}",
        _RESTART_STEPS,
        kind=ProblemKind.TABLE_UNCONFIRMED,
    ),
    Check(
        "router rules",
        "the router's nftables rules are loaded",
        Severity.BROKEN,
        "{what}",
        _RESTART_STEPS,
        kind=ProblemKind.RULES_MISSING,
    ),
    Check(
        "service DNS",
        "each DNS server returns the service addresses",
        Severity.BROKEN,
        "{what}",
        _RESTART_STEPS,
        kind=ProblemKind.DNS_FAILING,
    ),
    Check(
        "service address",
        "workers and load balancers can connect to the service addresses",
        Severity.BROKEN,
        "{what}",
        _ROUTING_GUIDE,
        kind=ProblemKind.SERVICE_UNREACHABLE,
    ),
    Check(
        "loopback",
        "no instance listens only on localhost",
        Severity.BROKEN,
        "{what}",
        "change the program's listen address, then run inv service.deploy",
        kind=ProblemKind.LOOPBACK_ONLY,
    ),
    Check(
        "routing test",
        "each host can test names and service addresses",
        Severity.UNKNOWN,
        "cannot test names and service addresses: {what}",
        _ROUTING_GUIDE,
        kind=ProblemKind.ROUTING_UNKNOWN,
    ),
    Check(
        "DNS records",
        "with `dns`, the domains' records point to the healthy load balancers",
        Severity.BROKEN,
        "{what}",
        "inv host.logs managers --unit nexus-records\ndocs/runbook/dns-records.md",
        kind=ProblemKind.DNS_RECORDS,
    ),
    Check(
        "standby certificates",
        "with `dns`, each load balancer has a certificate for each domain",
        Severity.BROKEN,
        "{what}",
        "inv host.logs {hosts} --unit caddy\ndocs/runbook/dns-records.md",
        kind=ProblemKind.NO_CERTIFICATE,
    ),
    Check(
        "public ports",
        "with `dns`, the load balancers accept connections at their public addresses",
        Severity.BROKEN,
        "{what}",
        "open TCP ports 80 and 443 at the provider\nor correct `public` in hosts.yml",
        kind=ProblemKind.PUBLIC_PORT_CLOSED,
    ),
    Check(
        "logs",
        "the managed units have logged no errors since the last deploy",
        Severity.RISK,
        "errors since the last deploy: {what}",
        "inv verify",
        kind=ProblemKind.LOG_ERRORS,
    ),
    Check(
        "drill",
        "no drill is in progress",
        Severity.RISK,
        "a drill is in progress: {fault}",
        "wait for it to finish\ninv chaos.heal",
        kind=ProblemKind.DRILL_RUNNING,
    ),
    Check(
        "other firewall",
        "no other firewall filters incoming traffic",
        Severity.RISK,
        "{firewalls} blocks incoming traffic by default",
        "set firewall_coexist: true in hosts.yml, then run inv deploy",
        kind=ProblemKind.OTHER_FIREWALL,
    ),
    Check(
        "status",
        "`inv status` and `inv verify` report no other problems",
        Severity.BROKEN,
        "{what}",
        "inv status",
        kind=ProblemKind.OTHER,
    ),
)

_BY_KIND = {check.kind: check for check in STATUS_CHECKS}


def find_status_issues(diagnostics: Diagnostics) -> Iterator[tuple[Check[Diagnostics], Issue]]:
    """Pair each problem and notice of `status` and `verify` with its check. Notices count as risks."""
    health = diagnostics.health
    if not diagnostics.facts:  # the "any host" check reports that all hosts are unreachable
        return
    for problems, severity in (
        (health.typed_problems, None),
        (diagnostics.failed_verifications, None),
        (health.typed_notes, Severity.RISK),
    ):
        for problem in problems:
            if _is_redundant(diagnostics, problem):
                continue
            check, values = _BY_KIND[problem.kind], dict(problem.values)
            if problem.kind is ProblemKind.UNIT_INACTIVE:
                yield check, _unit_issue(diagnostics, problem.host, values)
            else:
                yield check, Issue((problem.host,) if problem.host else (), values, severity)


def _is_redundant(diagnostics: Diagnostics, problem: Problem) -> bool:
    """Return whether another check reports the cause: an unreachable host, or a stopped unit."""
    hosts = diagnostics.health.hosts
    if problem.kind is ProblemKind.MEMBER_DOWN:
        return any(h.host.name == problem.host and not h.reachable for h in hosts)
    if problem.kind is ProblemKind.API_FAILING:
        manager = problem.values.get("manager")
        return any(h.host.name == manager and h.units.get("consul.service") != "active" for h in hosts)
    if problem.kind in (ProblemKind.TABLE_UNCONFIRMED, ProblemKind.DNS_FAILING):
        return any(h.host.name == problem.host and h.units.get(problem.values["cause"], "active") != "active" for h in hosts)
    return problem.kind is ProblemKind.HOST_UNREACHABLE


def _unit_issue(diagnostics: Diagnostics, host: str, values: dict[str, str]) -> Issue:
    unit, state = values["unit"], values["state"]
    _, since = diagnostics.vitals[host].units.get(unit, ("", None)) if host in diagnostics.vitals else ("", None)
    can_start = unit in _STARTABLE_UNITS and state in ("failed", "inactive")
    return Issue((host,), values, since=since, auto_fix=AutoFix("start", unit) if can_start else None)
