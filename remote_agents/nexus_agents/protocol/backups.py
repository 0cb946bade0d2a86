"""Define backups: where they go, who may open a repository, and what workers and managers report about them.

Each destination has one restic repository per volume, one per database's `archive`, and one for Consul's snapshots. Times
are Unix seconds, durations are seconds and sizes are bytes. Messages that contain secrets are never stored in Consul.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from .applications import DEFAULT_APP
from .codec import LENIENT, OPTIONAL, TIMESTAMP, StrEnum, TracksRejected, short_text, wire
from .spec import ServiceSpec

# On mesh addresses. They are below 1024, so that no local user can listen in place of a stopped server.
KEY_SERVICE_PORT = 870
APPEND_PORT = 871  # rest-server for workers: append-only, with one login per repository
ADMIN_PORT = 872  # rest-server for managers: the same directory, with deletion

ADMIN_USER = "manager"
CONSUL = "_consul"  # in place of a volume's name for Consul's snapshots; no volume can have this name
ARCHIVE_PREFIX = "wal-"  # of the directory of an archive
STATE_TAG = "cluster-state"  # the tag and file name of the cluster's encrypted state, in the repository of CONSUL
CONSUL_FILE = "consul.snap"  # the only file in a snapshot of the kind CONSUL
DUMP_FILE = "dump"  # the only file in a snapshot of the kind DUMP
VOLATILE_TAG = "volatile"  # marks a backup whose shrinking does not indicate a loss of data
INCOMPLETE_TAG = "incomplete"  # of a snapshot from which a repair has removed damaged data
CLOCK_TOLERANCE = 300.0  # how far the clocks of two hosts may differ

_TEXT = wire(omit=True, lenient=True, clean=short_text)
_ENTRIES = wire(lenient=True, skip_invalid=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Key:
    """A key pair for S3-compatible storage. Secret."""

    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """An entry of `backups` in hosts.yml: either `address`, or `s3` with `key`. Secret."""

    address: str = field(default="", metadata=OPTIONAL)  # of the repository host, in the mesh
    append_port: int = field(default=APPEND_PORT, metadata=OPTIONAL)
    admin_port: int = field(default=ADMIN_PORT, metadata=OPTIONAL)
    s3: str = field(default="", metadata=OPTIONAL)  # https://ENDPOINT/BUCKET or https://ENDPOINT/BUCKET/PREFIX
    region: str = field(default="", metadata=OPTIONAL)
    key: S3Key | None = field(default=None, metadata=OPTIONAL)
    worker_key: S3Key | None = field(default=None, metadata=OPTIONAL)  # without it, workers use `key`


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """Everything that restic needs to open one repository. Only `password` and `login` are secret."""

    destination: str
    url: str  # in restic's syntax
    password: str = field(repr=False)
    login: Mapping[str, str] = field(default_factory=dict, repr=False)  # the storage's environment variables

    def environment(self) -> dict[str, str]:
        """Return restic's environment variables."""
        return {**self.login, "RESTIC_REPOSITORY": self.url, "RESTIC_PASSWORD": self.password}


def archive_name(volume: str) -> str:
    """Return what takes the place of a volume's name for its continuous archive. Like CONSUL, it is no valid name."""
    return f"_{ARCHIVE_PREFIX}{volume}"


def volume_of(name: str) -> str:
    """Return the volume of an `archive_name`. Any other name stays as it is."""
    return name.removeprefix(archive_name(""))


def repository_name(volume: str) -> str:
    """Return the directory of a volume, an `archive_name` or CONSUL in a destination. It is also its rest-server user."""
    # The prefix is required: rest-server would take a volume named `data` or `keys` for a part of a repository.
    return volume[1:] if volume.startswith("_") else f"volume-{volume}"


def _derive(master_key: str, *purpose: str) -> str:
    """Return 64 hex digits. Existing repositories depend on the result, so it must never change."""
    return hmac.new(master_key.encode(), "/".join(purpose).encode(), "sha256").hexdigest()


def repository_password(master_key: str, volume: str) -> str:
    """Return the password of a volume's repositories and archives. It does not depend on the destination."""
    return _derive(master_key, "repository", repository_name(volume_of(volume)))


