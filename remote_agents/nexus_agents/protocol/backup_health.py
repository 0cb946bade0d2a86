"""Evaluate the health of backups. The commands, the dashboard, the alerts and the metrics all show this one result.

A backup is good once the primary has seen it in the repository, unless a finding casts doubt on it. A worker's report can
only add a failure, and only for a volume that it holds. Deadlines depend on the reader's clock alone, so they also expire
if every backup agent is dead. Times are Unix seconds. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from . import keys
from .archive import ArchiveReport, Gap
from .backups import (
    CONSUL,
    BackupPolicies,
    BackupPolicy,
    DrillRecord,
    DrillResult,
    Failure,
    FailureReason,
    Finding,
    FindingKind,
    RepositoryStatus,
    SnapshotInfo,
    archive_name,
)
from .codec import StrEnum
from .timing import format_duration
from .view import KvView
from .volumes import VolumePlacement

_MIN_BACKUP_GRACE = 120.0  # seconds for a run and its confirmation, including a failover of the primary
_MIN_DRILL_GRACE = 1800.0  # seconds; a drill may wait for other drills, and pull an image
_MAX_WAL_WAIT = 900.0  # seconds
_CONSUL_INTERVAL = 3600.0  # seconds; see `RepositoryStatus.checked_at`
_REASONS = {
    FailureReason.UNREACHABLE: "the repository is unreachable",
    FailureReason.FULL: "no space is left",
    FailureReason.DENIED: "the storage denied access",
    FailureReason.WRONG_KEY: "the repository has a different key",
    FailureReason.MISSING: "the repository does not exist",
    FailureReason.NO_BUCKET: "the bucket does not exist",
    FailureReason.LOCKED: "the repository is locked",
    FailureReason.DAMAGED: "invalid data",
    FailureReason.INCOMPLETE: "the copy is incomplete",
}


class BackupState(StrEnum):
    """The state of backups or of restore drills, from best to worst."""

    OK = "ok"
    PENDING = "pending"  # none has finished, and none is overdue
    SKIPPED = "skipped"  # the copy of a default drill did not fit
    OVERDUE = "overdue"
    FAILED = "failed"
    READ_ONLY = "read-only"  # this cluster is not the owner, so it attempts none

    @property
    def is_problem(self) -> bool:
        return self in (BackupState.OVERDUE, BackupState.FAILED, BackupState.READ_ONLY)


@dataclass(frozen=True, slots=True, kw_only=True)
class RepositoryHealth:
    """The backups of a volume, or of CONSUL, in one destination."""

    volume: str
    destination: str
    newest: SnapshotInfo | None = None  # the last good backup
    failure: Failure | None = None
    is_overdue: bool = False  # also set after a failure, once the deadline has passed
    findings: tuple[Finding, ...] = ()
    downtime: float = 0  # seconds for which the last run stopped the services, as reported by their host
    is_archive: bool = False  # `newest` is then its newest recovery point
    is_following: bool = False  # an archive's last upload succeeded, and no WAL has been lost since
    awaits_base: bool = False  # an archive has no base for the database's current data
    past_gap: Gap | None = None  # an archive's last gap, once a new base has ended it

    @property
    def label(self) -> str:
        """Its destination, for a table."""
        return f"{self.destination} (continuous)" if self.is_archive else self.destination

    @property
    def name(self) -> str:
        """The volume, its `archive_name` or CONSUL."""
        return archive_name(self.volume) if self.is_archive else self.volume

    @property
    def state(self) -> BackupState:
        if self.findings:
            return BackupState.FAILED
        return _state(self.failure, self.is_overdue, has_succeeded=self.newest is not None and not self.awaits_base)

    @property
    def is_failing(self) -> bool:
        """New backups fail or are overdue."""
        return self.failure is not None or self.is_overdue

    @property
    def subject(self) -> str:
        source = "the cluster state" if self.volume == CONSUL else f"volume {self.volume}"
        kind = "continuous backup" if self.is_archive else "backup"
        return f"the {kind} of {source} to {self.destination}"

    @property
    def remedy(self) -> str:
        """What to do about a full repository, in which nothing expires. Empty for other failures."""
        if self.failure and self.failure.reason is FailureReason.FULL:
            remedy = "free space, or raise the repository's max_size in hosts.yml and deploy with --hosts all"
            return f"{remedy}; or shorten backup.continuous" if self.is_archive else remedy
        return ""

    def describe_problem(self, now: float) -> str:
        """Describe a failed or overdue backup. The text may quote a host, and is not sanitized."""
        return _describe_problem(self.subject, f"last good backup: {self.describe_last_good(now)}", self.failure)

    def describe_last_good(self, now: float) -> str:
        is_unknown = self.findings or self.state is BackupState.READ_ONLY
        return format_age(self.newest.at, now) if self.newest else "unknown" if is_unknown else "never"

    def describe_finding(self, finding: Finding) -> str:
        """Describe one of the `findings`. The text may quote a host, and is not sanitized."""
        retained = (
            f"; backup {finding.retained[0].id[:8]} is retained until `volume.check --accept`" if finding.retained else ""
        )
        texts = {
            FindingKind.DAMAGED: f"is damaged: {finding.detail}",
            FindingKind.SHRUNK: f"shrank from {finding.total:,} to {finding.count:,} bytes{retained}",
            FindingKind.LOST: f"has lost data: {finding.count} of its backups disappeared",
            FindingKind.PRUNE_HELD: (
                f"would lose most of its history: a prune of {finding.count} of {finding.total} backups is held"
            ),
        }
        return f"{self.subject} {texts[finding.kind]}"

    def next_command(self, finding: Finding) -> str:
        """Return the next command for a finding, without the program's name."""
        if finding.kind is FindingKind.SHRUNK:  # accepting it without a look could delete the only copy of the data
            return f"volume.backups {self.volume}"
        return f"volume.check {self.volume} {'--repair' if finding.kind is FindingKind.DAMAGED else '--accept'}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillHealth:
    """The restore drills of a volume."""

    volume: str
    is_scheduled: bool = False
    passed: DrillResult | None = None  # the last proven restore
    failure: Failure | None = None  # of a scheduled or manual drill
    is_overdue: bool = False
    skipped: DrillResult | None = None  # the last attempt, if its copy did not fit
    dump_failure: Failure | None = None  # the archive restores, but the dumps do not load

    @property
    def state(self) -> BackupState:
        state = _state(self.failure, self.is_overdue, has_succeeded=self.passed is not None)
        return BackupState.SKIPPED if self.skipped and not state.is_problem else state

    @property
    def is_problem(self) -> bool:
        return self.state.is_problem

    @property
    def subject(self) -> str:
        return f"the restore drill of volume {self.volume}"

    def describe_problem(self, now: float) -> str:
        """Describe a failed, overdue or skipped drill. The text may quote a host, and is not sanitized."""
        last = f"last proven restore: {format_age(self.passed.at if self.passed else None, now)}"
        if self.skipped and self.skipped.failure and not self.is_problem:
            return f"{self.subject} was skipped on {self.skipped.host} ({last}): {self.skipped.failure.detail}"
        return _describe_problem(self.subject, last, self.failure)


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeBackups:
    """The backups and drills of one volume."""

    repositories: tuple[RepositoryHealth, ...]  # including the archives
    drill: DrillHealth

    @property
    def state(self) -> BackupState:
        """The worst state among the destinations."""
        states = (r.state for r in self.repositories if r.state.is_problem or not r.is_archive)
        return max(states, key=list(BackupState).index, default=BackupState.PENDING)

    @property
    def last_backup(self) -> float | None:
        """The time of the newest good backup in any destination."""
        return max((r.newest.at for r in self.repositories if r.newest), default=None)

    @property
    def downtime(self) -> float:
        """The outage in seconds that the last run caused. One stop serves all destinations."""
        return max((r.downtime for r in self.repositories), default=0)

    @property
    def has_problem(self) -> bool:
        return self.state.is_problem or self.drill.is_problem


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupHealth:
    """The health of all scheduled backups at the time `at`."""

    at: float = field(compare=False)
    volumes: Mapping[str, VolumeBackups]  # sorted by name
    cluster_state: tuple[RepositoryHealth, ...]  # the uploads of Consul's snapshots

    @property
    def repositories(self) -> tuple[RepositoryHealth, ...]:
        return (*(r for volume in self.volumes.values() for r in volume.repositories), *self.cluster_state)


