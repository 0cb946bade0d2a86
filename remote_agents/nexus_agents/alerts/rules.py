"""The alert rules for the cluster, its services and its hosts.

Each rule is a pure function from the cluster state to conditions. The host rules mostly use facts that the hosts publish
about themselves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from ..common.runtime import format_utc
from ..protocol import keys, naming
from ..protocol.alerts import Condition, HostFacts
from ..protocol.assignments import ReleaseState
from ..protocol.host_health import Rules, is_disk_critical, is_disk_low, is_expiring, is_renewal_overdue, is_snapshot_overdue
from ..protocol.jobs import JobResult
from ..protocol.leadership import PrimaryLock
from ..protocol.reports import InstanceReport, InstanceState, RecentRestarts, RemarkKind, WaitReason
from ..protocol.rollouts import RolloutState
from ..protocol.service_health import AssignedInstance, Availability, failed_run
from ..protocol.spec import ServiceSpec
from ..protocol.timing import format_duration
from .certificates import Certificate
from .cluster_state import AlertInputs, current_reports, service_instances, service_verdicts
from .incidents import Incidents
from .messages import single_line

NEW_SERVICE_GRACE = 600.0  # seconds that a new service has to get all its instances ready for the first time
FREQUENT_RESTARTS = 5  # unplanned restarts in 15 minutes that raise an alert, whatever their cause
CERTIFICATE_ID_PREFIX = "certificate:"  # followed by HOST:DOMAIN in a condition's ID
DISK_HYSTERESIS_PERCENT = 3  # how far usage must fall below the threshold to resolve the alert
_FIRST_CERTIFICATE_GRACE = 900.0  # seconds that Caddy may take to obtain a domain's first certificate
_NEVER = 1e9  # seconds; JSON has no infinity
_MAX_FACTS_AGE = 900.0  # seconds; a host publishes its facts at least every 5 minutes
_UNIT_IMPACT = {
    "nexus-delivery": "the host does not fetch the versions that it has missed",
    "nexus-dns": "instances on the host cannot resolve names",
    "nexus-files.socket": "hosts that missed a deploy cannot get secrets and files from this manager",
    "nexus-records": "the DNS records are not updated while this host is the primary",
    "nexus-router": "the host may send traffic to instances that have stopped, and new instances on it cannot start",
    "nexus-upstreams": "the load balancer finds no instances, so its requests wait and then fail",
}

Roles = Mapping[str, Sequence[str]]  # the roles of every host in hosts.yml


def cluster_conditions(
    cluster: AlertInputs, rules: Rules, roles: Roles, no_primary_since: float | None
) -> Iterator[Condition]:
    """Yield the conditions for a missing primary, dead hosts and a quorum at risk.

    Args:
        no_primary_since: The Unix time at which the primary was lost, or None if it was not.
    """
    if no_primary_since is not None and "no_primary" in rules:
        yield Condition(
            id="no_primary",
            rule="no_primary",
            text="no orchestrator is primary",
            resolved_text="an orchestrator is primary again",
            action="services keep running; nothing is scheduled, moved or scaled until a manager takes over",
            next_command="nexus status; nexus help docs/runbook/no-primary.md",
            min_duration=rules["no_primary"],
            started_at=no_primary_since,
            urgent=True,
        )
    for host in sorted(roles.keys() & cluster.alive.keys()):
        if not cluster.alive[host] and "host_dead" in rules:
            yield Condition(
                id=f"host_dead:{host}",
                rule="host_dead",
                text=f"{host} is down: no other host can reach its Consul agent",
                resolved_text=f"{host} is back",
                action=_host_loss_impact(roles[host]),
                next_command=f"nexus doctor; to replace the machine: nexus host.replace {host}",
                host=host,
                min_duration=rules["host_dead"],
                urgent=True,
            )
    if "quorum" in rules:
        yield from _quorum_conditions(cluster, roles, rules["quorum"])


def _host_loss_impact(roles: Sequence[str]) -> str:
    parts = {
        "worker": "its services move to other workers, except those with data on it",
        "loadbalancer": "the other load balancers keep serving",
        "manager": "the other managers keep running",
    }
    return "; ".join(text for role, text in parts.items() if role in roles)


def _quorum_conditions(cluster: AlertInputs, roles: Roles, min_duration: float) -> Iterator[Condition]:
    managers = sorted(name for name, host_roles in roles.items() if "manager" in host_roles and name in cluster.alive)
    dead = [name for name in managers if not cluster.alive[name]]
    alive_count, majority = len(managers) - len(dead), len(managers) // 2 + 1
    if dead and alive_count == majority:
        yield Condition(
            id="quorum",
            rule="quorum",
            text=f"only {alive_count} of {len(managers)} managers are up, the minimum for a quorum",
            resolved_text="the cluster can tolerate a manager failure again",
            action="none yet; if another manager fails, nothing can be changed or rescheduled",
            next_command=f"bring {' or '.join(dead)} back: nexus doctor",
            min_duration=min_duration,
            urgent=True,
        )


def failover_conditions(previous: PrimaryLock, primary: PrimaryLock | None, handed_over: bool) -> Iterator[Condition]:
    """Yield a one-off condition if the primary has failed over.

    Args:
        previous: The primary at the previous evaluation.
        handed_over: Whether that primary resigned, which does not count as a failover.
    """
    if primary and not handed_over and primary.epoch > previous.epoch:
        same_host = primary.host == previous.host
        text = (
            f"{primary.host} lost the primary role and regained it"
            if same_host
            else f"{primary.host} took over as primary after {previous.host} failed"
        )
        yield Condition(
            id=f"failover:{primary.epoch}",
            rule="failover",
            text=text,
            action="services kept running, and scheduling has resumed",
            next_command="nexus events",
            once=True,
        )


def dns_conditions(cluster: AlertInputs, rules: Rules) -> Iterator[Condition]:
    """Yield one condition if any public DNS record is not maintained, since a provider's failure affects all of them."""
    hosts = cluster.values.get(keys.DESIRED_HOSTS)
    # The status outlives `dns` in hosts.yml, but the public addresses do not.
    if not ("dns" in rules and cluster.desired.services and hosts and any(h.public_addresses for h in hosts.hosts.values())):
        return
    status = cluster.values.get(keys.DNS_STATUS)
    if not (ownership := cluster.values.ownership()).is_owner:
        reasons = [ownership.describe()]
    elif status is None or (cluster.primary and status.epoch != cluster.primary.epoch):
        reasons = ["nexus-records on the primary does not report"]
    else:
        reasons = [f"{name}: {d.describe_problem(name)}" for name, d in sorted(status.domains.items()) if not d.state.is_ok]
    if reasons:
        more = f" (and {len(reasons) - 1} more)" if len(reasons) > 1 else ""
        yield Condition(
            id="dns",
            rule="dns",
            text=f"DNS records are not being updated: {single_line(reasons[0])}{more}",
            resolved_text="DNS records are being updated again",
            action="the records keep their addresses, even if a load balancer fails",
            next_command="nexus status; nexus help docs/runbook/dns-records.md",
            min_duration=rules["dns"],
        )


