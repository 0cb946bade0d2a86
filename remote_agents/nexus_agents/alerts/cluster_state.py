"""Read the cluster state that alert rules are evaluated on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ..common.consul import Consul, read_prefixes
from ..protocol import keys
from ..protocol.hosts import HostRequestStatus
from ..protocol.leadership import PrimaryLock
from ..protocol.reports import WorkerReport, stale_hosts
from ..protocol.rollouts import running_spec
from ..protocol.service_health import AssignedInstance, ServiceVerdict, assigned_instances, desired_count, evaluate_service
from ..protocol.spec import DesiredServices
from ..protocol.stops import StopStatus
from ..protocol.view import KvView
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

    values: KvView = field(default_factory=KvView)
    alive: Mapping[str, bool] = field(default_factory=dict)
    primary: PrimaryLock | None = None
    certificates: ServedCertificates = None

    @property
    def desired(self) -> DesiredServices:
        return self.values.get(keys.DESIRED_SERVICES) or DesiredServices(services={})

    @property
    def stopped(self) -> set[str]:
        """The services and jobs that do not run because of a stop, and therefore raise no alerts."""
        return {*self.values.keys_of(keys.STOPS), *(self.values.get(keys.STOP_STATUS) or StopStatus()).unstarted}

    def app_of(self, service: str) -> str:
        """Return the application of a service, or "" if it is not desired."""
        spec = self.desired.services.get(service)
        return spec.app if spec else ""

    def app_of_volume(self, volume: str) -> str:
        """Return the application that uses a volume, or "" if there is none."""
        return next((spec.app for spec in self.desired.services.values() if volume in spec.pinned_volumes), "")


def read_cluster_state(consul: Consul, certificates: ServedCertificates, previous: KvView | None = None) -> AlertInputs:
    """Read the KV values in one transaction, then the health checks.

    Args:
        previous: An earlier view, whose decoded values are reused if unchanged.

    Raises:
        ConsulError: A request failed.
    """
    values = read_prefixes(consul, *_KV_PREFIXES, previous=previous)
    checks = consul.get("/v1/health/state/any")[1] or []
    alive = {str(c["Node"]): c["Status"] != "critical" for c in checks if c["CheckID"] == "serfHealth"}
    lock = values.primary()
    primary = PrimaryLock(host=lock.host, epoch=lock.epoch) if lock else None
    return AlertInputs(values=values, alive=alive, primary=primary, certificates=certificates)


def current_reports(values: KvView, alive: Mapping[str, bool]) -> dict[str, WorkerReport]:
    """Return the reports by host, without those of dead hosts and of workers that have stopped reporting."""
    reports = values.all(keys.REPORTS)
    stale = stale_hosts(reports, values.mapping(keys.STALE_REPORTS))
    return {host: report for host, report in reports.items() if alive.get(host) and host not in stale}


def service_instances(cluster: AlertInputs) -> dict[str, list[AssignedInstance]]:
    """Return the assigned instances of each service."""
    values = cluster.values
    assignments = values.all(keys.ASSIGNMENTS)
    reports = values.all(keys.REPORTS)
    live = {host for host, is_alive in cluster.alive.items() if is_alive}
    return assigned_instances(assignments, reports, live, values.mapping(keys.STALE_REPORTS))


def service_verdicts(cluster: AlertInputs) -> dict[str, ServiceVerdict]:
    """Return the verdict of each desired service, sorted by name."""
    values, instances, stopped = cluster.values, service_instances(cluster), cluster.stopped
    scaled = values.mapping(keys.REPLICA_COUNTS)
    requests = values.get(keys.HOST_REQUEST_STATUS) or HostRequestStatus()
    has_drained_hosts = bool(values.keys_of(keys.DRAINS))
    return {
        name: evaluate_service(
            0
            if name in stopped
            else desired_count(running_spec(spec, values.get(keys.ROLLOUTS.of(name))), scaled.get(name)),
            instances.get(name, ()),
            shortfall=requests.missing_replicas.get(name, 0),
            has_drained_hosts=has_drained_hosts,
        )
        for name, spec in sorted(cluster.desired.services.items())
    }