def evaluate_backups(values: KvView, now: float) -> BackupHealth | None:
    """Evaluate the values below `keys.BACKUP_HEALTH_INPUTS` and `keys.VOLUMES`. Return None if backups are not enabled."""
    policies = values.get(keys.BACKUP_POLICIES)
    if policies is None:
        return None
    volumes = {name: _volume_backups(values, name, policy, now) for name, policy in policies.volumes.items()}
    volumes |= {entry.key: _without_policy(values, entry.key, policies) for entry in policies.rejected}
    uploads = tuple(_consul_uploads(values, destination, policies.since, now) for destination in policies.destinations)
    return BackupHealth(at=now, volumes=dict(sorted(volumes.items())), cluster_state=uploads)


def format_age(at: float | None, now: float) -> str:
    """Format a time as `12 min ago`, or None as `never`."""
    return "never" if at is None else f"{format_duration(now - at)} ago"


def _volume_backups(values: KvView, volume: str, policy: BackupPolicy, now: float) -> VolumeBackups:
    placement = values.get_valid(keys.VOLUMES.of(volume))
    report = values.get(keys.BACKUP_REPORTS.of(placement.host, volume)) if placement and placement.host else None
    repositories = []
    for destination in policy.destinations:
        status = _status(values, volume, destination)
        result, newest = report.results.get(destination) if report else None, status.newest
        downtime = result.stopped_for if result else 0
        if result and newest and result.at < newest.at:  # for example, from before the volume moved away and back
            result = None
        has_data = placement is not None or newest is not None
        age = now - (newest.at if newest else policy.since)
        repositories.append(
            RepositoryHealth(
                volume=volume,
                destination=destination,
                newest=status.last_good,
                failure=(result.failure if result else None) or status.failure,
                findings=status.findings,
                downtime=downtime,
                is_overdue=has_data and age > _max_age(policy.every, _MIN_BACKUP_GRACE),
            )
        )
    if policy.continuous:
        repositories += [_archive_health(values, volume, policy, placement, to, now) for to in policy.destinations]
    drill = _drill_health(values, volume, policy, now, has_backup=any(repository.newest for repository in repositories))
    return VolumeBackups(repositories=tuple(repositories), drill=drill)