def service_conditions(cluster: AlertInputs, rules: Rules, once_ready: Collection[str]) -> Iterator[Condition]:
    """Yield the conditions for missing instances, crashes, and failed jobs, rollouts and release commands.

    Args:
        once_ready: The previous result of `once_ready_services`. Other services are new and may still be pulling images.
    """
    if "service_short" in rules:
        yield from _shortage_conditions(cluster, rules["service_short"], once_ready)
        yield from _unusable_conditions(cluster, rules["service_short"])
    if "loop" in rules:
        yield from _crash_conditions(cluster, rules["loop"])
    if "rollout" in rules:
        yield from _rollout_conditions(cluster, rules["rollout"])
    if "job" in rules:
        yield from _job_conditions(cluster, rules["job"])
    for name, release in cluster.values.all(keys.RELEASES).items():
        if release.state is ReleaseState.FAILED and "release" in rules and _is_desired(cluster, name, release.revision):
            yield Condition(
                id=f"release:{name}:{single_line(release.run_id)}",
                rule="release",
                app=cluster.app_of(name),
                text=f"the release command of {name} failed: {single_line(release.reason) or 'unknown reason'}",
                resolved_text=f"the release command of {name} is no longer failing",
                action="the previous version keeps running; the new version does not start",
                next_command=f"nexus service.logs {name}; nexus service.deploy runs it again",
                min_duration=rules["release"],
            )


