"""Named volumes: their placements, directories, users and state.

A volume's placement is the KV entry `keys.VOLUMES`, which names a host. The data is in /var/lib/nexus-volumes/NAME on
that host. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from nexus_agents.protocol import naming
from nexus_agents.protocol.applications import DEFAULT_APP
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import decode
from nexus_agents.protocol.images import LOCAL_IMAGE_REGISTRY
from nexus_agents.protocol.salvage import StrandedCopy
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.standby import APP_NAME, StandbyHealth
from nexus_agents.protocol.volumes import RENAMING, VOLUME_NAME, VolumeHold, VolumePlacement, members_by_host

from ...common.formatting import format_local_time, sanitize_line
from ...config.model.application import list_applications
from ...config.model.service import OLD_COPY_PATTERN, Published

VolumeScope = Literal["pinned", "shared", "per-host", "replicated"]
AWAITING_RESTORE = "its directory is empty until its backup is restored"
COMMITTING_RESTORE = "volume.restore has not finished switching to the restored data"
PERSISTENT_HOLDS = (AWAITING_RESTORE, COMMITTING_RESTORE, RENAMING)  # a failed command does not lift these
_STOPPED_STATES = ("inactive", "failed")  # the unit is not running; the worker's assignment determines whether it will start


@dataclass(frozen=True, slots=True)
class Placement:
    """The host of a volume, as recorded in Consul.

    Attributes:
        host: Empty if the entry is corrupt.
        hold: The reason why the volume's services must stay stopped. None if the volume is not held.
        since: The Unix time since which the volume has been held, by this command or by an interrupted one.
        index: The ModifyIndex of the KV entry. 0 if there is no entry.
        command: The command that set the hold.
        fenced: The hosts that may still run the volume's services on a stale copy; see the `fence` module.
        restore_id: Identifies the last restore. A new value makes a backup due.
        session: The Consul session of the lock under which the hold was set.
        ends_with_lock: Whether the primary lifts the hold if that session ends.
    """

    name: str
    host: str
    hold: str | None = None
    since: float = 0
    index: int = 0
    command: str = ""
    fenced: tuple[str, ...] = ()
    restore_id: str = ""
    session: str = ""
    ends_with_lock: bool = False

    def claimed_by(self, command: str, session: str, *, is_serving: bool) -> Placement:
        """Return the placement with the details of the hold that a command is about to set.

        Args:
            is_serving: Whether the services could run on this host if the volume were not held.
        """
        ends_with_lock = is_serving and self.index != 0 and (self.hold is None or self.ends_with_lock)
        return replace(self, command=command, session=session, ends_with_lock=ends_with_lock)

    def held_on(self, host: str, reason: str, now: float) -> Placement:
        """Return the placement on `host` with a hold. An existing hold keeps its start time. `now` is the Unix time."""
        return replace(self, host=host, hold=reason, since=self.since or round(now, 3))

    def active_on(self, host: str) -> Placement:
        """Return the placement on `host`, which must have the data, without any hold and without a fence of that host."""
        return replace(self, host=host, hold=None, since=0, fenced=tuple(other for other in self.fenced if other != host))

    def moved_to(self, host: str) -> Placement:
        """Return `active_on(host)`, except that one of PERSISTENT_HOLDS stays."""
        moved = self.active_on(host)
        return replace(moved, hold=self.hold, since=self.since) if self.hold in PERSISTENT_HOLDS else moved

    def value(self) -> VolumePlacement:
        """Return the value to store in the KV entry."""
        hold = None
        if self.hold is not None:
            hold = VolumeHold(
                reason=self.hold,
                since=self.since,
                command=self.command,
                session=self.session,
                releasable=self.ends_with_lock and self.hold not in PERSISTENT_HOLDS,
            )
        return VolumePlacement(host=self.host, hold=hold, fenced=self.fenced, restore_id=self.restore_id)


@dataclass(frozen=True, slots=True)
class VolumeDirectory:
    """A volume's data directory on one host.

    Attributes:
        size: The disk usage in bytes.
        changed: The Unix time of the last change.
        mounted: Whether a separate disk is mounted at the directory.
        free: The bytes available on that disk.
        image: The application whose standby image contains the directory, or an empty string.
    """

    name: str
    host: str
    size: int = 0
    changed: float = 0
    mounted: bool = False
    free: int = 0
    image: str = ""


@dataclass(frozen=True, slots=True)
class VolumeSurvey:
    """The state of the volumes, collected from Consul and the hosts.

    Attributes:
        specs: The specs of the deployed services, followed by those from services.yml.
        free: The free bytes on each reachable host.
        unreachable: The error message of each unreachable host, by host name.
        dead: The hosts that Consul does not report as alive.
    """

    placements: Mapping[str, Placement] = field(default_factory=dict)
    directories: tuple[VolumeDirectory, ...] = ()
    specs: tuple[ServiceSpec, ...] = ()
    free: Mapping[str, int] = field(default_factory=dict)
    unreachable: Mapping[str, str] = field(default_factory=dict)
    dead: frozenset[str] = frozenset()
    standbys: tuple[StandbyHealth, ...] = ()

    @property
    def unavailable(self) -> dict[str, str]:
        """A description of each dead or unreachable host, such as `is unreachable: REASON`."""
        return {
            host: "is dead, or was never deployed" if host in self.dead else f"is unreachable: {self.unreachable[host]}"
            for host in sorted({*self.dead, *self.unreachable})
        }

    def can_adopt(self, placement: Placement, host: str) -> bool:
        """Return whether the copy on `host` can become the active copy.

        The copy must exist, and the volume's recorded host must be unknown or removed from the cluster.
        """
        removed = placement.host not in self.free and placement.host not in self.unreachable and placement.host in self.dead
        return (removed or not placement.host) and self.directory(placement.name, host) is not None

    def directory(self, name: str, host: str) -> VolumeDirectory | None:
        """Return the volume's directory on the host, or None if the survey did not find one there."""
        return next((d for d in self.directories if (d.name, d.host) == (name, host)), None)

    def services_of_all(self, names: Iterable[str]) -> list[str]:
        """Return the sorted names of the services that use any of the volumes."""
        return sorted({service for name in names for service in self.services(name)})

    def standby_of(self, name: str) -> StandbyHealth | None:
        """Return the state of the volume's standby, or None if it has none."""
        return next((standby for standby in self.standbys if name in standby.record.volumes), None)

    def stranded_in(self, directory: VolumeDirectory) -> StrandedCopy | None:
        """Return the report of an old copy that has files which its volume lacks, or None."""
        copies = (copy for standby in self.standbys for copy in standby.stranded)
        return next((copy for copy in copies if (copy.name, copy.host) == (directory.name, directory.host)), None)

    def free_space(self, name: str, host: str) -> int:
        """Return the bytes available on the host for a new copy of the volume."""
        directory = self.directory(name, host)
        return directory.free if directory and directory.mounted else self.free.get(host, 0)

    def size(self, placement: Placement) -> int:
        """Return the size in bytes of the volume's active copy."""
        directory = self.directory(placement.name, placement.host)
        return directory.size if directory else 0

    def services(self, name: str, scope: VolumeScope = "pinned") -> tuple[str, ...]:
        """Return the names of the services that use the volume. See `named_volumes` for `scope`."""
        return tuple(sorted({spec.name for spec in self.specs if name in named_volumes(spec, scope)}))

    def group(self, name: str) -> str:
        """Return the name of the service whose members replicate the volume, or an empty string."""
        return next((spec.group.name for spec in self.specs if spec.group and name in spec.pinned_volumes), "")

    def members(self, name: str) -> dict[str, ServiceSpec]:
        """Return the members that replicate the volume, by host."""
        return members_by_host(self.specs, name)

    def available_members(self, name: str) -> dict[str, ServiceSpec]:
        """Return the members that replicate the volume and whose host is alive and reachable, by host."""
        return {host: spec for host, spec in self.members(name).items() if host in self.free and host not in self.dead}

    def applications_with_uploads(self, name: str) -> list[str]:
        """Return the applications that use the volume and depend on source code or an image that a deploy uploads."""
        users = {spec.app for spec in self.specs if spec.name in self.services(name)}
        uploaded = (spec for spec in self.specs if spec.source_sha256 or (spec.image or "").startswith(LOCAL_IMAGE_REGISTRY))
        return sorted(users & {spec.app for spec in uploaded})

    def stop_timeout(self, name: str) -> float:
        """Return the longest stop timeout of the volume's services, in seconds."""
        return max((float(spec.stop_timeout) for spec in self.specs if _stops_for_hold(spec, name)), default=0)

    def start_period(self, name: str) -> float:
        """Return the longest health check start period of the volume's services, in seconds."""
        checks = [spec.check for spec in self.specs if _stops_for_hold(spec, name)]
        return max((float(check.start_period or 0) for check in checks), default=0)

    def accounts(self, name: str) -> tuple[str, ...]:
        """Return the names of the host accounts that write to the volume. Their UIDs may differ between hosts."""
        named = {
            spec.user.partition(":")[0]
            for spec in self.specs
            if name in named_volumes(spec) and spec.image is None and spec.user
        }
        return tuple(sorted(user for user in named if not user.isdigit()))

    def images(self, name: str) -> tuple[str, ...]:
        """Return the images of the volume's services, preferring the deployed specs."""
        running = {spec.name: spec for spec in reversed(self.specs) if name in named_volumes(spec)}
        return tuple(sorted({spec.image for spec in running.values() if spec.image}))

    def placement(self, name: str) -> Placement | None:
        """Return the volume's placement, or None if it is unknown.

        If no placement is recorded, as after the loss of the KV store, it is inferred from the volume's directory.
        That requires that all hosts are reachable and that exactly one of them has the directory.
        """
        if name in self.placements:
            return self.placements[name]
        copies = [d for d in self.directories if d.name == name]
        return Placement(name, copies[0].host) if len(copies) == 1 and not self.unreachable else None