def _archive_health(
    values: KvView, volume: str, policy: BackupPolicy, placement: VolumePlacement | None, destination: str, now: float
) -> RepositoryHealth:
    """Evaluate the health of a volume's continuous backup in one destination.

    Only a gap or a lasting failure counts, because a failed upload of WAL is retried, and a failover can interrupt a single
    base backup.
    """
    status, host = _status(values, archive_name(volume), destination), placement.host if placement else ""
    report = (values.get(keys.ARCHIVE_REPORTS.of(host, volume, destination)) if host else None) or ArchiveReport()
    complete_until, newest = max(status.shipped_at, status.idle_until), status.last_good
    if newest and newest.at == status.shipped_at:  # it still has all data
        newest = replace(newest, at=complete_until)
    is_overdue = placement is not None and now - max(complete_until, report.stopped_at, policy.since) > _MAX_WAL_WAIT
    failure = (report.failure if is_overdue else None) or (report.base_failure if report.base_attempts > 2 else None)
    is_lasting = status.failure is not None and (is_overdue or now - (status.failing_since or 0) > _MAX_WAL_WAIT)
    failure = failure or (status.failure if is_lasting else None)
    is_current = bool(report.shipped_until) and report.shipped_until >= status.shipped_at  # no other member has taken over
    lost = values.get(keys.LOST_SEGMENTS.of(host, volume, destination)) if host else None
    has_open_gap = (lost and lost.name == report.next_segment) or (report.gap and not report.gap.end)
    if is_current and has_open_gap:
        failure = _gap_failure(failure or report.failure or report.base_failure)
    return RepositoryHealth(
        volume=volume,
        destination=destination,
        newest=newest,
        failure=failure,
        findings=status.findings,
        is_overdue=is_overdue,
        is_archive=True,
        is_following=not (failure or report.failure),
        awaits_base=is_current and not report.base_at,
        past_gap=report.gap if report.gap and report.gap.end else None,
    )