def _shortage_conditions(cluster: AlertInputs, min_duration: float, once_ready: Collection[str]) -> Iterator[Condition]:
    """Yield a condition per service that is degraded or down, unless a backup has stopped it."""
    instances, verdicts = service_instances(cluster), service_verdicts(cluster)
    for name, verdict in verdicts.items():
        spec, duration = cluster.desired.services[name], max(min_duration, 0 if name in once_ready else NEW_SERVICE_GRACE)
        if spec.group and (spec.is_member or not verdict.passing):
            group = verdicts.get(spec.group.name)
            if group and group.expected and not verdict.passing:
                yield _group_condition(spec, spec.group.name, duration, is_writable=group.passing > 0)
        elif verdict.lacks_instances and not any(map(_is_stopped_for_backup, instances.get(name, ()))):
            is_down = verdict.availability is Availability.DOWN
            subject = f"service {name} is down" if is_down else f"service {name}"
            # Proxies return one at a time, so this can be the last condition of a database's outage.
            recovery = (
                "database {} takes writes again on all hosts" if spec.group else "service {} has all its instances again"
            )
            yield Condition(
                id=f"service_short:{name}",
                rule="service_short",
                app=cluster.app_of(name),
                text=f"{subject}: {verdict.passing} of {verdict.expected} instances are healthy",
                resolved_text=recovery.format(name),
                action=_shortage_action(cluster, name, instances.get(name, ())),
                next_command=f"nexus service.logs {name}",
                min_duration=duration,
                level=int(is_down),
                urgent=is_down,
            )


def _unusable_conditions(cluster: AlertInputs, min_duration: float) -> Iterator[Condition]:
    """Yield a condition per database that is ready, but in which a new client cannot write."""
    for name, instances in service_instances(cluster).items():
        remark = next((i.report.remark for i in instances if i.is_observed and not i.host_down), None)
        if remark and remark.kind is RemarkKind.UNUSABLE and (spec := cluster.desired.services.get(name)):
            yield Condition(
                id=f"service_short:{name}:clients",
                rule="service_short",
                app=spec.app,
                text=f"database {spec.entry_name} fails new clients: {single_line(remark.text)}",
                resolved_text=f"database {spec.entry_name} no longer reports that it fails new clients",
                action="it keeps running for its existing connections",
                next_command="nexus status; nexus help docs/reference/postgres.md",
                min_duration=min_duration,
                urgent=True,
            )


def _group_condition(spec: ServiceSpec, group: str, duration: float, *, is_writable: bool) -> Condition:
    """Build the condition for a group's proxy or member that has no passing instance.

    Each member has its own, so that the steps of a rolling restart do not add up to `duration`.
    """
    outage = Condition(
        id=f"service_short:{spec.name}",
        rule="service_short",
        app=spec.app,
        text=f"database {group} has no leader that takes writes",
        resolved_text=f"database {group} takes writes again",
        action="writes resume when two members are ready",
        next_command="nexus status; nexus help docs/reference/postgres.md",
        min_duration=duration,
        urgent=True,
    )
    if not spec.is_member:
        return replace(outage, level=1)
    host = spec.member_host
    return replace(
        outage,
        text=f"database {group} is missing a standby: {spec.name} {f'on {host} is not ready' if host else 'has no worker'}",
        resolved_text=f"database {group} is no longer missing {spec.name}",
        action="writes stop while a second member is missing",
        next_command=f"nexus status; nexus service.logs {spec.name}" if host else "nexus add-worker ADDRESS",
        host=host,  # its drain mutes the alert
        min_duration=duration if is_writable else _NEVER,  # an outage is one alert, but resolves no earlier one
    )


