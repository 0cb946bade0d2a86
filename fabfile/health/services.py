"""Evaluate the health of services and jobs from the assignments, the workers' reports and Consul's gossip checks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, TypeVar

from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment, PlacementFailure, ReleaseRecord, ReleaseState
from nexus_agents.protocol.capacity import Shortage
from nexus_agents.protocol.codec import to_data, try_from_data, valid_entries
from nexus_agents.protocol.dns import DnsStatus
from nexus_agents.protocol.hosts import HostRequestStatus
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.ownership import ORIGINAL, Ownership
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WaitReason, WorkerReport
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.service_health import (
    AssignedInstance,
    ServiceVerdict,
    as_count,
    assigned_instances,
    desired_count,
    evaluate_service,
)
from nexus_agents.protocol.spec import DesiredServices, ServiceSpec
from nexus_agents.protocol.volumes import AnonymousVolumes, VolumePlacement

from ..common.formatting import join_truncated, sanitize_line, with_count
from ..consul_client.kv import KvEntry, json_by_key
from .capacity import Workload
from .jobs import JobHealth, parse_jobs
from .maintenance import DrainedHost, parse_drained_hosts, parse_drill_hold, parse_pauses
from .network import NetworkHealth, parse_network_health
from .updates import Update, parse_updates

T = TypeVar("T")
KV_PREFIXES = (
    keys.DESIRED,
    keys.ASSIGNMENTS,
    keys.REPORTS,
    keys.REPLICA_COUNTS,
    keys.PLACEMENT_FAILURES,
    keys.BLOCKED_SERVICES,
    keys.SHORTAGES,
    keys.VOLUMES,
    keys.PRIMARY_LOCK,
    keys.EPOCH,
    keys.RELEASES,
    keys.RESTART_REQUESTS,
    keys.ROLLOUTS,
    keys.APPROVED_VERSIONS,
    keys.JOBS,
    keys.HOST_REQUESTS,
    keys.HOST_REQUEST_STATUS,
    keys.DRILL_HOLD,
    keys.ANONYMOUS_VOLUMES,
    keys.STALE_REPORTS,
    keys.NETWORK,
    keys.CONFIRMATIONS,
    keys.DNS_STATUS,
    keys.OWNERSHIP,
    keys.ADDRESS_LEDGER,
)
HOST_DOWN_LABEL = "host-down"
_STALE_NOTE = "its health is unknown, because nexus-worker has stopped reporting"
_MAX_PLACES_SHOWN = 3  # instances that are named in one line


@dataclass(frozen=True, slots=True)
class RecentRestarts:
    """An instance's restarts in the last 15 minutes.

    Attributes:
        crash_loop: Whether they amount to a crash loop, even if the health check passes now.
        unplanned: How many were automatic restarts of a process that had been ready, excluding those caused by drills.
    """

    count: int
    causes: str
    crash_loop: bool
    unplanned: int = 0

    @property
    def text(self) -> str:
        return f"{self.count} restart{'s' * (self.count != 1)} in the last 15 min ({self.causes})"


@dataclass(frozen=True, slots=True)
class InstanceHealth:
    """The health of one instance of a service.

    Attributes:
        state: The state that its worker reports, or `unknown` if there is no recent report or its host is down.
        passing: Whether its worker reports it as serving and its check as passing.
        current: Whether it runs the desired revision or, while that is reverted or postponed, the previous one.
        note: The worker's human-readable explanation. Often empty.
        paused: Whether placement is paused on its host.
        layers: The pulled and the total layers of an image pull, if known.
        host_down: Whether its host has failed or left in Consul.
        slot: Distinguishes the service's instances on one host; see `keys.instance_name`.
        address: Its own address, as assigned by the primary. None on the host's network, and without a network.
        check_output: Why its check fails, or empty.
    """

    host: str
    state: InstanceState
    passing: bool
    current: bool
    note: str = ""
    paused: bool = False
    restarts: RecentRestarts | None = None
    wait_reason: WaitReason | None = None
    layers: tuple[int, int] | None = None
    host_down: bool = False
    slot: int = 1
    address: str | None = None
    check_output: str = ""

    @property
    def place(self) -> str:
        """Its name among the service's instances, such as `w1` or `w1/2`."""
        return keys.instance_place(self.host, self.slot)

    @property
    def label(self) -> str:
        """The state as shown to the operator."""
        return HOST_DOWN_LABEL if self.host_down else str(self.state)

    @property
    def stuck(self) -> bool:
        """Whether it needs an operator. Waiting for its network or for a volume handover does not count."""
        if self.restarts and self.restarts.crash_loop and not self.current:
            return False  # the rollout replaces it in its turn
        blocked = self.state in (InstanceState.CRASH_LOOP, InstanceState.PULL_FAILED, InstanceState.WAITING)
        return blocked and self.wait_reason not in (
            WaitReason.VOLUME_IN_USE,
            WaitReason.NETWORK_NOT_READY,
            WaitReason.BACKUP,
        )