def server_key(master_key: str, address: str) -> str:
    """Return the key with which the repository host at a mesh `address` checks logins. It decrypts nothing."""
    return _derive(master_key, "login", address)


def login_password(key: str, user: str) -> str:
    """Return the password that the repository host with this `server_key` expects from `user`."""
    return _derive(key, user)


def server_password(master_key: str, address: str, user: str) -> str:
    """Return the rest-server password of ADMIN_USER or a `repository_name`.

    A repository host sees the passwords that clients send, so they are valid only at its own mesh `address`.
    """
    return login_password(server_key(master_key, address), user)


def key_service_token(consul_token: str) -> str:
    """Return what a worker sends to the key service. It is derived from its `backup` token, and rotates with it."""
    return _derive(consul_token, "key-service")


@dataclass(frozen=True, slots=True, kw_only=True)
class Keyring:
    """What opens every repository. Secret: only the operator and the managers have it."""

    master_key: str = field(repr=False)
    destinations: Mapping[str, Destination]

    def credentials(self, destination: str, volume: str, *, admin: bool = False) -> Credentials:
        """Return the credentials for one repository. Those for an `admin` can delete, and must never reach a worker.

        Raises:
            KeyError: The destination is unknown.
        """
        target, name = self.destinations[destination], repository_name(volume)
        if target.key:
            key = target.key if admin else target.worker_key or target.key
            url = f"s3:{target.s3.rstrip('/')}/{name}"
            login = {"AWS_ACCESS_KEY_ID": key.access_key, "AWS_SECRET_ACCESS_KEY": key.secret_key}
            if target.region:
                login["AWS_DEFAULT_REGION"] = target.region
        else:
            user, port = (ADMIN_USER, target.admin_port) if admin else (name, target.append_port)
            url = f"rest:http://{target.address}:{port}/{name}/"
            password = server_password(self.master_key, target.address, user)
            login = {"RESTIC_REST_USERNAME": user, "RESTIC_REST_PASSWORD": password}
        return Credentials(
            destination=destination, url=url, password=repository_password(self.master_key, volume), login=login
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagerSecrets:
    """The file that `ManagerSettings.secrets` names."""

    keyring: Keyring
    worker_tokens: Mapping[str, str] = field(repr=False)  # host -> its `key_service_token`


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagerSettings:
    """The settings of the `backup-manager` agent, in addition to the path of its `token`."""

    host: str
    address: str  # in the mesh
    secrets: str  # the path of the `ManagerSecrets`
    snapshot_token: str  # the path of the token that may take Consul snapshots
    restic: str = "/usr/local/lib/nexus/restic"
    cache: str = "/var/cache/nexus-backup-manager"
    sealed_state: str = field(default="/var/cache/nexus-backup-manager/sealed/cluster-state", metadata=OPTIONAL)
    consul: str = field(default="/run/consul/http.sock", metadata=OPTIONAL)
    port: int = KEY_SERVICE_PORT


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """The settings of a repository host's `backup-server` agent. Its `token` file contains the `server_key`."""

    address: str  # in the mesh
    managers: tuple[str, ...]  # their mesh addresses
    path: str
    max_size: int | None = None
    rest_server: str = "/usr/local/lib/nexus/rest-server"
    runtime: str = "/run/nexus-backup-server"
    append_port: int = APPEND_PORT
    admin_port: int = ADMIN_PORT


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    """The settings of a worker's backups and drills, in addition to those with which every agent reaches Consul."""

    host: str
    managers: tuple[str, ...]  # their mesh addresses
    restic: str = "/usr/local/lib/nexus/restic"
    port: int = KEY_SERVICE_PORT


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupPolicy:
    """How a volume is backed up: with the `dump` command if there is one, else `live`, else during a short stop."""

    service: str  # runs the dump, and is copied for a drill; a group's name stands for its members
    every: float
    keep: float
    destinations: tuple[str, ...]  # never empty
    app: str = field(default=DEFAULT_APP, metadata=OPTIONAL)
    to_all: bool = field(default=False, metadata=OPTIONAL)  # `destinations` follows the repositories in hosts.yml
    dump: tuple[str, ...] = field(default=(), metadata=OPTIONAL)  # the service's `backup` command
    load: tuple[str, ...] = field(default=(), metadata=OPTIONAL)  # the service's `restore` command
    dump_only: bool = field(default=False, metadata=OPTIONAL)  # the files of a stopped member may be outdated
    live: bool = field(default=False, metadata=OPTIONAL)
    is_volatile: bool = field(default=False, metadata=OPTIONAL)  # a queue, which may be empty at any time
    drill_every: float | None = field(default=None, metadata=OPTIONAL)
    is_default_drill: bool = field(default=False, metadata=OPTIONAL)  # it is skipped if the copy does not fit
    limit_kib: int | None = field(default=None, metadata=OPTIONAL)  # the upload rate per second
    continuous: float = field(default=0, metadata=OPTIONAL)  # the period that its `archive` covers; 0 if it has none
    since: float = field(default=0, compare=False, metadata=OPTIONAL)  # when its repositories or drills last changed

    def repository_names(self, volume: str) -> tuple[str, ...]:
        """Return the volume's name, and its `archive_name` if it has an archive."""
        return (volume, archive_name(volume)) if self.continuous else (volume,)


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupPolicies(TracksRejected):
    """The operator writes it to `keys.BACKUP_POLICIES` while hosts.yml has `backups`, even if no volume opts in."""

    destinations: tuple[str, ...] = ()
    locations: Mapping[str, str] = field(default_factory=dict, metadata=OPTIONAL)  # destination -> HOST:PATH or URL
    volumes: Mapping[str, BackupPolicy] = field(default_factory=dict, metadata=wire(skip_invalid=True))
    since: float = field(default=0, compare=False, metadata=OPTIONAL)  # when the destinations last changed


class SnapshotKind(StrEnum):
    """What a snapshot contains."""

    FILES = "files"
    DUMP = "dump"
    CONSUL = "consul"
    BASE = "base"  # in an archive; with a later time, it stands for a recovery point
    WAL = "wal"

    @property
    def tag(self) -> str:
        return f"kind={self.value}"


def tag_value(tags: Iterable[str], name: str) -> str:
    """Return the value of the restic tag `name=value`, or an empty string."""
    return next((tag.partition("=")[2] for tag in tags if tag.startswith(f"{name}=")), "")


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotInfo:
    """A restic snapshot. Its writer chose everything but the `id`."""

    id: str = field(metadata=wire(clean=short_text))  # 64 hex digits
    at: float = field(metadata=TIMESTAMP)  # the time of its data
    # None: it has no `SnapshotKind.tag`, like the first pass before a short stop. It is no backup and is never restored.
    kind: SnapshotKind | None = field(default=None, metadata=LENIENT)
    host: str = field(default="", metadata=_TEXT)
    size: int = 0  # when restored
    tags: tuple[str, ...] = field(default=(), metadata=OPTIONAL)

    @property
    def is_incomplete(self) -> bool:
        return INCOMPLETE_TAG in self.tags


def repository_of(volume: str, snapshot: SnapshotInfo) -> str:
    """Return the volume's name, or its `archive_name` for a recovery point."""
    return archive_name(volume) if snapshot.kind is SnapshotKind.BASE else volume


class FailureReason(StrEnum):
    """Why a backup, a drill or the maintenance of a repository failed."""

    UNREACHABLE = "unreachable"
    FULL = "full"
    DENIED = "denied"  # the storage rejected the login
    WRONG_KEY = "wrong-key"
    MISSING = "missing"  # the repository does not exist
    NO_BUCKET = "no-bucket"  # unlike MISSING, this does not show that there are no backups: the URL may be wrong
    LOCKED = "locked"
    DAMAGED = "damaged"
    LOST = "lost"  # snapshots have disappeared from the repository
    GAP = "gap"  # an archive lacks WAL that no longer exists, and needs a new base
    NO_KEY = "no-key"  # no manager granted the credentials
    NOT_OWNER = "not-owner"  # see `ownership`
    DUMP_FAILED = "dump-failed"
    INCOMPLETE = "incomplete"  # some files were unreadable
    INTERRUPTED = "interrupted"
    LOAD_FAILED = "load-failed"
    CHECK_FAILED = "check-failed"
    UNSUITABLE = "unsuitable"  # a base backup is from another architecture, major version or C library
    DURING_DROP = "during-drop"  # the requested time is between the start and the commit of a DROP DATABASE
    NO_SPACE = "no-space"  # on the host that restores
    NO_MEMORY = "no-memory"  # for the isolated copy of a drill
    CANCELLED = "cancelled"  # a drill gave way to a deploy or a restore
    OTHER = "other"

    @property
    def is_shortage(self) -> bool:
        """Whether a copy did not fit, which shows nothing about the backup."""
        return self in (FailureReason.NO_SPACE, FailureReason.NO_MEMORY)


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A reason, with details for display."""

    reason: FailureReason = field(default=FailureReason.OTHER, metadata=LENIENT)
    detail: str = field(default="", metadata=_TEXT)
    restorable_at: float = field(default=0, metadata=OPTIONAL)  # for DURING_DROP, the last time before the DROP, or 0


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupResult:
    """The last attempt to back up a volume to one destination."""

    at: float = field(metadata=TIMESTAMP)  # when it started
    duration: float = 0
    failure: Failure | None = field(default=None, metadata=OPTIONAL)
    snapshot: SnapshotInfo | None = field(default=None, metadata=OPTIONAL)  # of the last success, also after a failure
    added: int = field(default=0, metadata=OPTIONAL)  # uploaded
    stopped_for: float = field(default=0, metadata=OPTIONAL)  # the outage of a short stop, including the restart
    # The placement's when the attempt began. After another restore, the newest backup has the data that was replaced.
    restore_id: str = field(default="", metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupReport:
    """A worker writes it to `keys.BACKUP_REPORTS`. It counts only while the worker holds the volume."""

    results: Mapping[str, BackupResult] = field(default_factory=dict, metadata=_ENTRIES)  # by destination
    running_since: float | None = field(default=None, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillAssignment:
    """The primary writes it to `keys.DRILL_ASSIGNMENTS`, and deletes it after the result or the `deadline`."""

    id: str
    at: float = field(metadata=TIMESTAMP)
    deadline: float = field(metadata=TIMESTAMP)
    spec: ServiceSpec
    destination: str
    snapshot: SnapshotInfo
    own_host: bool = field(default=False, metadata=OPTIONAL)  # no other worker can run the service


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseContents:
    """What a drill counted in all databases of a restored PostgreSQL server."""

    tables: int
    rows: int

    def describe(self) -> str:
        tables = "table" if self.tables == 1 else "tables"
        rows = "row" if self.rows == 1 else "rows"
        return f"{self.tables:,} {tables}, {self.rows:,} {rows}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillResult:
    """A worker writes it to `keys.DRILL_REPORTS`. It counts only if it has the `id` of the worker's assignment."""

    id: str = field(default="", metadata=_TEXT)  # empty for a manual drill
    host: str = field(metadata=wire(clean=short_text))
    at: float = field(metadata=TIMESTAMP)  # when it started
    duration: float = 0
    destination: str = field(default="", metadata=_TEXT)
    snapshot: SnapshotInfo | None = field(default=None, metadata=OPTIONAL)
    failure: Failure | None = field(default=None, metadata=OPTIONAL)
    own_host: bool = field(default=False, metadata=OPTIONAL)
    contents: DatabaseContents | None = field(default=None, metadata=OPTIONAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillRecord:
    """The drills of a volume or an archive, under `keys.DRILL_RECORDS`. The operator records the manual ones."""

    last: DrillResult | None = None
    passed: DrillResult | None = None  # the last proven restore
    # By destination, the first failure since the last pass there. A pass in another destination proves nothing about it.
    failed: Mapping[str, DrillResult] = field(default_factory=dict, metadata=OPTIONAL)
    # Since `last`. Neither is a failure or a proof.
    skipped: DrillResult | None = field(default=None, metadata=OPTIONAL)  # a default drill whose copy did not fit
    cancelled_at: float = field(default=0, metadata=OPTIONAL)

    def with_result(self, result: DrillResult) -> DrillRecord:
        if result.failure:
            return DrillRecord(last=result, passed=self.passed, failed={result.destination: result, **self.failed})
        return DrillRecord(last=result, passed=result, failed=self.without_failures([result.destination]).failed)

    @property
    def load_failure(self) -> Failure | None:
        """Why the dumps do not load, if that is the only failure. A recovery from the archive does not depend on it."""
        failures = [result.failure for result in self.failed.values() if result.failure]
        return failures[0] if failures and all(f.reason is FailureReason.LOAD_FAILED for f in failures) else None

    def without_failures(self, destinations: Collection[str]) -> DrillRecord:
        failed = {name: result for name, result in self.failed.items() if name not in destinations}
        return replace(self, failed=failed)

    def failure(self, destinations: Collection[str]) -> Failure | None:
        """Return a failure in these destinations that no pass has followed and no operator has accepted."""
        names = [name for name in destinations if name in self.failed]
        if self.last and self.last.destination in names:
            return self.last.failure
        return self.failed[names[0]].failure if names else None


class FindingKind(StrEnum):
    """What is wrong with the contents of a repository."""

    DAMAGED = "damaged"  # `detail` is restic's error
    SHRUNK = "shrunk"  # from `total` to `count` bytes
    LOST = "lost"  # `count` backups have disappeared
    PRUNE_HELD = "prune-held"  # a prune would delete `count` of `total` backups


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A problem that later backups do not clear. It stays open until it is repaired or accepted."""

    kind: FindingKind
    at: float  # when it was found; for SHRUNK, the time of the smaller backup
    count: int = field(default=0, metadata=OPTIONAL)
    total: int = field(default=0, metadata=OPTIONAL)
    detail: str = field(default="", metadata=_TEXT)
    retained: tuple[SnapshotInfo, ...] = field(default=(), metadata=OPTIONAL)  # from before; the last good one is first


class RepositoryAction(StrEnum):
    """What an operator requests from the primary."""

    CHECK = "check"  # read all data
    REPAIR_DATA = "repair-data"  # remove damaged data, so that the next backup uploads it again
    REPAIR_SNAPSHOTS = "repair-snapshots"  # reduce the backups that still lack data to what is intact
    ACCEPT = "accept"
    RESTORED = "restored"  # close a shrink once the data is back; it gets no answer


@dataclass(frozen=True, slots=True, kw_only=True)
class RepositoryRequest:
    """The operator writes it to `keys.REPOSITORY_REQUESTS`. The primary answers in the `RepositoryStatus`."""

    id: str
    action: RepositoryAction
    findings: tuple[Finding, ...] = ()  # those that the operator has seen


@dataclass(frozen=True, slots=True, kw_only=True)
class RepositoryStatus:
    """What the primary has observed in a repository, under `keys.REPOSITORY_STATUS`."""

    checked_at: float = field(default=0, metadata=TIMESTAMP)  # the last attempt; they are at most an hour apart
    newest: SnapshotInfo | None = None  # the last complete backup; a failure does not clear it
    count: int = 0  # of backups
    shipped_at: float = field(default=0, metadata=OPTIONAL)  # as in `ArchiveContents`; `newest` is then a recovery point
    idle_until: float = field(default=0, metadata=OPTIONAL)  # from an `ArchiveReport` whose last batch the primary has seen
    failure: Failure | None = field(default=None, metadata=OPTIONAL)
    failing_since: float | None = field(default=None, metadata=OPTIONAL)
    findings: tuple[Finding, ...] = field(default=(), metadata=OPTIONAL)  # at most one of each kind
    incomplete: int = field(default=0, metadata=OPTIONAL)  # how many of the backups
    size_baseline: float = field(default=0, metadata=OPTIONAL)  # for `find_shrinks`
    last_request_id: str = field(default="", metadata=OPTIONAL)  # the ID of the last finished `RepositoryRequest`
    request_failure: Failure | None = field(default=None, metadata=OPTIONAL)

    def finding(self, kind: FindingKind) -> Finding | None:
        return next((finding for finding in self.findings if finding.kind is kind), None)

    @property
    def last_good(self) -> SnapshotInfo | None:
        """The newest backup that no finding casts doubt on. Backups share data, so damage can affect any of them."""
        if self.finding(FindingKind.DAMAGED):
            return None
        shrunk = self.finding(FindingKind.SHRUNK)
        return next(iter(shrunk.retained), None) if shrunk else self.newest