@dataclass(frozen=True, slots=True)
class VolumeState:
    """One row of `volume.list`. `host` is empty for a shared volume; `size` and `changed` are None if unknown."""

    name: str
    host: str
    size: int | None
    changed: float | None
    services: tuple[str, ...]
    state: str
    ok: bool = True

    def json(self) -> dict[str, Any]:
        """Return the record for `--json`. Scripts rely on these keys."""
        return {
            "name": self.name,
            "host": self.host or None,
            "size": self.size,
            "changed": self.changed,
            "services": list(self.services),
            "state": self.state,
            "ok": self.ok,
        }


def named_volumes(spec: ServiceSpec, scope: VolumeScope = "pinned") -> set[str]:
    """Return the service's named volumes of one scope.

    Args:
        scope: `pinned` (on a single host), `shared` (one directory for all workers), `per-host` (a separate directory
            on each worker, with `replicas: all`), or `replicated` (a copy for each member of a group).
    """
    own_scope = "replicated" if spec.is_member else "per-host" if spec.replicas.all else "pinned"
    names = set()
    for volume in spec.volumes:
        volume_scope = "shared" if volume.shared else own_scope
        if volume_scope == scope and volume.is_named:
            names.add(volume.source)
    return names


def _stops_for_hold(spec: ServiceSpec, name: str) -> bool:
    return name in named_volumes(spec) | named_volumes(spec, "replicated")


