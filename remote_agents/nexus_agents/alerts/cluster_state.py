"""Read the cluster state that alert rules are evaluated on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from ..common.consul import Consul, KvSnapshot
from ..protocol import keys
from ..protocol.assignments import Assignment
from ..protocol.leadership import PrimaryLock
from ..protocol.reports import WaitReason, WorkerReport, stale_hosts
from ..protocol.spec import DesiredServices
from .certificates import ServedCertificates

_KV_PREFIXES = (
    keys.PRIMARY_LOCK,
    keys.DESIRED_SERVICES,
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
    keys.VOLUMES,
    *keys.BACKUP_HEALTH_INPUTS,
)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The input of the alert rules.

    Attributes:
        values: The relevant part of the KV store.
        alive: For each host in the catalog, whether Consul considers it alive.
        passing: For each service, the number of assigned instances that a live worker reports as passing.
        primary: The holder of the primary lock (host and epoch only), or None if the lock is free.
        certificates: The certificates that the load balancers serve.
    """

    values: KvSnapshot = field(default_factory=KvSnapshot)
    alive: Mapping[str, bool] = field(default_factory=dict)
    passing: Mapping[str, int] = field(default_factory=dict)
    primary: PrimaryLock | None = None
    certificates: ServedCertificates = None

    @property
    def desired(self) -> DesiredServices:
        return self.values.get(DesiredServices, keys.DESIRED_SERVICES) or DesiredServices(services={})


def read_cluster_state(consul: Consul, certificates: ServedCertificates, previous: KvSnapshot | None = None) -> ClusterState:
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
    return ClusterState(
        values=values, alive=alive, passing=_count_passing(values, alive), primary=primary, certificates=certificates
    )


def assigned_instances(values: KvSnapshot, host: str) -> set[str]:
    """Return the names of a host's instances, including those with an unreadable spec."""
    assignment = values.get(Assignment, keys.assignment_key(host))
    return {*assignment.services, *(entry.key for entry in assignment.rejected)} if assignment else set()


def current_reports(values: KvSnapshot, alive: Mapping[str, bool]) -> dict[str, WorkerReport]:
    """Return the reports by host, without those of dead hosts and of workers that have stopped reporting."""
    reports = values.below(WorkerReport, keys.REPORTS, keys.REPORT_SUFFIX)
    stale = stale_hosts(reports, values.mapping(float, keys.STALE_REPORTS))
    return {host: report for host, report in reports.items() if alive.get(host) and host not in stale}


def _count_passing(values: KvSnapshot, alive: Mapping[str, bool]) -> dict[str, int]:
    reports = current_reports(values, alive)
    return Counter(
        keys.service_of(name)
        for host, report in reports.items()
        for name in assigned_instances(values, host) & report.services.keys()
        if report.services[name].passing
    )


def assigned_hosts(cluster: ClusterState, name: str) -> list[str]:
    """Return the hosts to which an instance of the service is assigned."""
    return [host for host in sorted(cluster.alive) if name in map(keys.service_of, assigned_instances(cluster.values, host))]


def is_stopped_for_backup(cluster: ClusterState, name: str) -> bool:
    """Return whether a backup has stopped the service. One that had never started, or was crashing, still counts as down."""
    reports = current_reports(cluster.values, cluster.alive)
    return any(
        keys.service_of(instance) == name
        and report.wait_reason is WaitReason.BACKUP
        and report.revision
        and not report.failures
        for host in reports.keys() & assigned_hosts(cluster, name)
        for instance, report in reports[host].services.items()
    )
