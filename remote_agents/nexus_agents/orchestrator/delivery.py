"""Write each host's `HostNeeds`, and let placement and rollouts account for the artifacts that workers still lack."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from ..common.consul import Consul, ConsulError, read_prefixes, set_operation
from ..common.notify import log
from ..common.runtime import Thread, now, sleep, wall_time
from ..common.watch import KeyWatch
from ..protocol import keys, naming
from ..protocol.codec import to_data
from ..protocol.delivery import (
    CATALOG_INPUTS,
    Artifact,
    ArtifactKind,
    Catalog,
    Cause,
    DeliveryReport,
    HostNeeds,
    Need,
    NeededArtifact,
    list_needs,
    list_standby_pulls,
    parse_catalog,
)
from ..protocol.delivery_health import Gap, find_gaps
from ..protocol.network import ClusterHost
from ..protocol.reports import InstanceState, WaitReason
from ..protocol.rollouts import running_spec
from ..protocol.view import KvView
from .election.lock import FencedLock, NotPrimaryError
from .placement.model import InstanceReports

# All in seconds.
SYNC_INTERVAL = 1.0
RESYNC_INTERVAL = 10.0  # for the inputs that the primary does not follow: routes, logins, standbys and rollback versions
FAILING_FETCH_TIMEOUT = 60.0  # for which an instance may wait while its host's attempts fail
Lacking = Mapping[tuple[str, str], bool]  # (service, worker that lacks the running version) -> whether it is fetching it


def list_running_needs(catalog: Catalog, hosts: Mapping[str, ClusterHost]) -> list[Need]:
    """Return the needs for artifacts that exist. After a revert, the version that runs is the current one."""
    specs = {name: running_spec(spec, catalog.versions.rollouts.get(name)) for name, spec in catalog.desired.items()}
    needs = list_needs(catalog, hosts)
    if specs != catalog.desired:
        running = set(list_needs(replace(catalog, desired=specs), hosts))
        needs = [replace(need, is_current=replace(need, is_current=True) in running) for need in needs]
    pulls = list_standby_pulls(replace(catalog, desired=specs), hosts)  # last, because they may need a login
    return [need for need in (*needs, *pulls) if need.artifact.build]


def plan_records(
    needs: Sequence[Need], hosts: Mapping[str, ClusterHost], stored: Mapping[str, HostNeeds], epoch: int, unix_now: float
) -> dict[str, HostNeeds]:
    """Return the record of each host that needs anything. Artifacts in the `stored` records retain their tickets."""
    tickets = {entry.artifact: entry.ticket for record in stored.values() for entry in record.artifacts}
    listed_at = {(host, entry.artifact): entry.since for host, record in stored.items() for entry in record.artifacts}
    by_artifact: dict[Artifact, dict[str, Need]] = {}
    for need in sorted(needs, key=lambda need: not need.is_current):
        by_artifact.setdefault(need.artifact, {}).setdefault(need.host, need)
    entries: dict[str, list[NeededArtifact]] = {}
    for artifact, by_host in by_artifact.items():
        has_peers = artifact.kind is not ArtifactKind.FILE and not artifact.is_from_registry
        ticket = (tickets.get(artifact) or secrets.token_hex(16)) if has_peers else ""
        ring = sorted(by_host)  # each host starts with its successor, so that they do not all load one origin
        for position, host in enumerate(ring):
            need = by_host[host]
            entry = NeededArtifact(
                artifact=need.artifact,
                is_current=need.is_current,
                since=listed_at.get((host, artifact), float(round(unix_now))),
                peers=(*ring[position + 1 :], *ring[:position]) if has_peers else (),
                ticket=ticket,
            )
            entries.setdefault(host, []).append(entry)
    managers = tuple(sorted(name for name, host in hosts.items() if "manager" in host.roles))
    addresses = {name: host.address for name, host in hosts.items()}
    return {
        host: HostNeeds(epoch=epoch, artifacts=tuple(listed), managers=managers, addresses=addresses)
        for host, listed in entries.items()
    }


def find_lacking(needs: Sequence[Need], gaps: Sequence[Gap]) -> Lacking:
    """Return the services that each worker cannot start, whether or not they are assigned to it."""
    causes = {(gap.host, gap.artifact): gap.cause for gap in gaps}
    lacking: dict[tuple[str, str], bool] = {}
    for need in needs:
        if need.is_current and need.artifact.is_for_worker and (cause := causes.get((need.host, need.artifact))):
            key = need.service, need.host
            lacking[key] = lacking.get(key, True) and cause is Cause.FETCHING
    return lacking


class NeedsPublisher(Thread):
    """The thread that maintains the records while this host is the primary, so that they never delay a cycle.

    Args:
        trigger: Returns a value that changes when the records may have to.
        on_lacking: Receives what the workers lack, after each comparison.
    """

    def __init__(
        self, consul: Consul, lock: FencedLock, trigger: Callable[[], object], on_lacking: Callable[[Lacking], None]
    ) -> None:
        super().__init__(name="needs publisher", daemon=True)
        self._consul, self._lock, self._trigger, self._on_lacking = consul.clone(), lock, trigger, on_lacking
        self._reports, self._values = KvView(), KvView()
        self._inputs: Mapping[str, bytes] = {}
        self._needs: Sequence[Need] = ()
        self._records: Mapping[str, HostNeeds] = {}

    def run(self) -> None:
        KeyWatch(self._consul, keys.DELIVERY_REPORTS, self._on_reports).start()
        synced, synced_at, compared = None, float("-inf"), None
        while True:
            sleep(SYNC_INTERVAL)
            if not self._lock.held:
                continue
            trigger = self._lock.epoch, self._trigger()
            if trigger != synced or now() - synced_at >= RESYNC_INTERVAL:
                synced, synced_at, compared = trigger, now(), None
                try:
                    self.sync()
                except (ConsulError, NotPrimaryError) as error:
                    log(f"cannot list the artifacts that hosts need: {error}")
            if compared is not self._reports:
                compared = self._reports
                self._on_lacking(self._find_lacking(compared.all(keys.DELIVERY_REPORTS)))

    def _on_reports(self, values: KvView) -> None:
        self._reports = values

    def sync(self) -> None:
        """Write the records that differ from a consistent read. Raises ConsulError or NotPrimaryError."""
        prefixes = (*CATALOG_INPUTS, keys.STANDBY_RECORDS, keys.DESIRED_HOSTS, keys.DELIVERY_NEEDS, keys.EPOCH)
        values = self._values = read_prefixes(self._consul, *prefixes, consistent=True, previous=self._values)
        if (inputs := values.raw) == self._inputs:
            return
        catalog, inventory = parse_catalog(values), values.get(keys.DESIRED_HOSTS)
        if catalog is None or inventory is None:
            return
        hosts = inventory.hosts if len(inventory.hosts) > 1 else {}  # a single host cannot miss a deploy
        stored = values.all(keys.DELIVERY_NEEDS)
        self._needs = list_running_needs(catalog, hosts)
        self._records = plan_records(self._needs, hosts, stored, self._lock.epoch, wall_time())
        for host in sorted({*self._records, *values.keys_of(keys.DELIVERY_NEEDS)}):
            key, record = keys.DELIVERY_NEEDS.of(host), to_data(self._records.get(host))
            if record is None or record != to_data(stored.get(host)):
                operation = set_operation(key, record) if record else {"Verb": "delete", "Key": key}
                self._consul.transact([*self._lock.fence(), operation])
                inputs = {}  # compare again, even if a restore brings back exactly these values
        self._inputs = inputs

    def _find_lacking(self, reports: Mapping[str, DeliveryReport]) -> Lacking:
        return find_lacking(self._needs, find_gaps(self._records, reports, self._lock.epoch, wall_time()))


class ArtifactWaits:
    """Treats an instance whose host is fetching its version like one whose image is being pulled, which is no failure."""

    def __init__(self) -> None:
        self.lacking: Lacking = {}
        self._failing_since: dict[tuple[str, str], float] = {}  # by (instance, host)

    def set_lacking(self, lacking: Lacking) -> None:
        """Called by the `NeedsPublisher`'s thread."""
        self.lacking = lacking

    def as_pulling(self, reports: InstanceReports, now: float) -> InstanceReports:
        """Return the reports with these instances in the state PULLING. `now` is monotonic, in seconds."""
        lacking, before, self._failing_since = self.lacking, self._failing_since, {}
        result = {host: dict(on_host) for host, on_host in reports.items()}
        for host, on_host in reports.items():
            for name, report in on_host.items():
                is_fetching = lacking.get((naming.service_of(name), host))
                if is_fetching is None or report.wait_reason is not WaitReason.MISSING_VERSION:
                    continue
                since = self._failing_since[name, host] = now if is_fetching else before.get((name, host), now)
                if now - since < FAILING_FETCH_TIMEOUT:
                    result[host][name] = replace(report, state=InstanceState.PULLING, wait_reason=None)
        return result
