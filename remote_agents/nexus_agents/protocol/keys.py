"""Name every key in Consul's KV store, and the names that services have in Consul and systemd.

A constant that ends in a slash is a prefix. This module imports nothing, so that it can be sent with a one-off script.
"""

ROOT = "nexus/"

PRIMARY_LOCK = "nexus/primary"  # leadership.PrimaryLock
EPOCH = "nexus/epoch"  # an integer that each election increases
HEARTBEAT = "nexus/heartbeat"  # leadership.Heartbeat
PROMOTION = "nexus/promote"  # leadership.PromotionRequest
EVENTS = "nexus/events/"  # leadership.Event
OWNERSHIP = "nexus/ownership"  # ownership.Ownership

DESIRED = "nexus/desired/"
DESIRED_SERVICES = "nexus/desired/services"  # spec.DesiredServices
DESIRED_HOSTS = "nexus/desired/hosts"  # network.DesiredHosts
STOPS = "nexus/desired/stops/"  # hosts.OperatorRequest, by service
FORMAT_0_HOSTS = "nexus/wanted/hosts"  # identifies a snapshot that is too old to restore
PREVIOUS_VERSIONS = "nexus/previous-versions/"  # spec.ServiceSpec; written by the operator
ROUTING = "nexus/services/"
ROUTES = "nexus/services/routes"  # routes.RouteTable

ASSIGNMENTS = "nexus/assignments/"  # assignments.Assignment and ReleaseAssignment
RELEASES = "nexus/release/"  # assignments.ReleaseRecord
APPROVED_VERSIONS = "nexus/approved/"  # spec.ServiceSpec: the newest version that no longer waits for other services
ROLLOUTS = "nexus/rollouts/"  # rollouts.Rollout
RESTART_REQUESTS = "nexus/restarts/"  # rollouts.RestartRequest
REPLICA_COUNTS = "nexus/scale"  # service -> the autoscaler's replica count
PLACEMENT_FAILURES = "nexus/placement-failures"  # service -> host -> assignments.PlacementFailure
BLOCKED_SERVICES = "nexus/blocked-services"  # service -> why it cannot run, for display only
STOP_STATUS = "nexus/stop-status"  # stops.StopStatus
SHORTAGES = "nexus/shortages"  # service -> capacity.Shortage
REPORTS = "nexus/report/"  # reports.WorkerReport, and the markers of `volume_marker_key`
JOBS = "nexus/jobs/"  # jobs.JobState, and the operator's requests
VOLUMES = "nexus/volumes/"  # volumes.VolumePlacement
STANDBY = "nexus/standby/"
STANDBY_RECORDS = "nexus/standby/records/"  # standby.StandbyRecord, by application
FAILOVERS = "nexus/standby/failovers/"  # failover.FailoverState, by application
STANDBY_REPORTS = "nexus/standby/reports/"  # standby.StandbyReport, by host and application
STALE_REPORTS = "nexus/stale-reports"  # host -> the `at` of a report that its worker has stopped renewing
ANONYMOUS_VOLUMES = "nexus/anonymous-volumes"  # service -> volumes.AnonymousVolumes

HOST_REQUESTS = "nexus/hosts/"  # hosts.Drain and Pause
HOST_REQUEST_STATUS = "nexus/host-request-status"  # hosts.HostRequestStatus

NETWORK = "nexus/network/"  # readable by all routers and balancers
NETWORK_TABLE = "nexus/network/table"  # network.NetworkTable
INSTANCE_HEALTH = "nexus/network/health/"  # network.HostHealth
CONFIRMATIONS = "nexus/confirmed/"  # network.TableVersion
RESPONSES = "nexus/responses/"  # responses.RecentResponses, by load balancer
ADDRESS_LEDGER = "nexus/addresses"  # network.AddressLedger