def summarize_places(labels: Iterable[str]) -> list[str]:
    """Merge equal labels and add their number: `w1`, `w1`, `w2` becomes `w1(2)`, `w2`."""
    return [with_count(label, count) for label, count in Counter(labels).items()]


def _merge_by_host(texts: Iterable[tuple[InstanceHealth, str]]) -> list[InstanceNote]:
    places: dict[tuple[str, str], list[str]] = {}
    for instance, text in texts:
        places.setdefault((instance.host, text), []).append(instance.place)
    return [InstanceNote(host, join_truncated(names, _MAX_PLACES_SHOWN), text) for (host, text), names in places.items()]


@dataclass(frozen=True, slots=True)
class InstanceNote:
    """A text about some of a service's instances on one host. `places` names them, such as `w1, w1/2`."""

    host: str
    places: str
    text: str


@dataclass(frozen=True, slots=True)
class HeldVolume:
    """A volume that an operator's command is working on. `command` includes its arguments."""

    name: str
    command: str


@dataclass(frozen=True, slots=True)
class ServiceHealth:
    """The health of one service.

    Attributes:
        desired: The desired number of instances, or None for one on every worker with matching labels.
        backoff_hosts: (host, reason) for each worker where it failed. Placement avoids these for a few minutes.
        waiting_reason: Why it cannot run yet, such as the host of its volume being down. Otherwise empty.
        release_command_host: The host that is running the release command of its new version, or empty.
        job: Set if the service has a schedule. A job has runs instead of instances.
        is_static: Whether it is a static site, which the load balancers serve without instances.
        shortfall: How many desired instances cannot be placed while hosts are drained.
        anonymous_volumes: The directories that its image declares as volumes and no configured volume covers.
        held_volume: The first of its volumes that has a hold, if the hold names its command.
        address: The service address, to which its name resolves. None if it has none.
        revision: The revision that its instances should run.
        rollout: The update to the desired revision, if it is unfinished or has failed.
        awaits: The services whose health or release command its new version needs. Empty once that version may start.
        postponed_reason: Set instead of `waiting_reason` while it keeps its old version because a dependency was reverted.
        shortage: What the workers lack for its instances. Unless it is temporary, it is also the `waiting_reason`.
        has_drained_hosts: Whether any host of the cluster is drained.
    """

    name: str
    desired: int | None
    instances: tuple[InstanceHealth, ...]
    backoff_hosts: tuple[tuple[str, str], ...] = ()
    waiting_reason: str = ""
    release_command_host: str = ""
    job: JobHealth | None = None
    is_static: bool = False
    shortfall: int = 0
    anonymous_volumes: tuple[str, ...] = ()
    held_volume: HeldVolume | None = None
    address: str | None = None
    revision: str = ""
    rollout: Rollout | None = None
    awaits: tuple[str, ...] = ()
    postponed_reason: str = ""
    shortage: Shortage | None = None
    has_drained_hosts: bool = False

    @property
    def is_reverted(self) -> bool:
        """Whether the previous version runs in place of the desired one."""
        return self.rollout is not None and self.rollout.state is RolloutState.REVERTED

    @property
    def rollout_note(self) -> str:
        """What happened to the desired version if it has failed or is postponed, and why. Otherwise empty."""
        if self.postponed_reason:
            return f"its new version {self.postponed_reason}"
        record = self.rollout
        if record is None or not record.has_failed:
            return ""
        outcome = f"was reverted to {record.previous.revision}" if self.is_reverted else "failed and was not reverted"
        cause = f": {record.failure.describe()}" if record.failure else ""
        return sanitize_line(f"version {record.revision} {outcome}{cause}")

    @property
    def delay_notes(self) -> list[str]:
        """Why its instances wait for now, as during a drain or until a job ends. That is not a failure."""
        if self.shortage is None or self.waiting_reason:
            return []
        return [sanitize_line(f"{self.name} is delayed: {self.shortage.describe()}")]

    @property
    def verdict(self) -> ServiceVerdict:
        """Whether it has enough passing instances. The alerts use the same verdict."""
        return evaluate_service(
            self.desired, self.instances, shortfall=self.shortfall, has_drained_hosts=self.has_drained_hosts
        )

    @property
    def passing(self) -> int:
        """The number of passing instances."""
        return self.verdict.passing

    @property
    def expected(self) -> int:
        """The number of instances that should be running now."""
        return self.verdict.expected

    @property
    def is_converged(self) -> bool:
        """Whether it has exactly the expected instances, all passing and current except those on paused hosts."""
        if self.awaits or (self.desired is not None and len(self.instances) != self.expected):
            return False
        return all(i.paused or (i.passing and i.current) for i in self.instances)

    @property
    def rollout_failed(self) -> bool:
        """Whether the new version failed wherever it was tried, and only the previous version is running."""
        return (
            bool(self.backoff_hosts)
            and not self.release_command_host
            and all(i.state == InstanceState.RUNNING and i.passing and not i.current for i in self.instances)
        )

    def notes(self) -> list[InstanceNote]:
        """Return the workers' notes on the instances."""
        return _merge_by_host((i, sanitize_line(i.note)) for i in self.instances if i.note)

    def restart_notes(self) -> list[InstanceNote]:
        """Return the recent restarts of the instances whose note does not already include them."""
        return _merge_by_host((i, i.restarts.text) for i in self.instances if i.restarts and not i.restarts.crash_loop)

    def restart_lines(self) -> list[str]:
        """Return `restart_notes` as lines of text."""
        return [f"{note.places}: {note.text}" for note in self.restart_notes()]

    def explanations(self) -> list[InstanceNote]:
        """Return the notes, and the output of the first failing check that has none. Outputs differ mostly by address."""
        failing = [(i, i.check_output) for i in self.instances if i.check_output and not i.note]
        return self.notes() + _merge_by_host(failing[:1])

    def reasons(self) -> list[str]:
        """Return the known reasons why the service has not converged, one line each."""
        by_place = dict(self.backoff_hosts) | {note.places: note.text for note in self.explanations()}
        outdated_hosts = ", ".join(summarize_places(i.host for i in self.instances if i.passing and not i.current))
        return [
            *[f"{self.name} {self.waiting_reason}"] * bool(self.waiting_reason),
            *self.delay_notes,
            *[f"{self.name} is waiting for {', '.join(self.awaits)}"] * bool(self.awaits and not self.waiting_reason),
            *(f"{self.name} on {place}: {reason}" for place, reason in by_place.items()),
            *[f"{self.name}: the previous version is still running on {outdated_hosts}"] * bool(outdated_hosts),
        ]

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        return {
            "name": self.name,
            "address": self.address,
            "desired": "all" if self.desired is None else self.desired,
            "passing": self.passing,
            "hosts": [i.host for i in self.instances if i.passing],
            "instances": [
                {"host": i.host, "state": str(i.state), "passing": i.passing, "note": i.note}
                | {"instance": keys.instance_name(self.name, i.slot), "address": i.address}
                | ({"check_output": i.check_output} if i.check_output else {})
                | ({"restarts": asdict(i.restarts)} if i.restarts else {})
                | ({"host_down": True} if i.host_down else {})
                for i in self.instances
            ],
            "placement_failures": [{"host": host, "reason": reason} for host, reason in self.backoff_hosts],
            "waiting_reason": self.waiting_reason or self.postponed_reason or None,
            **({"shortage": to_data(self.shortage)} if self.shortage else {}),
            **({"rollout": _rollout_json(self.rollout)} if self.rollout else {}),
            **({"job": self.job.json()} if self.job else {}),
            **({"static": True} if self.is_static else {}),
        }


