"""Read the backup manager's input from Consul, and write its results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ...common.consul import Consul, read_prefixes, set_operation
from ...protocol import keys
from ...protocol.archive import ArchiveReport
from ...protocol.backups import (
    BackupPolicies,
    BackupReport,
    DrillAssignment,
    DrillRecord,
    RepositoryRequest,
    RepositoryStatus,
)
from ...protocol.codec import to_data
from ...protocol.leadership import PrimaryLock
from ...protocol.ledgers import Ledger
from ...protocol.network import ClusterHost
from ...protocol.spec import ServiceSpec
from ...protocol.view import KvView
from ...protocol.volumes import VolumePlacement

_WATCHED = (keys.PRIMARY_LOCK, keys.OWNERSHIP, keys.DESIRED, keys.VOLUMES, keys.BACKUPS)
_INPUTS = (*_WATCHED, keys.ASSIGNMENTS, keys.HOST_REQUESTS, keys.STALE_REPORTS, keys.DRILL_HOLD)
WATCHED_PATHS = tuple(f"/v1/kv/{key}?keys" for key in _WATCHED)


@dataclass(frozen=True, slots=True)
class State:
    """Typed access to the values of one consistent read."""

    values: KvView

    @property
    def policies(self) -> BackupPolicies:
        return self.values.get(keys.BACKUP_POLICIES) or BackupPolicies()

    @property
    def hosts(self) -> Mapping[str, ClusterHost]:
        desired = self.values.get(keys.DESIRED_HOSTS)
        return desired.hosts if desired else {}

    @property
    def services(self) -> Mapping[str, ServiceSpec]:
        desired = self.values.get(keys.DESIRED_SERVICES)
        return desired.services if desired else {}

    @property
    def drills(self) -> dict[tuple[str, str], DrillAssignment]:
        """The assigned drills by host and volume."""
        assigned = self.values.all(keys.DRILL_ASSIGNMENTS)
        return {name.partition("/")[::2]: assignment for name, assignment in assigned.items()}

    def placement(self, volume: str) -> VolumePlacement:
        return self.values.get(keys.VOLUMES.of(volume)) or VolumePlacement()

    def report(self, volume: str) -> BackupReport:
        """Return the report of the worker that holds the volume."""
        return self.values.get(keys.BACKUP_REPORTS.of(self.placement(volume).host, volume)) or BackupReport()

    def archive_report(self, volume: str, destination: str) -> ArchiveReport:
        """Return the archive report for one destination, from the worker that holds the volume."""
        key = keys.ARCHIVE_REPORTS.of(self.placement(volume).host, volume, destination)
        return self.values.get(key) or ArchiveReport()

    def status(self, volume: str, destination: str) -> RepositoryStatus:
        return self.values.get(keys.REPOSITORY_STATUS.of(volume, destination)) or RepositoryStatus()

    def request(self, volume: str, destination: str) -> RepositoryRequest | None:
        return self.values.get(keys.REPOSITORY_REQUESTS.of(volume, destination))

    def drill_record(self, volume: str) -> DrillRecord:
        return self.values.get(keys.DRILL_RECORDS.of(volume)) or DrillRecord()


class Store:
    """One thread's access to Consul. All methods raise ConsulError."""

    def __init__(self, consul: Consul, host: str) -> None:
        self._consul, self._host = consul.clone(), host
        self.lock = PrimaryLock(host=host, epoch=0)  # as of the last `fetch` that returned a state
        self._values = KvView()

    def fetch(self) -> State | None:
        """Read the state. Return None unless this host is the primary, and the cluster is the owner and has policies."""
        lock = read_prefixes(self._consul, keys.PRIMARY_LOCK, consistent=True).primary()
        if lock is None or lock.host != self._host:
            return None
        self.lock, self._values = lock, read_prefixes(self._consul, *_INPUTS, consistent=True, previous=self._values)
        if not self._values.ownership().is_owner:
            return None
        return State(self._values) if self._values.get(keys.BACKUP_POLICIES) else None

    def alive_hosts(self) -> set[str]:
        checks = self._consul.get("/v1/health/state/passing?consistent")[1] or ()
        return {check["Node"] for check in checks if check["CheckID"] == "serfHealth"}

    def ledger(self, volume: str, destination: str) -> Ledger | None:
        key = keys.REPOSITORY_LEDGERS.of(volume, destination)
        return read_prefixes(self._consul, key, consistent=True).get(key)

    def interrupted_prunes(self, destination: str) -> list[str]:
        """Return the volumes whose repository this host has started to prune, without recording the end."""
        ledgers = read_prefixes(self._consul, keys.REPOSITORY_LEDGERS, consistent=True).all(keys.REPOSITORY_LEDGERS)
        own = (name.partition("/") for name, ledger in ledgers.items() if ledger.locked_by == self._host)
        return [volume for volume, _, target in own if target == destination]

    def write(self, changes: Mapping[str, object]) -> None:
        """Write up to 63 messages atomically, if this host is still the primary. None deletes a key."""
        fence = {"Verb": "check-session", "Key": keys.PRIMARY_LOCK, "Session": self.lock.session}
        operations = [
            {"Verb": "delete", "Key": key} if message is None else set_operation(key, to_data(message))
            for key, message in changes.items()
        ]
        self._consul.transact([fence, *operations])
