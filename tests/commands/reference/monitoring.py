"""Render the reference of the metrics, the alert rules and the checks of `doctor`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from fabfile.config.inventory.alerts import RULE_NAMES
from fabfile.config.reference import inventory_rows
from fabfile.health.problems import SEVERITY_DESCRIPTIONS
from fabfile.observe.doctor.diagnose import ALL_CHECKS
from nexus_agents.metrics.openmetrics import FAMILIES, SUFFIXES
from nexus_agents.protocol.host_health import DISK_CRITICAL_PERCENT
from tests.commands.reference.markup import bullets, code, facts, page, paragraph, sentence, table

# rule -> (when its alert is urgent, the next step)
_ALERT_RESPONSES = {
    "no_primary": ("yes", "see [No primary](../runbook/no-primary.md) or [Lost quorum](../runbook/lost-quorum.md)"),
    "failover": ("no", "find the cause with `nexus events`"),
    "host_dead": ("yes", "see [A host is down](../runbook/host-down.md)"),
    "quorum": ("yes", "[recover the failed manager](../runbook/host-down.md)"),
    "service_short": (
        "if no instance is healthy, or a database is missing a standby",
        "see [A service does not start](../runbook/service-not-starting.md)",
    ),
    "loop": ("no", "see [Crash loop](../runbook/crash-loop.md)"),
    "release": (
        "no",
        "read `nexus service.logs NAME`, fix the [release command](../guides/releases.md#run-migrations) and deploy again",
    ),
    "rollout": ("no", "see [Failed rollout](../runbook/failed-rollout.md)"),
    "job": ("no", "read `nexus service.logs NAME`, then run the job again with `nexus service.start NAME`"),
    "disk": (f"from {DISK_CRITICAL_PERCENT}%", "free up space; nothing is deleted automatically"),
    "certificate": ("once it has expired", "see [Certificate errors](../runbook/certificate-errors.md)"),
    "snapshot": ("no", "read `nexus host.logs HOST --unit nexus-snapshot`"),
    "agent": ("no", "run `nexus doctor`"),
    "delivery": ("no", "see [Delivery](delivery.md#if-a-host-cannot-catch-up)"),
    "server_errors": ("no", "see [HTTP errors](../runbook/http-errors.md)"),
    "dns": ("no", "see [DNS records](../runbook/dns-records.md)"),
    "firewall": ("no", "see [Drift](../runbook/drift.md)"),
    "standby": ("no", "see [Standby errors](../runbook/standby-errors.md)"),
    "backup": (
        "once it is overdue, or if backups are damaged, shrunk or lost",
        "see [Backup errors](../runbook/backup-errors.md)",
    ),
    "restore_drill": ("no", "see [Backup errors](../runbook/backup-errors.md)"),
}


def metrics_page() -> str:
    return page("Metrics", "remote_agents/nexus_agents/metrics/openmetrics.py", _metrics())


def _metrics() -> Iterator[str]:
    yield "Each host exports OpenMetrics, which you can [scrape](../guides/monitoring.md#collect-metrics)."
    for subject, names in groupby(FAMILIES, lambda name: name.split("_")[1]):
        yield f"## {subject.capitalize()} metrics"
        yield bullets(map(_metric, names))
    yield "## Consul and Caddy"
    yield paragraph("""The same endpoint includes the metrics of the host's Consul agent and, on a load balancer, those of
        Caddy. Consul aggregates its counters and timers over 10 seconds, so they are exported as gauges.""")


def _metric(name: str) -> str:
    family = FAMILIES[name]
    suffixes = SUFFIXES[family.kind]
    labels = f" Labels: {', '.join(f'`{label}`' for label in family.labels)}." if family.labels else ""
    if len(suffixes) == 1:
        return f"`{name}{suffixes[0]}` ({family.kind}): {family.help}{labels}"
    return f"`{name}` ({family.kind}): {family.help}{labels} Suffixes: {', '.join(f'`{s}`' for s in suffixes)}."


def alerts_page() -> str:
    return page("Alerts", "fabfile/config/inventory/alerts.py", _alerts())


def _alerts() -> Iterator[str]:
    yield paragraph("""All rules are enabled once you [configure a channel](../guides/monitoring.md#set-up-alerts).
        Under `alerts.rules`,
        change a rule's threshold or disable it with `false`:""")
    yield code(
        "yaml",
        ["# hosts.yml", "alerts:", "  webhook: {url: https://hooks.example.org/nexus}", "  rules: {disk: 90, job: false}"],
    )
    rows = {row.key: row for row in inventory_rows()}
    for name in RULE_NAMES:
        row, (urgent, next_step) = rows[f"`alerts.rules.{name}`"], _ALERT_RESPONSES[name]
        yield from (f"## `{name}`", paragraph(sentence(f"fires when {row.doc}")))
        yield facts({"Default": row.default, "Values": row.range, "Urgent": urgent, "Next step": next_step})


def doctor_page() -> str:
    return page("Doctor checks", "fabfile/health/problems.py and fabfile/observe/doctor/checks/", _checks())


def _checks() -> Iterator[str]:
    yield paragraph("""`nexus doctor` runs these checks and prints the failed ones, most severe first, with the steps to fix
        them. Its `--json` output uses the names below. See also the [runbook](../runbook/index.md).""")
    for severity, meaning in SEVERITY_DESCRIPTIONS.items():
        yield from (f"## Severity `{severity.label}`", sentence(meaning))
        checks = (check for check in ALL_CHECKS if check.severity is severity)
        yield table(("Check", "Passes if"), ((f"`{check.name}`", sentence(check.description)) for check in checks))