def _rollout_json(record: Rollout) -> dict[str, Any]:
    return {
        "state": str(record.state),
        "revision": record.revision,
        "previous_revision": record.previous.revision,
        "at": record.at,
        "failure": to_data(record.failure) if record.failure else None,
    }


@dataclass(frozen=True, slots=True)
class ServicesHealth:
    """The health of all services, and the orchestration state that affects them.

    Attributes:
        services: The services, sorted by name.
        primary: The host that holds the primary lock, or None.
        epoch: The current epoch, or 0 before the first election.
        drained: The drained hosts.
        paused: The description of each placement pause, by host name or `all`.
        drill_hold: The description of the hold on drills, or empty if drills are allowed.
        dns: The last report on the public DNS records. It remains after `dns` is removed from hosts.yml.
    """

    services: tuple[ServiceHealth, ...] = ()
    primary: str | None = None
    epoch: int = 0
    drained: tuple[DrainedHost, ...] = ()
    paused: Mapping[str, str] = field(default_factory=dict)
    drill_hold: str = ""
    network: NetworkHealth = field(default_factory=NetworkHealth)
    dns: DnsStatus | None = None
    ownership: Ownership = ORIGINAL
    workload: Workload = field(default_factory=Workload, compare=False, repr=False)


class CrashDetector:
    """Find the instances of the desired revision that crash between successive readings.

    Restarts before an instance is ready do not count: many programs exit until their database accepts connections.
    """

    def __init__(self, names: Collection[str] | None, new: Collection[str]) -> None:
        """Watch the services in `names`, or all if it is None. `new` lists those that did not exist before the change."""
        self._names, self._new = names, new
        self._counts: dict[tuple[str, str], int] = {}
        self._has_baseline = False
        self.crashed: dict[tuple[str, str], RecentRestarts] = {}  # by (service, `InstanceHealth.place`)

    def observe(self, health: ServicesHealth) -> None:
        """Compare a reading with the previous one. Restarts in the first reading count only for new services."""
        watched = (s for s in health.services if self._names is None or s.name in self._names)
        current = {(s.name, i.place): i.restarts for s in watched for i in s.instances if i.current}
        for key, restarts in current.items():
            has_baseline = self._has_baseline or key[0] in self._new
            if has_baseline and restarts and restarts.unplanned > self._counts.get(key, 0):
                self.crashed[key] = restarts
            self._counts[key] = restarts.unplanned if restarts else 0
        self._has_baseline = True