DELIVERY = "nexus/delivery/"
DELIVERY_NEEDS = "nexus/delivery/needs/"  # delivery.HostNeeds, by host
DELIVERY_REPORTS = "nexus/delivery/reports/"  # delivery.DeliveryReport, by host
LOGINS = "nexus/logins/"  # `APPLICATION/FILE` of a registry login -> its digest

ALERTS = "nexus/alerts/"
ALERT_STATE = "nexus/alerts/state"  # alerts.AlertState
ALERT_OUTBOX = "nexus/alerts/outbox/"  # alerts.Notification
ALERT_HEARTBEAT = "nexus/alerts/outbox/heartbeat"  # alerts.Notification
HOST_FACTS = "nexus/alerts/hosts/"  # alerts.HostFacts
SILENCES = "nexus/alerts/silence/"  # alerts.Silence

BACKUPS = "nexus/backups/"
BACKUP_POLICIES = "nexus/backups/policies"  # backups.BackupPolicies
BACKUP_REPORTS = "nexus/backups/reports/"  # backups.BackupReport and DrillResult, and the messages of `archive`
REPOSITORY_STATUS = "nexus/backups/status/"  # backups.RepositoryStatus
DRILL_ASSIGNMENTS = "nexus/backups/assigned/"  # backups.DrillAssignment
DRILL_RECORDS = "nexus/backups/drills/"  # backups.DrillRecord
REPOSITORY_REQUESTS = "nexus/backups/requests/"  # backups.RepositoryRequest
PENDING_RESTORES = "nexus/restores/"  # restores.PendingRestore
REPOSITORY_LEDGERS = "nexus/ledgers/"  # used only by the backup manager; too large for the readers of BACKUPS
BACKUP_HEALTH_INPUTS = (OWNERSHIP, BACKUP_POLICIES, BACKUP_REPORTS, REPOSITORY_STATUS, DRILL_RECORDS)

DNS_STATUS = "nexus/dns"  # dns.DnsStatus

METRICS = "nexus/metrics/"  # monitoring.MetricsHistory
DRILL_HOLD = "nexus/drills/hold"  # monitoring.DrillHold
APPLICATIONS = "nexus/applications/"  # the last deploy of each application; see applications.environment_names
APPLICATION_LOCKS = "nexus/application-locks/"  # the command that is changing each application

# Used only by the operator.
AUDIT = "nexus/audit/"
ROLLING_OPERATIONS = "nexus/rolling-operations/"
UNDONE_RELEASES = "nexus/undone-releases/"  # restores.UndoneRelease, by service

# Written by the operator, and read by the file service.
SERVICE_FILES = "nexus-files/"  # encrypted secrets and files; outside ROOT, which the agents on managers can read

# The last segment of a key.
DRAINED = "drained"
PAUSED = "paused"
ASSIGNMENT_SUFFIX = "/services"
REPORT_SUFFIX = "/state"
JOB_RUN_SUFFIX = "/run"

ALL_HOSTS = "all"  # in place of a host name in `pause_key`; no host can have this name

# Names in Consul's catalog.
ORCHESTRATOR_SERVICE = "nexus-orchestrator"
ORCHESTRATOR_CHECK = f"service:{ORCHESTRATOR_SERVICE}"
CATALOG_NODE = "nexus.instances"  # an external node that lists the instances; no host can have this name
RELEASE_UNIT_PREFIX = "nexus-release-"
SERVICES_SLICE = "nexus.slice"  # the systemd slice of all instances
BACKUPS_SLICE = "nexus_backups.slice"  # a hyphen would nest it in SERVICES_SLICE, under that slice's memory limit
INSTANCE_PREFIX = "nexus-svc-"


def assignments_prefix(host: str) -> str:
    """Return the prefix of both of a worker's assignment keys."""
    return f"{ASSIGNMENTS}{host}/"


def assignment_key(host: str) -> str:
    """Return the key of a worker's `Assignment`."""
    return f"{ASSIGNMENTS}{host}{ASSIGNMENT_SUFFIX}"