def colocated_volumes(specs: Iterable[ServiceSpec], name: str) -> tuple[str, ...]:
    """Return the volume, followed by all volumes that must be on the same host because a service uses them together."""
    group, per_service = {name}, [named_volumes(spec) for spec in specs]
    while more := {volume for volumes in per_service if volumes & group for volume in volumes} - group:
        group |= more
    return (name, *sorted(group - {name}))


def volume_owners(name: str, published: Published, configured: Iterable[ServiceSpec]) -> set[str]:
    """Return the applications that own a volume. The result is never empty.

    An old copy also belongs to the owners of the original volume. If no deployed application has the volume, the result
    is the applications that could claim it in a deploy, based on the prefix of its name.

    Args:
        configured: Specs from services.yml, whose application may not be deployed yet.
    """
    original = copy["name"] if (copy := OLD_COPY_PATTERN.fullmatch(name)) else name
    applications = list_applications(published)
    if owners := {app.name for app in applications if name in app.volumes or original in app.volumes}:
        return owners
    prefix = name.partition("_")[0] if "_" in name else DEFAULT_APP
    is_application = prefix in (*(app.name for app in applications), *(spec.app for spec in configured))
    return {prefix} if is_application else {prefix, DEFAULT_APP}  # a plain name may also contain `_`