def parse_services_health(entries: Iterable[KvEntry], checks: Sequence[Mapping[str, Any]]) -> ServicesHealth:
    """Evaluate the health of all services from two responses of Consul's HTTP API.

    Args:
        entries: The KV entries under `KV_PREFIXES`.
        checks: All health checks.
    """
    entries = list(entries)
    values = json_by_key(entries)
    assignments = _by_host(Assignment, keys.assignment_key, values)
    reports, live = _by_host(WorkerReport, keys.report_key, values), live_hosts(checks)
    network = parse_network_health(values, live)
    desired = try_from_data(DesiredServices, values.get(keys.DESIRED_SERVICES)) or DesiredServices(services={})
    replica_counts = valid_entries(int, values.get(keys.REPLICA_COUNTS))
    waiting = valid_entries(str, values.get(keys.BLOCKED_SERVICES))
    shortages = valid_entries(Shortage, values.get(keys.SHORTAGES))
    updates = parse_updates(
        desired.services, [s for a in assignments.values() for s in a.services.values()], waiting, values
    )
    desired = replace(desired, services={name: update.spec for name, update in updates.items() if update.spec})
    anonymous = valid_entries(AnonymousVolumes, values.get(keys.ANONYMOUS_VOLUMES))
    requests = try_from_data(HostRequestStatus, values.get(keys.HOST_REQUEST_STATUS)) or HostRequestStatus()
    volumes = {
        key.removeprefix(keys.VOLUMES): try_from_data(VolumePlacement, value) or VolumePlacement()
        for key, value in values.items()
        if key.startswith(keys.VOLUMES)
    }
    services, jobs, paused = [], parse_jobs(desired.services, values, live), parse_pauses(requests)
    instances = assigned_instances(assignments, reports, live, valid_entries(float, values.get(keys.STALE_REPORTS)))
    drained = parse_drained_hosts(
        values,
        requests,
        {host: set(map(keys.service_of, _names(assignment))) for host, assignment in assignments.items()},
        {host: set(map(keys.service_of, report.services)) for host, report in reports.items() if host in live},
    )
    for name in sorted({*_names(desired), *instances}):
        update = updates.get(name, Update())
        spec, reason = update.spec, sanitize_line(waiting.get(name, ""))
        count = desired_count(spec, replica_counts.get(name)) if spec else 0
        services.append(
            ServiceHealth(
                name,
                count,
                () if name in jobs else tuple(_instance_health(i, spec, i.host in paused) for i in instances.get(name, ())),
                backoff_hosts=_backoff_hosts(values.get(keys.PLACEMENT_FAILURES), name),
                waiting_reason="" if update.is_postponed else reason,
                postponed_reason=reason if update.is_postponed else "",
                release_command_host=_release_command_host(
                    spec, try_from_data(ReleaseRecord, values.get(keys.release_key(name)))
                ),
                job=jobs.get(name),
                is_static=spec is not None and spec.is_static_site and bool(spec.static_sha256),
                shortfall=min(as_count(requests.missing_replicas.get(name)), count or 0),
                anonymous_volumes=tuple(map(sanitize_line, anonymous[name].paths)) if name in anonymous else (),
                held_volume=_held_volume(spec, volumes),
                address=network.service_address(name),
                revision=sanitize_line(spec.revision) if spec else "",
                rollout=update.rollout,
                awaits=tuple(map(sanitize_line, update.awaits)),
                shortage=shortages.get(name),
                has_drained_hosts=bool(drained),
            )
        )
    epoch = as_count(try_from_data(int, values.get(keys.EPOCH)))
    drill_hold = parse_drill_hold(values)
    hosts = network.hosts.hosts if network.hosts else {}
    return ServicesHealth(
        tuple(services),
        _parse_primary(entries),
        epoch,
        drained,
        paused,
        drill_hold,
        network,
        dns=try_from_data(DnsStatus, values.get(keys.DNS_STATUS)),
        ownership=try_from_data(Ownership, values.get(keys.OWNERSHIP)) or ORIGINAL,
        workload=Workload(
            hosts=hosts,
            specs=desired.services,
            assignments={host: assignment.services for host, assignment in assignments.items()},
            volume_hosts={name: placement.host for name, placement in volumes.items() if placement.host},
            counts=replica_counts,
            dead=frozenset(hosts.keys() - live),
            drained=frozenset(state.host for state in drained),
        ),
    )


