"""Check membership, locks, name resolution, snapshots, alert delivery and versions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from nexus_agents.protocol.host_health import is_snapshot_overdue

from ....health.problems import Severity
from ....session.facts.paths import AGENT_ZIPAPP
from ..model import Check, Diagnostics, Issue, host_exec_steps
from ..postgres_support import UPGRADE_GUIDE, unsupported_databases
from ..programs import find_old_programs, find_vulnerable_programs
from .hosts import is_locked


def _check_consul_reachable(diagnostics: Diagnostics) -> Iterator[Issue]:
    if diagnostics.members is None:
        yield Issue()


def _check_unknown_members(diagnostics: Diagnostics) -> Iterator[Issue]:
    addresses = {member.name: member.address for member in diagnostics.members or ()}
    for name in diagnostics.health.unlisted_hosts:
        yield Issue((), {"name": name, "address": addresses.get(name, "address unknown")})


def _check_dead_members(diagnostics: Diagnostics) -> Iterator[Issue]:
    known = {host.host.name for host in diagnostics.health.hosts}
    yield from (Issue((), {"name": m.name}) for m in diagnostics.members or () if m.name not in known and not m.alive)


def _check_unknown_voters(diagnostics: Diagnostics) -> Iterator[Issue]:
    managers = {host.name for host in diagnostics.health.cluster.hosts_with_role("manager")}
    yield from (Issue((), {"name": name}) for name in diagnostics.health.consul.voters if name not in managers)


def _check_held_locks(diagnostics: Diagnostics) -> Iterator[Issue]:
    locks = (facts.lock for facts in diagnostics.facts.values() if is_locked(diagnostics, facts))
    held = {f"{lock.owner}: {lock.operation}": lock.since for lock in locks if lock}
    yield from (Issue((), {"what": holder}, since=since) for holder, since in held.items())


def _check_leftover_test_services(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report test services of `inv verify`, which remain only if that command was killed."""
    yield from (
        Issue((), {"name": name})
        for name in diagnostics.health.consul.unmanaged_services
        if name.startswith("nexus-verify-")
    )


def _check_mixed_versions(diagnostics: Diagnostics) -> Iterator[Issue]:
    versions: dict[str, list[str]] = defaultdict(list)
    for member in diagnostics.members or ():
        versions[member.version].append(member.name)
    if len(versions) > 1:
        groups = (f"{version} on {', '.join(names)}" for version, names in sorted(versions.items()))
        yield Issue((), {"versions": "; ".join(groups)})


def _check_vulnerabilities(diagnostics: Diagnostics) -> Iterator[Issue]:
    for problem in find_vulnerable_programs(diagnostics):
        yield Issue((), {"description": problem.text}, hint=problem.command)


def _check_program_versions(diagnostics: Diagnostics) -> Iterator[Issue]:
    for problem in find_old_programs(diagnostics):
        yield Issue((), {"description": problem.text}, hint=problem.command)


def _check_database_versions(diagnostics: Diagnostics) -> Iterator[Issue]:
    for description in unsupported_databases(diagnostics.specs.values(), diagnostics.now):
        yield Issue((), {"description": description})


def _check_agent_versions(diagnostics: Diagnostics) -> Iterator[Issue]:
    for name, facts in diagnostics.facts.items():
        file = facts.files.get(AGENT_ZIPAPP)
        if diagnostics.agents_checksum and file and file.sha256 != diagnostics.agents_checksum:
            yield Issue((name,))