def parse_placement(name: str, placement: VolumePlacement, index: int) -> Placement:
    """Convert the value and the ModifyIndex of a key in `keys.VOLUMES`."""
    hold = placement.hold or VolumeHold()
    reason = sanitize_line(hold.reason) if placement.hold else None
    return Placement(
        name=name,
        host=placement.host,
        hold=reason,
        since=float(hold.since),
        index=index,
        command=hold.command,
        fenced=placement.fenced,
        restore_id=placement.restore_id,
        session=hold.session,
        ends_with_lock=hold.releasable,
    )


def parse_volume_listing(host: str, lines: Iterable[str]) -> tuple[int, list[VolumeDirectory]]:
    """Parse the output of `volume.sh list` into the free bytes and the volume directories."""
    free, directories = 0, []
    for kind, *fields in (line.split(" ") for line in lines):
        if kind == "free":
            free = int(fields[0])
        elif kind == "volume" and VOLUME_NAME.fullmatch(fields[3]):
            size, changed, storage, name, *extra = fields
            directory = VolumeDirectory(name, host, int(size), float(changed))
            if storage == "mount":
                directory = replace(directory, mounted=True, free=int(extra[0]) if extra else 0)
            elif storage == "image" and APP_NAME.fullmatch(extra[0]):
                directory = replace(directory, image=extra[0])
            directories.append(directory)
    return free, directories


def list_volume_states(survey: VolumeSurvey) -> tuple[VolumeState, ...]:
    """Return the state of every volume and every copy, sorted by name."""
    shared = {name for spec in survey.specs for name in named_volumes(spec, "shared")}
    replicated = {name for spec in survey.specs for name in named_volumes(spec, "replicated")}
    states = [_placed_volume_state(survey, p) for p in survey.placements.values() if p.name not in replicated]
    states += [_replicated_volume_state(survey, name) for name in replicated]
    states += [
        _unplaced_copy_state(survey, d)
        for d in survey.directories
        if d.name not in shared and not _is_placed_here(survey, d)
    ]
    states += [VolumeState(n, "", None, None, survey.services(n, "shared"), "shared by all workers") for n in shared]
    return tuple(sorted(states, key=lambda state: (state.name, state.host)))


def _is_placed_here(survey: VolumeSurvey, directory: VolumeDirectory) -> bool:
    if members := survey.members(directory.name):
        return directory.host in members
    return directory.name in survey.placements and survey.placements[directory.name].host == directory.host


def _placed_volume_state(survey: VolumeSurvey, placement: Placement) -> VolumeState:
    directory, services = survey.directory(placement.name, placement.host), survey.services(placement.name)
    if not placement.host:
        problem = f"its entry in Consul is corrupt; specify its host: inv volume.move {placement.name} HOST"
    elif placement.host in survey.unavailable:
        status = "is dead" if placement.host in survey.dead else "is unreachable"
        problem = f"{placement.host} {status}" + (f": {_waiting_note(services)} until it is back" if services else "")
    elif placement.hold is not None:
        problem = _describe_hold(placement)
    elif directory is None and services:
        problem = f"{placement.host} has no data for it"
    else:
        problem = ""
    state = problem or ("in use" if services else "no service uses it")
    data = (directory.size, directory.changed) if directory else (None, None)
    return VolumeState(placement.name, placement.host or "?", data[0], data[1], services, state, not problem)