def _gap_failure(cause: Failure | None) -> Failure:
    """Return the failure for a gap that has not ended. A `cause` that has its own remedy is returned unchanged."""
    if cause and cause.reason in (FailureReason.FULL, FailureReason.NOT_OWNER):
        return cause
    detail = "a part of the write-ahead log is lost, so no later time can be restored until a new base backup has finished"
    return Failure(reason=FailureReason.GAP, detail=f"{detail}; {_describe_cause(cause)}" if cause else detail)


def _drill_health(values: KvView, volume: str, policy: BackupPolicy, now: float, *, has_backup: bool) -> DrillHealth:
    records = [values.get(keys.DRILL_RECORDS.of(name)) or DrillRecord() for name in policy.repository_names(volume)]
    dumps, archive = records[0], records[1] if policy.continuous else DrillRecord()
    passed = max((r.passed for r in records if r.passed), key=lambda result: result.at, default=None)
    skipped = (archive if archive.last or archive.skipped else dumps).skipped if policy.is_default_drill else None
    age = now - max([policy.since, *(result.at for result in (passed, skipped) if result)])
    dump_failure = dumps.load_failure if archive.passed and dumps.failure(policy.destinations) else None
    return DrillHealth(
        volume=volume,
        is_scheduled=policy.drill_every is not None,
        passed=passed,
        skipped=skipped,
        failure=archive.failure(policy.destinations) or (None if dump_failure else dumps.failure(policy.destinations)),
        dump_failure=dump_failure,
        is_overdue=has_backup and policy.drill_every is not None and age > _max_age(policy.drill_every, _MIN_DRILL_GRACE),
    )


def _without_policy(values: KvView, volume: str, policies: BackupPolicies) -> VolumeBackups:
    """Report an unreadable policy as a failure, because the volume's host cannot follow it either."""
    failure = Failure(detail="its schedule in Consul is invalid; deploy the services again")
    repositories = tuple(
        RepositoryHealth(volume=volume, destination=name, newest=_status(values, volume, name).last_good, failure=failure)
        for name in policies.destinations
    )
    return VolumeBackups(repositories=repositories, drill=DrillHealth(volume=volume))


def _consul_uploads(values: KvView, destination: str, since: float, now: float) -> RepositoryHealth:
    status = _status(values, CONSUL, destination)
    # A cluster without services uploads nothing, so an attempt without a failure counts as a success.
    succeeded_at = (status.newest.at if status.newest else 0) if status.failure else status.checked_at
    return RepositoryHealth(
        volume=CONSUL,
        destination=destination,
        newest=status.last_good,
        failure=status.failure,
        findings=status.findings,
        is_overdue=now - (succeeded_at or since) > _max_age(_CONSUL_INTERVAL, _MIN_BACKUP_GRACE),
    )


def _status(values: KvView, volume: str, destination: str) -> RepositoryStatus:
    status = values.get(keys.REPOSITORY_STATUS.of(volume, destination)) or RepositoryStatus()
    if (ownership := values.get(keys.OWNERSHIP)) and not ownership.is_owner:
        failure = Failure(reason=FailureReason.NOT_OWNER, detail=f"{ownership.describe()}; see nexus takeover")
        return replace(status, failure=failure, failing_since=None)
    return status


def _max_age(interval: float, min_grace: float) -> float:
    return interval + max(interval / 2, min_grace)


def _state(failure: Failure | None, is_overdue: bool, has_succeeded: bool) -> BackupState:
    if failure:
        return BackupState.READ_ONLY if failure.reason is FailureReason.NOT_OWNER else BackupState.FAILED
    if is_overdue:
        return BackupState.OVERDUE
    return BackupState.OK if has_succeeded else BackupState.PENDING


def _describe_problem(subject: str, last_success: str, failure: Failure | None) -> str:
    if failure is None:
        return f"{subject} is overdue ({last_success})"
    if failure.reason is FailureReason.NOT_OWNER:
        return f"{subject} does not run: {failure.detail}"
    return f"{subject} failed ({last_success}): {_describe_cause(failure)}"


def _describe_cause(failure: Failure) -> str:
    return ": ".join(filter(None, (_REASONS.get(failure.reason), failure.detail))) or failure.reason.value