def release_assignment_key(host: str) -> str:
    """Return the key of a worker's `ReleaseAssignment`."""
    return f"{ASSIGNMENTS}{host}/releases"


def reports_prefix(host: str) -> str:
    """Return the prefix of a worker's report and volume markers."""
    return f"{REPORTS}{host}/"


def report_key(host: str) -> str:
    """Return the key of a worker's `WorkerReport`."""
    return f"{REPORTS}{host}{REPORT_SUFFIX}"


def volume_marker_key(host: str, volume: str) -> str:
    """Return the key that a worker sets to `true` once it has stored data of the volume."""
    return f"{REPORTS}{host}/volumes/{volume}"


def previous_version_key(service: str) -> str:
    """Return the key of the spec that `service.rollback` restores."""
    return PREVIOUS_VERSIONS + service


def approved_version_key(service: str) -> str:
    """Return the key of a service's approved `ServiceSpec`. It exists only for jobs, and with `waits_for_others`."""
    return APPROVED_VERSIONS + service


def rollout_key(service: str) -> str:
    """Return the key of a service's `Rollout`."""
    return ROLLOUTS + service


def restart_request_key(service: str) -> str:
    """Return the key of a service's `RestartRequest`."""
    return RESTART_REQUESTS + service


def release_key(service: str) -> str:
    """Return the key of a service's `ReleaseRecord`."""
    return RELEASES + service


def volume_key(volume: str) -> str:
    """Return the key of a volume's `VolumePlacement`."""
    return VOLUMES + volume


def standby_key(app: str) -> str:
    """Return the key of an application's `StandbyRecord`."""
    return STANDBY_RECORDS + app


def standby_report_key(host: str, app: str) -> str:
    """Return the key of an active host's `StandbyReport`. An empty `app` gives the prefix of all the host's reports."""
    return f"{STANDBY_REPORTS}{host}/{app}"


def lease_report_key(host: str, app: str) -> str:
    """Return the key of a host's `LeaseReport`."""
    return f"{standby_report_key(host, app)}/lease"


def salvage_report_key(host: str, app: str) -> str:
    """Return the key of a host's `SalvageReport`."""
    return f"{standby_report_key(host, app)}/salvage"


def failover_key(app: str) -> str:
    """Return the key of an application's `FailoverState`."""
    return FAILOVERS + app


def job_key(job: str) -> str:
    """Return the key of a job's `JobState`."""
    return JOBS + job


def job_run_request_key(job: str) -> str:
    """Return the key whose presence requests an immediate run."""
    return JOBS + job + JOB_RUN_SUFFIX


def drain_key(host: str) -> str:
    """Return the key of a host's `Drain`."""
    return f"{HOST_REQUESTS}{host}/{DRAINED}"


def pause_key(host: str) -> str:
    """Return the key of a host's `Pause`. ALL_HOSTS selects the whole cluster."""
    return f"{HOST_REQUESTS}{host}/{PAUSED}"


def events_prefix(epoch: int) -> str:
    """Return the prefix of the events of one epoch."""
    return f"{EVENTS}{epoch:08d}-"


def event_key(epoch: int, number: int) -> str:
    """Return a key that sorts in the order of the events."""
    return f"{events_prefix(epoch)}{number:08d}"


def delivery_needs_key(host: str) -> str:
    """Return the key of a host's `HostNeeds`."""
    return DELIVERY_NEEDS + host


def delivery_report_key(host: str) -> str:
    """Return the key of a host's `DeliveryReport`."""
    return DELIVERY_REPORTS + host


def host_facts_key(host: str) -> str:
    """Return the key of a host's `HostFacts`."""
    return HOST_FACTS + host


def metrics_key(host: str) -> str:
    """Return the key of a host's `MetricsHistory`."""
    return METRICS + host


def backup_reports_prefix(host: str) -> str:
    """Return the prefix of a worker's backup reports and drill results."""
    return f"{BACKUP_REPORTS}{host}/"