def _check_manual_changes(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report unmanaged files that change a managed unit. `plan` compares only the managed files."""
    for name, vitals in diagnostics.vitals.items():
        if facts := diagnostics.facts.get(name):
            units, managed = {unit.name for unit in facts.manifest.units}, {file.path for file in facts.manifest.files}
            for unit, path in vitals.overrides:
                if unit in units and path not in managed:
                    yield Issue((name,), {"what": f"{unit} is changed by {path}"})


def _check_snapshot_age(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report managers whose latest snapshot is too old, counted from their deploy or boot at the earliest."""
    for name, vitals in diagnostics.vitals.items():
        if vitals.snapshot:
            newest, active_since = vitals.snapshot
            if is_snapshot_overdue(diagnostics.now - max(newest, active_since), diagnostics.rules):
                yield Issue((name,), since=newest or active_since)


def _check_snapshot_encryption(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report unencrypted snapshots. Former managers are skipped: they take no snapshots, so `age` would not help."""
    for name, vitals in diagnostics.vitals.items():
        if vitals.unencrypted_snapshots and vitals.snapshot:
            yield Issue((name,))


def _check_alert_delivery(diagnostics: Diagnostics) -> Iterator[Issue]:
    last_delivery = max((message.at for message in diagnostics.notifications if message.sent), default=0.0)
    for message in diagnostics.notifications:
        if message.is_overdue(diagnostics.now, last_delivery):
            yield from (Issue((), {"channel": channel}, since=message.at) for channel in message.pending_channels)


CLUSTER_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "Consul",
        "Consul responds",
        Severity.UNKNOWN,
        "cannot check members, instances and ACLs: no Consul server responds",
        "inv status",
        _check_consul_reachable,
    ),
    Check(
        "unknown members",
        "every live Consul member is in hosts.yml",
        Severity.BROKEN,
        "{name} ({address}) is a cluster member but is not in hosts.yml",
        "add it to hosts.yml, or run on it: systemctl disable --now consul\ninv consul -- force-leave {name}",
        _check_unknown_members,
    ),
    Check(
        "removed members",
        "no removed host remains in Consul's member list",
        Severity.RISK,
        "{name} is down and not in hosts.yml, but is still a Consul member",
        "inv consul -- force-leave {name}",
        _check_dead_members,
    ),
    Check(
        "unexpected voters",
        "only managers are Raft voters",
        Severity.BROKEN,
        "{name} is a Raft voter but is not a manager in hosts.yml",
        "inv consul -- operator raft list-peers\nstop Consul on it, then: inv consul -- force-leave {name}",
        _check_unknown_voters,
    ),
    Check(
        "running command",
        "no command is changing the cluster",
        Severity.RISK,
        "a command is in progress, which may explain other findings ({what})",
        "wait for it to finish\nif it hangs: inv unlock",
        _check_held_locks,
    ),
    Check(
        "snapshots",
        "each manager takes Consul snapshots",
        Severity.BROKEN,
        "no recent Consul snapshot",
        "inv deploy --hosts {hosts}\ninv host.logs {hosts} --unit nexus-snapshot",
        _check_snapshot_age,
    ),
    Check(
        "alerts",
        "alerts are delivered within three minutes",
        Severity.BROKEN,
        "alerts are not being delivered to {channel}",
        "inv alerts.list\ninv alerts.test",
        _check_alert_delivery,
    ),
    Check(
        "manual changes",
        "no unmanaged file changes a managed unit or Consul's security settings",
        Severity.RISK,
        "{what}",
        "remove the file, run systemctl daemon-reload, and restart the unit",
        _check_manual_changes,
    ),
    Check(
        "snapshot encryption",
        "the managers' snapshots are encrypted",
        Severity.RISK,
        "snapshots are not encrypted; encryption requires age to be installed",
        host_exec_steps("apt-get install -y age", "systemctl start nexus-snapshot"),
        _check_snapshot_encryption,
    ),
    Check(
        "test service",
        "`inv verify` left no test service behind",
        Severity.RISK,
        "leftover test service: {name}",
        "inv consul -- catalog nodes -service={name}\ninv consul --host HOST -- services deregister -id={name}",
        _check_leftover_test_services,
    ),
    Check(
        "mixed versions",
        "all hosts run the same Consul version",
        Severity.RISK,
        "Consul versions differ: {versions}",
        "inv deploy --hosts all",
        _check_mixed_versions,
    ),
    Check(
        "vulnerabilities",
        "Consul and Caddy have no vulnerabilities known to the toolkit",
        Severity.RISK,
        "{description}",
        "docs/guides/upgrade.md",
        _check_vulnerabilities,
    ),
    Check(
        "versions",
        "Consul, Caddy and the backup programs are not older than the toolkit's default versions",
        Severity.RISK,
        "{description}",
        "docs/guides/upgrade.md",
        _check_program_versions,
    ),
    Check(
        "database versions",
        "each database's major version of PostgreSQL still gets fixes",
        Severity.RISK,
        "{description}",
        UPGRADE_GUIDE,
        _check_database_versions,
    ),
    Check(
        "agents",
        "the agents match the toolkit's version",
        Severity.RISK,
        "the agents do not match the toolkit's version",
        "inv deploy --hosts all",
        _check_agent_versions,
    ),
)