def _replicated_volume_state(survey: VolumeSurvey, name: str) -> VolumeState:
    """Return a single row for the copies of all members. The row shows the host that takes the backups."""
    placement, hosts = survey.placements.get(name, Placement(name, "")), sorted(survey.members(name))
    copies = {host: copy for host in survey.available_members(name) if (copy := survey.directory(name, host))}
    missing = ", ".join(host for host in hosts if host not in copies)
    state = f"replicated on {', '.join(hosts)}" + (f"; unavailable on {missing}" if missing else "")
    return VolumeState(
        name=name,
        host=placement.host or "?",
        size=max((copy.size for copy in copies.values()), default=None),
        changed=max((copy.changed for copy in copies.values()), default=None),
        services=(survey.group(name),),
        state=state if placement.hold is None else _describe_hold(placement),
        ok=placement.hold is None and not missing,
    )


def _describe_hold(placement: Placement) -> str:
    return f"held since {format_local_time(placement.since, '%Y-%m-%d %H:%M')}: {placement.hold}"


def _waiting_note(services: tuple[str, ...]) -> str:
    return f"{', '.join(services)} wait{'s' if len(services) == 1 else ''}"


def _unplaced_copy_state(survey: VolumeSurvey, directory: VolumeDirectory) -> VolumeState:
    services = survey.services(directory.name)
    per_host_services = survey.services(directory.name, "per-host")
    ok = True
    if per_host_services:
        state = "in use: every worker has its own"
    elif group := survey.group(directory.name):
        state, ok = f"leftover: {group} has no member on this host", False
    elif stranded := survey.stranded_in(directory):
        state, ok = f"has {stranded.summary}", False
    elif copy := OLD_COPY_PATTERN.fullmatch(directory.name):
        origin = "from a failed restore" if copy["why"] == "failed" else f"from before it was {copy['why']}"
        state = f"copy of {copy['name']} {origin}"
    elif (placement := survey.placements.get(directory.name)) and placement.host:
        state, ok = f"leftover: the volume is on {placement.host}", False
        if survey.can_adopt(placement, directory.host):
            state += f", which is gone; inv volume.move {directory.name} {directory.host} adopts this copy"
    else:
        state, ok = "no placement is recorded", not services
    return VolumeState(
        directory.name, directory.host, directory.size, directory.changed, per_host_services or services, state, ok
    )


def describe_volume_users(name: str, services: Iterable[str], lines: Iterable[str]) -> str:
    """Describe what may still write to the volume, or return "" if nothing can.

    Args:
        services: The services that are known to use the volume. Their running units are reported even if the host's
            assignment no longer lists the services.
        lines: The output of `volume.sh users`.
    """
    prefixes = tuple(f"{naming.instance_id(service)}." for service in services)  # match the units of all slots
    users = []
    for kind, _, rest in (line.partition(" ") for line in lines):
        if kind == "assignments":
            assignment = decode(Assignment, rest)
            assignment.require_complete()  # an unreadable spec may use the volume
            assigned = assignment.services.items()
            users += [f"{service} is still assigned" for service, spec in assigned if _stops_for_hold(spec, name)]
        elif kind == "unit":
            unit, _, state = rest.partition(" ")
            users += [f"{unit} is {state}"] if unit.startswith(prefixes) and state not in _STOPPED_STATES else []
        elif kind == "process":
            pid, _, command = rest.partition(" ")
            users.append(f"{sanitize_line(command)} has it open (process {pid})")
    return "; ".join(users[:3])
