"""Evaluate the health of services and jobs. The commands, the dashboard and the alerts all show this one result.

Only instances that the primary has assigned count, so a worker's report cannot add any. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from . import naming
from .assignments import Assignment
from .codec import StrEnum
from .jobs import JobResult, PastRun
from .reports import InstanceReport, InstanceState, WorkerReport, stale_hosts
from .spec import ServiceSpec

# States in which an instance may be serving. While a worker pulls an image or waits for secrets, the previous version keeps
# running and receives traffic.
SERVING_STATES = (InstanceState.RUNNING, InstanceState.PULLING, InstanceState.PULL_FAILED, InstanceState.WAITING)
_INCONCLUSIVE_RESULTS = (JobResult.SKIPPED, JobResult.STOPPED)  # neither a failure nor proof that the job works again


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignedInstance:
    """An instance that the primary has assigned to a host, with the last report of its worker.

    Attributes:
        name: Its name on the host; see `naming.instance_name`.
        spec: The assigned version, or None if it is unreadable.
        report: The default report if the worker has never reported it.
        host_down: Whether its host has failed or left in Consul.
        is_stale: Whether its worker has stopped reporting.
    """

    host: str
    name: str
    spec: ServiceSpec | None
    report: InstanceReport
    host_down: bool
    is_stale: bool

    @property
    def is_observed(self) -> bool:
        """Whether `report` describes the present. The last report of a dead worker stays in the KV store."""
        return not (self.host_down or self.is_stale)

    @property
    def passing(self) -> bool:
        """Whether it is serving and passes its check. Passing between the crashes of a crash loop does not count."""
        report, restarts = self.report, self.report.recent_restarts
        is_looping = restarts is not None and restarts.crash_loop and as_count(restarts.count) > 0
        return self.is_observed and bool(report.passing) and report.state in SERVING_STATES and not is_looping


def assigned_instances(
    assignments: Mapping[str, Assignment],
    reports: Mapping[str, WorkerReport],
    live_hosts: Collection[str],
    stale_marks: Mapping[str, float],
) -> dict[str, list[AssignedInstance]]:
    """Return the instances of each service, sorted by host and slot.

    Args:
        assignments: The assignments by host.
        reports: The workers' reports by host.
        live_hosts: The hosts that pass Consul's gossip check.
        stale_marks: The value of `keys.STALE_REPORTS`.
    """
    stale = stale_hosts(reports, stale_marks)
    instances: dict[str, list[AssignedInstance]] = {}
    for host, assignment in sorted(assignments.items()):
        reported = reports[host].services if host in reports else {}
        for name in sorted({*assignment.services, *(entry.key for entry in assignment.rejected)}, key=naming.slot_of):
            instance = AssignedInstance(
                host=host,
                name=name,
                spec=assignment.services.get(name),
                report=reported.get(name) or InstanceReport(),
                host_down=host not in live_hosts,
                is_stale=host in stale,
            )
            instances.setdefault(naming.service_of(name), []).append(instance)
    return instances


class InstanceStatus(Protocol):
    """The attributes of an instance that `evaluate_service` needs. See `AssignedInstance`."""

    @property
    def passing(self) -> bool: ...

    @property
    def host_down(self) -> bool: ...


class Availability(StrEnum):
    """How many of a service's expected instances are passing."""

    STOPPED = "stopped"  # none is expected
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    DOWN = "down"


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceVerdict:
    """The number of a service's instances that are passing, and the number that should be running now."""

    passing: int
    expected: int

    @property
    def lacks_instances(self) -> bool:
        """Whether the service is degraded or down."""
        return self.passing < self.expected

    @property
    def availability(self) -> Availability:
        if self.lacks_instances:
            return Availability.DEGRADED if self.passing else Availability.DOWN
        return Availability.HEALTHY if self.expected else Availability.STOPPED


def desired_count(spec: ServiceSpec, scaled: int | None) -> int | None:
    """Return the desired number of long-running instances, or None for one on every matching worker.

    Args:
        spec: The version that should run; see `rollouts.running_spec`.
        scaled: The autoscaler's count from `keys.REPLICA_COUNTS`. It applies only while the spec has a CPU target.
    """
    if spec.is_job:
        return 0
    if spec.replicas.all:
        return None
    return as_count(scaled if scaled is not None and spec.replicas.cpu is not None else spec.replicas.min)


def evaluate_service(
    desired: int | None, instances: Collection[InstanceStatus], *, shortfall: int, has_drained_hosts: bool
) -> ServiceVerdict:
    """Compare a service's passing instances with the expected number.

    With `replicas: all`, an instance is expected on each live host that is assigned one. A dead host is a problem of its
    own, and its instance is not replaced. If no such host is left, the service is down, unless a drain removed the last
    instance.

    Args:
        desired: The result of `desired_count`.
        instances: The assigned instances.
        shortfall: How many desired instances cannot be placed while hosts are drained. They are not expected.
        has_drained_hosts: Whether any host of the cluster is drained.
    """
    if desired is None:
        expected = sum(not i.host_down for i in instances) or len(instances) or int(not has_drained_hosts)
    else:
        expected = max(0, desired - as_count(shortfall))
    return ServiceVerdict(passing=sum(i.passing for i in instances), expected=expected)


def failed_run(history: Iterable[PastRun]) -> PastRun | None:
    """Return a job's latest run that failed, was lost, was missed or has an unknown result, unless a later one succeeded.

    Args:
        history: The past runs, newest first.
    """
    run = next((run for run in history if run.result not in _INCONCLUSIVE_RESULTS), None)
    return run if run and run.result is not JobResult.OK else None


def as_count(value: int | None) -> int:
    """Return `value`, or 0 if it is missing or out of range. Python refuses to format extremely large integers."""
    return value if value is not None and 0 <= value < 10**18 else 0