def _is_stopped_for_backup(instance: AssignedInstance) -> bool:
    """Return whether a backup has stopped the instance. One that had never started, or was crashing, does not count."""
    report = instance.report
    was_healthy = bool(report.revision) and not report.failures
    return instance.is_observed and report.wait_reason is WaitReason.BACKUP and was_healthy


def _shortage_action(cluster: AlertInputs, name: str, instances: Sequence[AssignedInstance]) -> str:
    if reason := single_line(cluster.values.mapping(keys.BLOCKED_SERVICES).get(name, "")):
        return f"{name} {reason}"
    reports = current_reports(cluster.values, cluster.alive)
    if hosts := sorted({i.host for i in instances if not i.host_down} - reports.keys()):
        return f"no recent report from {', '.join(hosts)}; the instances there may still be serving"
    return "workers restart failed instances; the primary tries other hosts"


def _rollout_conditions(cluster: AlertInputs, min_duration: float) -> Iterator[Condition]:
    """Yield a condition per service whose desired version has failed."""
    for name, rollout in cluster.values.all(keys.ROLLOUTS).items():
        if rollout.has_failed and _is_desired(cluster, name, rollout.revision):
            is_reverted = rollout.state is RolloutState.REVERTED
            cause = single_line(rollout.describe_failure())
            fix = "deploy" if is_reverted else f"rollback {name}"
            yield Condition(
                id=f"rollout:{name}:{rollout.revision}",
                rule="rollout",
                app=cluster.app_of(name),
                text=f"the new version of {name} {'was reverted' if is_reverted else 'failed'}: {cause}",
                resolved_text=f"{name} no longer has a failed rollout",
                action="the previous version runs until the next deploy; data and release commands are not reverted"
                if is_reverted
                else "it is not reverted automatically",
                next_command=f"nexus service.logs {rollout.reverted_with or name}; nexus service.{fix}",
                min_duration=min_duration,
            )


def _job_conditions(cluster: AlertInputs, min_duration: float) -> Iterator[Condition]:
    """Yield a condition per job that cannot be scheduled, or whose last run failed, timed out, was lost or was missed."""
    problems = {JobResult.FAILED: "failed", JobResult.LOST: "was lost", JobResult.MISSED: "missed a run"}
    stopped = cluster.stopped
    for name, state in cluster.values.all(keys.JOBS).items():
        if name in stopped:
            continue
        if state.schedule_error:
            text = f"job {name} cannot be scheduled: {single_line(state.schedule_error)}"
        elif last := failed_run(state.history):
            problem = problems.get(last.result, "ended with an unknown result")
            code = f" with exit code {last.exit_code}" if last.exit_code else ""
            text = f"job {name} {problem}{code}: {single_line(last.reason)}".removesuffix(": ")
        else:
            continue
        yield Condition(
            id=f"job:{name}",
            rule="job",
            app=cluster.app_of(name),
            text=text,
            resolved_text=f"job {name} is no longer failing",
            action="the run is not retried",
            next_command=f"nexus service.logs {name}; nexus service.start {name}",
            min_duration=min_duration,
        )


def _is_desired(cluster: AlertInputs, name: str, revision: str) -> bool:
    """Return whether `revision` is still desired. The record of a failed release command outlives a rollback."""
    spec = cluster.desired.services.get(name)
    return spec is not None and spec.revision == revision and name not in cluster.stopped


def once_ready_services(cluster: AlertInputs, previous: Collection[str]) -> list[str]:
    """Return the services that have had all their instances ready at least once since they were deployed."""
    unreadable = [entry.key for entry in cluster.desired.rejected if entry.key in previous]
    ready = [name for name, verdict in service_verdicts(cluster).items() if name in previous or not verdict.lacks_instances]
    return sorted([*unreadable, *ready])