def maintenance_lines(health: ServicesHealth) -> list[str]:
    """Describe the pauses, the drained hosts, the services that lack instances for now, and the hold on drills."""
    paused = [f"{text}; inv resume" + f" --host {host}" * (host != keys.ALL_HOSTS) for host, text in health.paused.items()]
    shortfalls = [
        f"{s.name} is running {s.expected} of {s.desired} instances: no other worker is available"
        for s in health.services
        if s.shortfall
    ]
    shortfalls += [note for service in health.services for note in service.delay_notes]
    held = [f"{health.drill_hold}; inv chaos.unhold"] * bool(health.drill_hold)
    return [*paused, *(f"{host.text}; inv host.undrain {host.host}" for host in health.drained), *shortfalls, *held]


def restart_notes(health: ServicesHealth) -> list[str]:
    """List the recent restarts that do not make a service unhealthy."""
    return [f"service {service.name} on {line}" for service in health.services for line in service.restart_lines()]


def _by_host(message_type: type[T], key_of: Callable[[str], str], values: Mapping[str, Any]) -> dict[str, T]:
    """Decode each host's message, and skip the damaged ones. `key_of` returns a host's key."""
    hosts = (keys.host_of(key) for key in values if key.count("/") == 3 and key == key_of(keys.host_of(key)))
    return {host: message for host in hosts if (message := try_from_data(message_type, values[key_of(host)]))}


