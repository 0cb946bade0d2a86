"""Read the cluster state that alert rules are evaluated on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..common.consul import Consul, KvSnapshot
from ..protocol import keys
from ..protocol.assignments import Assignment
from ..protocol.hosts import HostRequestStatus
from ..protocol.leadership import PrimaryLock
from ..protocol.reports import WorkerReport, stale_hosts
from ..protocol.rollouts import Rollout, running_spec
from ..protocol.service_health import AssignedInstance, ServiceVerdict, assigned_instances, desired_count, evaluate_service
from ..protocol.spec import DesiredServices
from ..protocol.stops import StopStatus
from .certificates import ServedCertificates

_KV_PREFIXES = (
    keys.PRIMARY_LOCK,
    keys.DESIRED_SERVICES,
    keys.STOPS,
    keys.STOP_STATUS,
    keys.REPLICA_COUNTS,
    keys.BLOCKED_SERVICES,
    keys.HOST_REQUEST_STATUS,
    keys.ASSIGNMENTS,
    keys.REPORTS,
    keys.STALE_REPORTS,
    keys.DESIRED_HOSTS,
    keys.RELEASES,
    keys.ROLLOUTS,
    keys.HOST_REQUESTS,
    keys.ALERTS,
    keys.JOBS,
    keys.DNS_STATUS,
    keys.DELIVERY,
    keys.VOLUMES,
    keys.STANDBY,
    keys.RESPONSES,
    *keys.BACKUP_HEALTH_INPUTS,
)


@dataclass(frozen=True, slots=True)
class AlertInputs:
    """The input of the alert rules.

    Attributes:
        values: The relevant part of the KV store.
        alive: For each host in the catalog, whether Consul considers it alive.
        primary: The holder of the primary lock (host and epoch only), or None if the lock is free.
        certificates: The certificates that the load balancers serve.
    """

    values: KvSnapshot = field(default_factory=KvSnapshot)
    alive: Mapping[str, bool] = field(default_factory=dict)
    primary: PrimaryLock | None = None
    certificates: ServedCertificates = None

    @property
    def desired(self) -> DesiredServices:
        return self.values.get(DesiredServices, keys.DESIRED_SERVICES) or DesiredServices(services={})

    @property
    def stopped(self) -> set[str]:
        """The services and jobs that do not run because of a stop, and therefore raise no alerts."""
        return {*self.values.names(keys.STOPS), *(self.values.get(StopStatus, keys.STOP_STATUS) or StopStatus()).unstarted}

    def app_of(self, service: str) -> str:
        """Return the application of a service, or "" if it is not desired."""
        spec = self.desired.services.get(service)
        return spec.app if spec else ""

    def app_of_volume(self, volume: str) -> str:
        """Return the application that uses a volume, or "" if there is none."""
        return next((spec.app for spec in self.desired.services.values() if volume in spec.pinned_volumes), "")


def read_cluster_state(consul: Consul, certificates: ServedCertificates, previous: KvSnapshot | None = None) -> AlertInputs:
    """Read the KV values in one transaction, then the health checks.

    Args:
        previous: An earlier snapshot, whose decoded values are reused if unchanged.

    Raises:
        ConsulError: A request failed.
    """
    operations = [{"KV": {"Verb": "get-tree", "Key": key}} for key in _KV_PREFIXES]
    response = consul.put("/v1/txn", operations)
    entries = [result["KV"] for result in (response or {}).get("Results") or ()]
    checks = consul.get("/v1/health/state/any")[1] or []
    alive = {str(c["Node"]): c["Status"] != "critical" for c in checks if c["CheckID"] == "serfHealth"}
    values = KvSnapshot(entries, previous)
    lock = values.primary()
    primary = PrimaryLock(host=lock.host, epoch=lock.epoch) if lock else None
    return AlertInputs(values=values, alive=alive, primary=primary, certificates=certificates)


def current_reports(values: KvSnapshot, alive: Mapping[str, bool]) -> dict[str, WorkerReport]:
    """Return the reports by host, without those of dead hosts and of workers that have stopped reporting."""
    reports = values.below(WorkerReport, keys.REPORTS, keys.REPORT_SUFFIX)
    stale = stale_hosts(reports, values.mapping(float, keys.STALE_REPORTS))
    return {host: report for host, report in reports.items() if alive.get(host) and host not in stale}


def service_instances(cluster: AlertInputs) -> dict[str, list[AssignedInstance]]:
    """Return the assigned instances of each service."""
    values = cluster.values
    assignments = values.below(Assignment, keys.ASSIGNMENTS, keys.ASSIGNMENT_SUFFIX)
    reports = values.below(WorkerReport, keys.REPORTS, keys.REPORT_SUFFIX)
    live = {host for host, is_alive in cluster.alive.items() if is_alive}
    return assigned_instances(assignments, reports, live, values.mapping(float, keys.STALE_REPORTS))


def service_verdicts(cluster: AlertInputs) -> dict[str, ServiceVerdict]:
    """Return the verdict of each desired service, sorted by name."""
    values, instances, stopped = cluster.values, service_instances(cluster), cluster.stopped
    scaled = values.mapping(int, keys.REPLICA_COUNTS)
    requests = values.get(HostRequestStatus, keys.HOST_REQUEST_STATUS) or HostRequestStatus()
    has_drained_hosts = any(key.endswith(f"/{keys.DRAINED}") for key in values.names(keys.HOST_REQUESTS))
    return {
        name: evaluate_service(
            0
            if name in stopped
            else desired_count(running_spec(spec, values.get(Rollout, keys.rollout_key(name))), scaled.get(name)),
            instances.get(name, ()),
            shortfall=requests.missing_replicas.get(name, 0),
            has_drained_hosts=has_drained_hosts,
        )
        for name, spec in sorted(cluster.desired.services.items())
    }
