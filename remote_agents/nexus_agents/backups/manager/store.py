"""Read the backup manager's input from Consul, and write its results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ...common.consul import Consul, KvSnapshot, read_values, set_operation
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
from ...protocol.network import ClusterHost, DesiredHosts
from ...protocol.spec import DesiredServices, ServiceSpec
from ...protocol.volumes import VolumePlacement
from .retention import Ledger

_WATCHED = (keys.PRIMARY_LOCK, keys.OWNERSHIP, keys.DESIRED, keys.VOLUMES, keys.BACKUPS)
_INPUTS = (*_WATCHED, keys.ASSIGNMENTS, keys.HOST_REQUESTS, keys.STALE_REPORTS, keys.DRILL_HOLD)
WATCHED_PATHS = tuple(f"/v1/kv/{key}?keys" for key in _WATCHED)


@dataclass(frozen=True, slots=True)
class State:
    """Typed access to the values of one consistent read."""

    values: KvSnapshot

    @property
    def policies(self) -> BackupPolicies:
        return self.values.get(BackupPolicies, keys.BACKUP_POLICIES) or BackupPolicies()

    @property
    def hosts(self) -> Mapping[str, ClusterHost]:
        desired = self.values.get(DesiredHosts, keys.DESIRED_HOSTS)
        return desired.hosts if desired else {}

    @property
    def services(self) -> Mapping[str, ServiceSpec]:
        desired = self.values.get(DesiredServices, keys.DESIRED_SERVICES)
        return desired.services if desired else {}

    @property
    def drills(self) -> dict[tuple[str, str], DrillAssignment]:
        """The assigned drills by host and volume."""
        assigned = self.values.below(DrillAssignment, keys.DRILL_ASSIGNMENTS)
        return {name.partition("/")[::2]: assignment for name, assignment in assigned.items()}

    def placement(self, volume: str) -> VolumePlacement:
        return self.values.get(VolumePlacement, keys.volume_key(volume)) or VolumePlacement()

    def report(self, volume: str) -> BackupReport:
        """Return the report of the worker that holds the volume."""
        return self.values.get(BackupReport, keys.backup_report_key(self.placement(volume).host, volume)) or BackupReport()

    def archive_report(self, volume: str, destination: str) -> ArchiveReport:
        """Return the archive report for one destination, from the worker that holds the volume."""
        key = keys.archive_report_key(self.placement(volume).host, volume, destination)
        return self.values.get(ArchiveReport, key) or ArchiveReport()

    def status(self, volume: str, destination: str) -> RepositoryStatus:
        return self.values.get(RepositoryStatus, keys.repository_status_key(volume, destination)) or RepositoryStatus()

    def request(self, volume: str, destination: str) -> RepositoryRequest | None:
        return self.values.get(RepositoryRequest, keys.repository_request_key(volume, destination))

    def drill_record(self, volume: str) -> DrillRecord:
        return self.values.get(DrillRecord, keys.drill_record_key(volume)) or DrillRecord()


class Store:
    """One thread's access to Consul. All methods raise ConsulError."""

    def __init__(self, consul: Consul, host: str) -> None:
        self._consul, self._host = consul.clone(), host
        self.lock = PrimaryLock(host=host, epoch=0)  # as of the last `fetch` that returned a state
        self._values = KvSnapshot()

    def fetch(self) -> State | None:
        """Read the state. Return None unless this host is the primary, and the cluster is the owner and has policies."""
        lock = read_values(self._consul, keys.PRIMARY_LOCK).primary()
        if lock is None or lock.host != self._host:
            return None
        self.lock, self._values = lock, read_values(self._consul, *_INPUTS, previous=self._values)
        if not self._values.ownership().is_owner:
            return None
        return State(self._values) if self._values.get(BackupPolicies, keys.BACKUP_POLICIES) else None

    def alive_hosts(self) -> set[str]:
        checks = self._consul.get("/v1/health/state/passing?consistent")[1] or ()
        return {check["Node"] for check in checks if check["CheckID"] == "serfHealth"}

    def ledger(self, volume: str, destination: str) -> Ledger | None:
        key = keys.repository_ledger_key(volume, destination)
        return read_values(self._consul, key).get(Ledger, key)

    def interrupted_prunes(self, destination: str) -> list[str]:
        """Return the volumes whose repository this host has started to prune, without recording the end."""
        ledgers = read_values(self._consul, keys.REPOSITORY_LEDGERS).below(Ledger, keys.REPOSITORY_LEDGERS)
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
