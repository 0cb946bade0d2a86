"""Check for shared failure domains, missing backups and configuration warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nexus_agents.protocol.dns import managed_domains
from nexus_agents.protocol.spec import CheckKind

from ....config.model.cluster import Host
from ....health.postgres.status import listed_services
from ....health.problems import Severity
from ..model import Check, Diagnostics, Issue

# Host labels that name a failure domain: hosts with the same value can fail together.
FAILURE_DOMAIN_LABELS = ("rack", "zone", "az", "room", "site", "datacenter", "dc", "region", "power", "switch", "hypervisor")
_MAX_BACKUP_AGE = 30 * 86_400  # seconds


def _issue_for_names(names: Iterable[str], since: float | None = None, **values: str) -> Iterator[Issue]:
    """Yield one issue for all `names`, if there are any. The suggested command uses the first name."""
    if names := list(names):
        yield Issue((), {"names": ", ".join(names), "name": names[0], **values}, since=since)


def _check_missing_health_checks(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from _issue_for_names(
        name
        for name, spec in sorted(diagnostics.specs.items())
        if not spec.is_job and spec.port and spec.check.kind == CheckKind.TTL
    )


def _check_failure_domains(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report services whose instances share one failure domain although another is available, and likewise managers."""
    cluster = diagnostics.health.cluster
    hosts_by_name = {host.name: host for host in cluster.hosts}
    for service, database in listed_services(diagnostics.health.consul.services_health):
        used = {member.host for member in database.members} if database else {i.host for i in service.instances}
        hosts = [hosts_by_name[name] for name in hosts_by_name.keys() & used]
        labels = diagnostics.specs[service.name].labels if service.name in diagnostics.specs else {}
        others = [host for host in cluster.hosts_with_role("worker") if not host.missing_labels(labels)]
        for domain in _shared_failure_domains(hosts, others):
            yield Issue((), {"what": f"all instances of {service.name}", "place": domain})
    managers = cluster.hosts_with_role("manager")
    yield from (
        Issue((), {"what": "all managers", "place": domain}) for domain in _shared_failure_domains(managers, cluster.hosts)
    )


def _shared_failure_domains(hosts: Iterable[Host], others: Iterable[Host]) -> Iterator[str]:
    """Yield each label and value, such as `rack a`, that all `hosts` share and at least one of `others` differs in."""
    hosts = list(hosts)
    for label in FAILURE_DOMAIN_LABELS if len(hosts) > 1 else ():
        values = {host.labels.get(label) for host in hosts}
        if len(values) == 1 and (value := values.pop()) and any(h.labels.get(label, value) != value for h in others):
            yield f"{label} {value}"