def _crash_conditions(cluster: AlertInputs, min_duration: float) -> Iterator[Condition]:
    for host, report in current_reports(cluster.values, cluster.alive).items():
        for name, instance in sorted(report.services.items()):
            if condition := _crash_condition(name, host, instance, min_duration):
                if (spec := cluster.desired.services.get(naming.service_of(name))) and spec.group:  # it has no rollback
                    condition = replace(condition, next_command=f"nexus service.logs {spec.name}")
                yield replace(condition, app=cluster.app_of(naming.service_of(name)))


def _crash_condition(name: str, host: str, report: InstanceReport, min_duration: float) -> Condition | None:
    """Build one condition for both a crash and a crash loop. It is reported again when the crash becomes a loop."""
    recent = report.recent_restarts or RecentRestarts()
    restarts = (
        f"restarts in the last 15 min: {recent.count} ({single_line(recent.causes)})" if report.recent_restarts else ""
    )
    paused = report.state is InstanceState.CRASH_LOOP
    loop = paused or recent.crash_loop
    if not (loop or recent.unplanned >= FREQUENT_RESTARTS or recent.crashes):
        return None
    details = "; ".join(filter(None, (single_line(report.note), restarts)))
    return Condition(
        id=f"loop:{name}:{host}",
        rule="loop",
        text=f"{name} on {host} {'is in a crash loop' if loop else 'crashed'}: {details}".rstrip(": "),
        resolved_text=f"{name} on {host} has stopped crashing",
        action="the worker restarts it with increasing delays" if paused else "systemd restarts it",
        next_command=f"nexus service.logs {naming.service_of(name)}; nexus service.rollback {naming.service_of(name)}",
        host=host,
        min_duration=min_duration,
        level=int(loop),
    )


def host_conditions(cluster: AlertInputs, rules: Rules, previous: Incidents, now: float) -> Iterator[Condition]:
    """Yield the conditions for disks, agents, firewalls, snapshots and certificates.

    The facts of dead hosts are ignored because they are stale.

    Args:
        previous: The open incidents, which the disk rule needs for hysteresis.
    """
    facts = {host: host_facts for host, host_facts in cluster.values.all(keys.HOST_FACTS).items() if cluster.alive.get(host)}
    for host, host_facts in sorted(facts.items()):
        yield from _disk_conditions(host, host_facts.disks, rules, previous)
        yield from _agent_conditions(host, host_facts, rules, now)
        yield from _firewall_conditions(host, host_facts, rules)
        yield from _snapshot_conditions(host, host_facts, rules, now)
        if (expires_at := host_facts.certificate_expires_at) and is_expiring(expires_at - now, rules):
            yield _expiry_condition(
                host, None, expires_at, now, "it is not renewed automatically", "nexus secrets.rotate certs"
            )
    for endpoint, served in sorted((cluster.certificates or {}).items()):
        if served and "certificate" in rules:
            yield from _served_certificate_conditions(endpoint, served, rules, now)


def _disk_conditions(host: str, disks: Mapping[str, float], rules: Rules, previous: Incidents) -> Iterator[Condition]:
    for mount, percent in sorted(disks.items()):
        name = f"disk:{host}:{mount}"
        if is_disk_low(percent + (DISK_HYSTERESIS_PERCENT if name in previous else 0), rules):
            yield Condition(
                id=name,
                rule="disk",
                text=f"disk {mount} on {host} is {percent} % full",
                resolved_text=f"disk {mount} on {host} has enough free space again",
                action="nothing is deleted automatically",
                next_command=f"nexus host.exec {host} -- du -xh --max-depth=2 {mount}",
                host=host,
                level=int(is_disk_critical(percent)),
                urgent=is_disk_critical(percent),
            )