def _names(message: Assignment | DesiredServices) -> set[str]:
    """Return the names of the services or instances, including those with an unreadable spec."""
    return {*message.services, *(entry.key for entry in message.rejected)}


def _parse_primary(entries: Sequence[KvEntry]) -> str | None:
    """Return the primary's host. The lock's value names the last holder, so it counts only while a session holds it."""
    entry = next((e for e in entries if e.key == keys.PRIMARY_LOCK and e.session), None)
    lock = entry.try_decode(PrimaryLock) if entry else None
    return lock.host if lock else None


def _instance_health(assigned: AssignedInstance, spec: ServiceSpec | None, is_paused: bool) -> InstanceHealth:
    """Describe an assigned instance. `spec` is the desired version."""
    report, restarts = assigned.report, _recent_restarts(assigned.report)
    address = sanitize_line(assigned.spec.address) if assigned.spec and assigned.spec.address else None
    instance = InstanceHealth(
        assigned.host,
        InstanceState.UNKNOWN,
        passing=assigned.passing,
        current=spec is not None and (report.revision, report.address) == (spec.revision, address),
        paused=is_paused,
        restarts=restarts,
        host_down=assigned.host_down,
        slot=keys.slot_of(assigned.name),
        address=address,
    )
    if not assigned.is_observed:
        return replace(instance, note="" if assigned.host_down else _STALE_NOTE)
    state, note, wait_reason = report.state, report.note, report.wait_reason
    if restarts and restarts.crash_loop:
        note = "; ".join(filter(None, (f"crash loop: {restarts.text}", note)))
        state = InstanceState.CRASH_LOOP if state in (InstanceState.RUNNING, InstanceState.STARTING) else state
        wait_reason = None  # the end of the wait does not end the crash loop
    return replace(
        instance,
        state=state,
        note=note,
        wait_reason=wait_reason,
        layers=(report.pulled_layers, report.total_layers) if report.total_layers > 0 else None,
        check_output="" if report.passing else sanitize_line(report.check_output),
    )


def _recent_restarts(report: InstanceReport) -> RecentRestarts | None:
    """Return None if there were no restarts."""
    recent = report.recent_restarts
    if recent is None or not as_count(recent.count):
        return None
    return RecentRestarts(recent.count, sanitize_line(recent.causes), recent.crash_loop, as_count(recent.unplanned))


def _release_command_host(spec: ServiceSpec | None, release: ReleaseRecord | None) -> str:
    if spec and release and release.state is ReleaseState.RUNNING and release.revision == spec.revision:
        return sanitize_line(release.host)
    return ""


def _backoff_hosts(all_failures: object, service: str) -> tuple[tuple[str, str], ...]:
    failures = valid_entries(PlacementFailure, all_failures.get(service) if isinstance(all_failures, dict) else None)
    return tuple((host, sanitize_line(failures[host].reason)) for host in sorted(failures))


def _held_volume(spec: ServiceSpec | None, volumes: Mapping[str, VolumePlacement]) -> HeldVolume | None:
    for name in spec.pinned_volumes if spec else ():
        if name in volumes and (hold := volumes[name].hold):
            return HeldVolume(sanitize_line(name), sanitize_line(hold.command)) if hold.command else None
    return None


def live_hosts(checks: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return the hosts that pass Consul's gossip check, given all health checks."""
    return {c["Node"] for c in checks if c["CheckID"] == "serfHealth" and c["Status"] == "passing"}