def backup_report_key(host: str, volume: str) -> str:
    """Return the key of a worker's `BackupReport`."""
    return f"{BACKUP_REPORTS}{host}/{volume}/backup"


def archive_report_key(host: str, volume: str, destination: str) -> str:
    """Return the key of a worker's `ArchiveReport`."""
    return f"{BACKUP_REPORTS}{host}/{volume}/archive/{destination}"


def lost_segment_key(host: str, volume: str, destination: str) -> str:
    """Return the key of a worker's `LostSegment`."""
    return f"{BACKUP_REPORTS}{host}/{volume}/lost-segment/{destination}"


def drill_report_key(host: str, volume: str) -> str:
    """Return the key of a worker's `DrillResult`."""
    return f"{BACKUP_REPORTS}{host}/{volume}/drill"


def drill_assignments_prefix(host: str) -> str:
    """Return the prefix of a worker's restore drills."""
    return f"{DRILL_ASSIGNMENTS}{host}/"


def drill_assignment_key(host: str, volume: str) -> str:
    """Return the key of a worker's `DrillAssignment`."""
    return f"{DRILL_ASSIGNMENTS}{host}/{volume}"


def drill_record_key(volume: str) -> str:
    """Return the key of a volume's `DrillRecord`."""
    return DRILL_RECORDS + volume


def pending_restore_key(volume: str) -> str:
    """Return the key of a volume's `PendingRestore`."""
    return PENDING_RESTORES + volume


def repository_status_key(volume: str, destination: str) -> str:
    """Return the key of a `RepositoryStatus`. The volume can be `backups.CONSUL` or an `archive_name`."""
    return f"{REPOSITORY_STATUS}{volume}/{destination}"


def repository_request_key(volume: str, destination: str) -> str:
    """Return the key of a `RepositoryRequest`."""
    return f"{REPOSITORY_REQUESTS}{volume}/{destination}"


def repository_ledger_key(volume: str, destination: str) -> str:
    """Return the key that lists the snapshots that the primary has seen in a repository."""
    return f"{REPOSITORY_LEDGERS}{volume}/{destination}"


def host_of(key: str) -> str:
    """Return the host in a key below ASSIGNMENTS, REPORTS or HOST_REQUESTS."""
    return key.split("/")[2]


def health_key(host: str) -> str:
    """Return the key of a worker's `HostHealth`."""
    return INSTANCE_HEALTH + host


def confirmation_key(host: str, agent: str) -> str:
    """Return the key of the `TableVersion` that a host's `router` or `balancer` agent has applied."""
    return f"{CONFIRMATIONS}{host}/{agent}"


def instance_name(service: str, slot: int) -> str:
    """Return the name that identifies an instance on its host: `web` for slot 1, then `web.2`, `web.3` and so on."""
    return service if slot == 1 else f"{service}.{slot}"


def instance_place(host: str, slot: int) -> str:
    """Return the name of an instance among those of its service, for the operator: `w1` for slot 1, then `w1/2`."""
    return host if slot == 1 else f"{host}/{slot}"


def service_of(instance: str) -> str:
    """Return the service of an instance or a one-off run. A service's name contains no dot."""
    return instance.partition(".")[0]


def slot_of(instance: str) -> int:
    """Return the slot in an instance's name, or 1 if it has none."""
    suffix = instance.partition(".")[2]
    return int(suffix) if suffix.isdecimal() else 1


def release_unit(service: str) -> str:
    """Return the name of the systemd unit that runs a service's release command."""
    return f"{RELEASE_UNIT_PREFIX}{service}.service"


def instance_id(instance: str) -> str:
    """Return the name of an instance's container and state directory."""
    return INSTANCE_PREFIX + instance


def unit_name(instance: str) -> str:
    """Return an instance's systemd unit."""
    return f"{instance_id(instance)}.service"