def _agent_conditions(host: str, facts: HostFacts, rules: Rules, now: float) -> Iterator[Condition]:
    if "agent" not in rules:
        return
    units = {unit: single_line(reason) for unit, reason in sorted((facts.failing_units or {}).items())}
    if now - (facts.at or now) > _MAX_FACTS_AGE:
        units = {"nexus-alerts": "has not reported for 15 minutes, or the host's clock is wrong"}
    for unit, reason in units.items():
        yield Condition(
            id=f"agent:{host}:{unit}",
            rule="agent",
            text=f"{unit} on {host} {reason}",
            resolved_text=f"{unit} on {host} is healthy again",
            action=_UNIT_IMPACT.get(unit, "services on the host keep running, but it receives no changes"),
            next_command=f"nexus doctor; nexus deploy --hosts {host}",
            host=host,
            min_duration=rules["agent"],
        )


def _firewall_conditions(host: str, facts: HostFacts, rules: Rules) -> Iterator[Condition]:
    if facts.firewall_inactive and "firewall" in rules:
        yield Condition(
            id=f"firewall:{host}",
            rule="firewall",
            text=f"the firewall rules on {host} are inactive or modified",
            resolved_text=f"the firewall rules on {host} are active again",
            action="the host's ports may be unprotected until the next deploy",
            next_command=f"nexus deploy --hosts {host}",
            host=host,
            min_duration=rules["firewall"],
        )


def _snapshot_conditions(host: str, facts: HostFacts, rules: Rules, now: float) -> Iterator[Condition]:
    taken_at = facts.last_snapshot_at
    if taken_at is not None and is_snapshot_overdue(now - taken_at, rules):
        yield Condition(
            id=f"snapshot:{host}",
            rule="snapshot",
            text=f"{host} has not taken a snapshot of the cluster state for {format_duration(now - taken_at)}",
            resolved_text=f"{host} is taking snapshots again",
            action="the snapshot timer keeps retrying",
            next_command=f"nexus host.logs {host} --unit nexus-snapshot",
            host=host,
        )


def _served_certificate_conditions(endpoint: str, served: Certificate, rules: Rules, now: float) -> Iterator[Condition]:
    """Yield the condition for a missing or expiring certificate."""
    host, _, domain = endpoint.partition(" ")
    runbook, remaining = "nexus help docs/runbook/certificate-errors.md", served.not_after - now
    if served.is_missing:
        yield Condition(
            id=f"{CERTIFICATE_ID_PREFIX}{host}:{domain}",
            rule="certificate",
            text=f"{host} has no certificate for {domain}",
            resolved_text=f"{host} is no longer missing a certificate for {domain}",
            action="HTTPS requests for that domain fail on this load balancer",
            next_command=runbook,
            host=host,
            min_duration=_FIRST_CERTIFICATE_GRACE,
            level=1,
        )
    elif served.custom and is_expiring(remaining, rules):
        yield _expiry_condition(
            host,
            domain,
            served.not_after,
            now,
            "custom certificates are not renewed automatically",
            "replace the certificate that `tls` in services.yml refers to; nexus service.deploy",
        )
    elif is_renewal_overdue(remaining, served.not_after - served.not_before, rules):
        yield _expiry_condition(host, domain, served.not_after, now, "Caddy has failed to renew it and is retrying", runbook)


def _expiry_condition(
    host: str, domain: str | None, expires_at: float, now: float, action: str, next_command: str
) -> Condition:
    """Build the condition for an expiring certificate. `domain` is None for the certificate of the Consul agent."""
    text = f"the certificate of {'Consul' if domain is None else domain} on {host}"
    label = f"Consul on {host}" if domain is None else domain  # part of the stored incident ID: do not reword
    return Condition(
        id=f"{CERTIFICATE_ID_PREFIX}{host}:{label}",
        rule="certificate",
        text=f"{text} {'expires' if expires_at > now else 'expired'} on {format_utc(expires_at)}",
        resolved_text=f"{text} was renewed",
        action=action,
        next_command=next_command,
        host=host,
        level=int(expires_at < now),
        urgent=expires_at < now,
    )