def _check_dns_failover(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report domains that do not fail over. A proxy in front of the load balancers is assumed to check their health."""
    cluster = diagnostics.health.cluster
    if len(cluster.hosts_with_role("loadbalancer")) > 1 and not cluster.trusted_proxies:
        managed = managed_domains(diagnostics.domains, cluster.dns.zones) if cluster.dns else ()
        yield from _issue_for_names(name for name in managed_domains(diagnostics.domains, ()) if name not in managed)


def _check_anonymous_volumes(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report volumes that an image declares and no configured volume covers, as reported by the workers."""
    for service in diagnostics.health.consul.services_health.services:
        if service.anonymous_volumes:
            yield Issue(
                (),
                {
                    "name": service.name,
                    "directories": ", ".join(service.anonymous_volumes),
                    "directory": service.anonymous_volumes[0],
                },
            )


def _check_volume_backups(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report volumes without a schedule and without a recent `volume.backup`."""
    consul = diagnostics.health.consul
    if diagnostics.health.cluster.backups and not consul.leader:  # the schedules are unknown
        return
    volumes = {name for spec in diagnostics.specs.values() for name in spec.pinned_volumes}
    volumes -= {*diagnostics.disposable_volumes, *(consul.backups.volumes if consul.backups else ())}
    backed_up_at = diagnostics.maintenance.backed_up_at
    yield from _issue_for_names(sorted(volumes - backed_up_at.keys()), how="never backed up")
    old = [name for name in sorted(volumes & backed_up_at.keys()) if diagnostics.now - backed_up_at[name] > _MAX_BACKUP_AGE]
    yield from _issue_for_names(
        old, min((backed_up_at[name] for name in old), default=None), how="not backed up for a month"
    )


def _check_proven_restores(diagnostics: Diagnostics) -> Iterator[Issue]:
    """Report backed-up volumes that have neither scheduled drills nor a recent manual one."""
    backups = diagnostics.health.consul.backups
    drills = [volume.drill for volume in backups.volumes.values() if volume.last_backup] if backups else []
    yield from _issue_for_names(
        drill.volume
        for drill in drills
        if not (drill.is_scheduled or drill.failure)
        and (drill.passed is None or diagnostics.now - drill.passed.at > _MAX_BACKUP_AGE)
    )


def _check_dumps_load(diagnostics: Diagnostics) -> Iterator[Issue]:
    backups = diagnostics.health.consul.backups
    for name, volume in backups.volumes.items() if backups else ():
        if failure := volume.drill.dump_failure:
            yield Issue((), {"name": name, "what": failure.detail})


def _check_secrets_export(diagnostics: Diagnostics) -> Iterator[Issue]:
    history = diagnostics.maintenance
    if diagnostics.health.cluster.has_bucket:
        if not (history.has_recovery_key or history.exported_at == 0):
            yield Issue((), {"what": "the recovery key has never been saved"}, hint="inv secrets.export FILE --recovery-key")
    elif history.exported_at is None or history.export_outdated:
        state = "have never been exported" if history.exported_at is None else "have changed since the last export"
        what = f"the cluster's secrets {state}, and there is no backup bucket"
        yield Issue((), {"what": what}, since=history.exported_at, hint="inv secrets.export FILE")


def _check_config_errors(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from (Issue((), {"what": error}) for error in diagnostics.config_errors)


def _check_unknown_credentials(diagnostics: Diagnostics) -> Iterator[Issue]:
    for credential in diagnostics.unknown_credentials:
        yield Issue(
            (),
            {"what": credential.label, "read": credential.read_command},
            Severity.BROKEN if credential.suspicious else None,
        )


def _check_config_warnings(diagnostics: Diagnostics) -> Iterator[Issue]:
    yield from (Issue((), {"what": warning}) for warning in diagnostics.config_warnings)


RISK_CHECKS: tuple[Check[Diagnostics], ...] = (
    Check(
        "secrets export",
        "the recovery key has been saved or, without a backup bucket, the cluster's secrets have been exported",
        Severity.RISK,
        "{what}: nothing else recovers from the loss of all managers",
        "keep the file offline",
        _check_secrets_export,
    ),
    Check(
        "backup",
        "each volume has scheduled backups, or was backed up in the last month",
        Severity.RISK,
        "volumes {how}: {names}",
        "inv volume.backup {name} FILE\nto schedule backups: docs/guides/backups.md",
        _check_volume_backups,
    ),
    Check(
        "proven restore",
        "each volume with scheduled backups has scheduled restore drills, or passed one in the last month",
        Severity.RISK,
        "volumes without a proven restore in the last month: {names}",
        "inv chaos.restore-volume {name}\nor add drill: 1d to the volume's backup in services.yml",
        _check_proven_restores,
    ),
    Check(
        "portable dump",
        "the dumps of each database with continuous backups load",
        Severity.RISK,
        "only the continuous backup can restore {name}: {what}",
        "docs/runbook/backup-errors.md",
        _check_dumps_load,
    ),
    Check(
        "data in containers",
        "each volume that an image declares is configured",
        Severity.RISK,
        "{name} stores data in {directories}, which is lost at each restart",
        "volumes: [{name}:{directory}]; if temporary: tmpfs: [{directory}]",
        _check_anonymous_volumes,
    ),
    Check(
        "DNS failover",
        "with several load balancers, a failed one is removed from DNS",
        Severity.RISK,
        "DNS keeps sending users to a load balancer that fails: {names}",
        "docs/guides/high-availability.md#set-up-dns-failover",
        _check_dns_failover,
    ),
    Check(
        "failure domains",
        "instances and managers are spread over racks or zones, according to host labels",
        Severity.RISK,
        "{what} are in {place}",
        "add replicas or change labels in services.yml\nfor managers: change roles in hosts.yml",
        _check_failure_domains,
    ),
    Check(
        "health checks",
        "each service with a port has a health check",
        Severity.RISK,
        "services without a health check, where a hang goes undetected: {names}",
        "set `check` to tcp or /PATH in services.yml",
        _check_missing_health_checks,
    ),
    Check(
        "unknown tokens",
        "Consul has only the ACL tokens that the toolkit created, and no auth method",
        Severity.RISK,
        "the toolkit did not create the ACL {what}",
        "{read}\nif it is not yours: inv secrets.rotate tokens",
        _check_unknown_credentials,
    ),
    Check(
        "local files",
        "services.yml and the state directory are valid",
        Severity.SOON,
        "{what}",
        "fix the error: deploys are refused until then",
        _check_config_errors,
    ),
    Check(
        "warnings",
        "hosts.yml and services.yml cause no warnings, such as an even number of managers",
        Severity.RISK,
        "{what}",
        "fix the line that the warning names",
        _check_config_warnings,
    ),
)
