"""Check whether a scheduled drill may start, and choose its target.

A drill needs a healthy cluster with no operation in progress. These checks are stricter than those of a manual drill
because no operator is watching: any doubt skips the drill.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ..common.consul import KvSnapshot
from ..protocol import keys
from ..protocol.alerts import AlertState
from ..protocol.assignments import Assignment, ReleaseRecord, ReleaseState
from ..protocol.hosts import Pause
from ..protocol.monitoring import DriftReport, DrillHold
from ..protocol.reports import InstanceState, WorkerReport, stale_hosts
from ..protocol.spec import DesiredServices, ServiceSpec
from ..protocol.volumes import VolumePlacement

Checks = Sequence[Mapping[str, Any]]  # all of Consul's health checks
_MAX_ALERT_STATE_AGE = 60.0  # seconds; an older state is left over from when hosts.yml had `alerts`


def find_blockers(values: KvSnapshot, checks: Checks, now: float) -> Iterator[str]:
    """Yield each reason why a drill must not start. `now` is a Unix time."""
    if keys.DRILL_HOLD in values:
        hold = values.get(DrillHold, keys.DRILL_HOLD) or DrillHold()
        yield f"drills are on hold: {hold.reason}"
    for name in values.names(keys.HOST_REQUESTS):
        host, _, kind = name.partition("/")
        if kind == keys.DRAINED:
            yield f"{host} is drained"
        elif kind == keys.PAUSED:
            pause = values.get(Pause, keys.pause_key(host))
            if pause is None or pause.until > now:
                yield "placement is paused"
    for name, volume in values.below(VolumePlacement, keys.VOLUMES).items():
        if volume.hold or volume.restoring:
            yield f"an operation on volume {name} is in progress"
    for name in values.names(keys.ROLLOUTS):
        yield f"the rollout of {name} is in progress or has failed"
    yield from find_problems(values, checks)
    for host in sorted({check["Node"] for check in checks}):  # ignores the reports of removed hosts
        if (report := values.get(DriftReport, keys.drift_report_key(host))) and report.differences:
            yield f"{host} differs from its last deploy"
    yield from _open_alerts(values.get(AlertState, keys.ALERT_STATE), now)


def _open_alerts(state: AlertState | None, now: float) -> Iterator[str]:
    """Yield the open alerts, except those for failed drills, which only another drill can resolve."""
    if state is None or now - state.updated_at > _MAX_ALERT_STATE_AGE:
        return
    for incident in state.incidents.values():
        condition = incident.condition
        if not incident.cleared_at and not condition.once and condition.rule != "drill":
            yield f"an alert is open: {condition.text}"


def has_healthy_standby(checks: Checks, host: str) -> bool:
    """Return whether a manager other than `host` has a healthy orchestrator."""
    return any(
        c["ServiceName"] == keys.ORCHESTRATOR_SERVICE and c["Status"] == "passing" and c["Node"] != host for c in checks
    )


def find_problems(values: KvSnapshot, checks: Checks, exempt: str = "") -> Iterator[str]:
    """Yield each problem with the cluster's health. The orchestrator on the host `exempt` may be unhealthy."""
    for check in checks:
        is_exempt = check["Node"] == exempt and check["ServiceName"] == keys.ORCHESTRATOR_SERVICE
        is_mirrored = check["Node"] == keys.CATALOG_NODE  # a delayed copy of the reports
        if check["Status"] != "passing" and not is_exempt and not is_mirrored:
            yield f"{check['ServiceName'] or 'the host check'} is failing on {check['Node']}"
    for service, reason in values.mapping(object, keys.BLOCKED_SERVICES).items():  # a malformed reason also counts
        yield f"{service} {reason}"
    for name in values.names(keys.RELEASES):
        release = values.get(ReleaseRecord, keys.release_key(name))
        if release is None or release.state is not ReleaseState.DONE:
            yield f"the release command of {name} has not succeeded"
    desired = values.get(DesiredServices, keys.DESIRED_SERVICES)
    if keys.DESIRED_SERVICES in values and (desired is None or desired.rejected):
        yield "the desired services are unreadable"
    for name, spec in desired.services.items() if desired else ():
        if not spec.is_job and not spec.is_static_site:
            yield from _service_problems(name, spec, values)


def _service_problems(name: str, spec: ServiceSpec, values: KvSnapshot) -> Iterator[str]:
    instances, replicas = assigned_instances(name, values), spec.replicas
    scaled = values.mapping(int, keys.REPLICA_COUNTS) if replicas.cpu is not None else {}
    desired_count = len(instances) if replicas.all else scaled.get(name, replicas.min)
    if len(instances) != desired_count:
        yield f"{name} has {len(instances)} of {desired_count} instances"
    for host, instance in instances:
        worker = values.get(WorkerReport, keys.report_key(host)) or WorkerReport()
        report = worker.services.get(instance)
        if stale_hosts({host: worker}, values.mapping(float, keys.STALE_REPORTS)):
            yield f"the worker agent on {host} has stopped reporting"
        elif report is None or report.state is not InstanceState.RUNNING or report.revision != spec.revision:
            yield f"{instance} on {host} is not running the desired revision"
        elif report.recent_restarts and report.recent_restarts.crash_loop:
            yield f"{instance} on {host} is in a crash loop"
        elif not report.passing:
            yield f"{instance} is failing on {host}"


def assigned_instances(service: str, values: KvSnapshot) -> list[tuple[str, str]]:
    """Return the sorted (host, instance name) of the service's assigned instances."""
    return sorted(
        (host, name)
        for host, assignment in values.below(Assignment, keys.ASSIGNMENTS, keys.ASSIGNMENT_SUFFIX).items()
        for name in (*assignment.services, *(entry.key for entry in assignment.rejected))
        if keys.service_of(name) == service
    )


def choose_target_instance(host: str, values: KvSnapshot) -> str | None:
    """Return an instance on `host` of the service with the most instances. A service's only instance is never chosen."""
    desired = values.get(DesiredServices, keys.DESIRED_SERVICES)
    specs = desired.services if desired else {}
    groups = [assigned_instances(name, values) for name, spec in specs.items() if not spec.is_job and not spec.in_place]
    counts = {name: len(group) for group in groups for location, name in group if location == host and len(group) > 1}
    return max(counts, key=lambda name: counts[name], default=None)
