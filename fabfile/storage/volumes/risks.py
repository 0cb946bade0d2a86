"""Find the changes to services and backup settings that endanger data.

`find_data_risks` compares two `DataState` values, whichever command produced them. It reports only what the change
introduces, so a risk that was accepted and applied does not appear again. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations_with_replacement

from nexus_agents.protocol import keys
from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.backups import BackupPolicies
from nexus_agents.protocol.capacity import missing_labels, named_hosts
from nexus_agents.protocol.codec import StrEnum
from nexus_agents.protocol.spec import Replicas, ServiceSpec, VolumeMount, writes_data
from nexus_agents.protocol.view import KvView

from ...common.formatting import format_interval
from ...config.model.backups import backup_policies, with_repositories, with_volume_policies
from ...config.model.cluster import Cluster
from ...config.model.postgres import find_databases
from ...config.model.service import Services, host_path
from ...config.services.keys.image import unprotected_data_directory

# The KV prefixes that `parse_data_state` needs.
STATE_PREFIXES = (keys.DESIRED, keys.ASSIGNMENTS, keys.VOLUMES, keys.BACKUP_POLICIES)


class RiskKind(StrEnum):
    """The kinds of data risks. The values are part of `--accept-risk` and `--json`."""

    REMOVE = "remove"
    DETACH = "detach"
    SHARE = "share"
    NO_VOLUME = "no-volume"  # a container has, or would have, a database or uploads outside every volume
    UNSCANNED = "unscanned"  # the search for such data has failed
    STALE_COPY = "stale-copy"  # a database or a standby continues from a copy that may lack writes
    STANDBY_OFF = "standby-off"
    EMPTY = "empty"  # a recovery starts a volume without its data
    UNREADABLE = "unreadable"  # the newest backup is selected without a destination that may have a newer one
    SHRINK = "shrink"  # a database goes from three copies to one
    ARCHITECTURES = "architectures"  # a database's members differ in architecture
    BACKUP_OFF = "backup-off"
    BACKUP_KEEP = "backup-keep"
    BACKUP_EVERY = "backup-every"
    BACKUP_TO = "backup-to"
    BACKUP_HOST = "backup-host"
    REPOSITORY = "repository"
    BEHIND = "behind"  # the checkout does not contain what is deployed
    UNRELATED = "unrelated"  # the checkout is from another repository
    RENAME = "rename"  # the project is already deployed as another application


@dataclass(frozen=True, slots=True)
class DataRisk:
    """A change that the operator must accept by its `id`.

    Attributes:
        subject: The names of the affected objects, such as (service, volume).
        message: The consequence, for display only.
        hint: How to avoid the risk, or an empty string.
    """

    kind: RiskKind
    subject: tuple[str, ...]
    message: str
    hint: str = ""

    @property
    def id(self) -> str:
        """A name such as `detach:db:data`, which has no comma and needs no quoting in a shell."""
        return ":".join((self.kind.value, *self.subject))

    def json(self) -> dict[str, str]:
        """Return the record for `--json`."""
        return {"id": self.id, "kind": self.kind.value, "message": self.message, "hint": self.hint}


@dataclass(frozen=True, slots=True, kw_only=True)
class DataState:
    """The settings that determine where data is, which services write to it, and how it is backed up.

    Attributes:
        workers: The labels of each worker.
        volume_hosts: The host of each volume that has a placement. The host is empty if the placement is corrupt.
        assigned_hosts: The hosts that currently have an instance, by service.
        writers: The services that may write to the same data, by host path. Only services.yml declares them.
        absent_paths: The host paths that are known to exist on no worker.
    """

    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    backups: BackupPolicies = field(default_factory=BackupPolicies)
    workers: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    volume_hosts: Mapping[str, str] = field(default_factory=dict)
    assigned_hosts: Mapping[str, set[str]] = field(default_factory=dict)
    writers: Mapping[str, set[str]] = field(default_factory=dict)
    stopped: frozenset[str] = frozenset()
    absent_paths: frozenset[str] = frozenset()

    def possible_hosts(self, spec: ServiceSpec) -> set[str]:
        """Return the workers that may run a service. The placement of its volume takes precedence over its labels."""
        pinned = {host for name in spec.pinned_volumes if (host := self.volume_hosts.get(name))}
        if pinned and not spec.replicas.all:
            return pinned
        return {name for name, labels in self.workers.items() if not missing_labels(spec.labels, name, labels)}


def parse_data_state(values: KvView) -> DataState:
    """Build a `DataState` from a view of STATE_PREFIXES.

    If a service's published spec is lost or corrupt, the spec in a host's assignment is used instead.
    """
    desired = values.get(keys.DESIRED_SERVICES)
    listed = values.get(keys.DESIRED_HOSTS)
    specs = dict(desired.services) if desired else {}
    assigned_hosts: dict[str, set[str]] = {}
    for host, assignment in values.all(keys.ASSIGNMENTS).items():
        for spec in assignment.services.values():
            assigned_hosts.setdefault(spec.name, set()).add(host)
            if desired is None or any(entry.key == spec.name for entry in desired.rejected):
                specs[spec.name] = spec
    return DataState(
        specs=specs,
        backups=values.get(keys.BACKUP_POLICIES) or BackupPolicies(),
        workers={name: host.labels for name, host in listed.hosts.items() if "worker" in host.roles} if listed else {},
        volume_hosts={name: placement.host for name, placement in values.all(keys.VOLUMES).items()},
        assigned_hosts=assigned_hosts,
        stopped=frozenset(name for name in specs if keys.STOPS.of(name) in values),
    )


def with_cluster(current: DataState, cluster: Cluster) -> DataState:
    """Return the state after the workers and repositories of hosts.yml are published."""
    return replace(
        current,
        backups=with_repositories(cluster, current.backups, now=0) or BackupPolicies(),
        workers={host.name: host.labels for host in cluster.hosts_with_role("worker")},
    )


def with_services(current: DataState, cluster: Cluster, services: Services) -> DataState:
    """Return the state after an application's services are published. Other applications are unchanged."""
    others = {name: spec for name, spec in current.specs.items() if spec.app != services.app}
    return replace(
        current,
        specs=others | {service.name: service.spec() for service in services},
        backups=with_volume_policies(current.backups, services.app, backup_policies(cluster, services), now=0)
        or current.backups,
        writers=services.declared_writers(),
    )


def find_data_risks(before: DataState, after: DataState) -> tuple[DataRisk, ...]:
    """Return the risks of replacing `before` with `after`, each with a distinct ID."""
    before, after = _without_members(before), _without_members(after)
    risks = (
        *_removed_services(before, after),
        *_detached_data(before, after),
        *_databases_without_volumes(before, after),
        *_new_writers(before, after),
        *_reduced_backups(before.backups, after.backups),
    )
    return tuple({risk.id: risk for risk in risks}.values())


def _without_members(state: DataState) -> DataState:
    """Represent each replicated database as a single server, because its members have the same data."""
    specs, volume_hosts = {name: spec for name, spec in state.specs.items() if not spec.is_member}, dict(state.volume_hosts)
    for name, database in find_databases(state.specs.values()).items():
        if database.members:
            specs[name] = replace(database.members[0], name=name, replicas=Replicas(), labels={})
            volume_hosts.setdefault(database.volume, "")
    return replace(state, specs=specs, volume_hosts=volume_hosts)


def _data_mounts(spec: ServiceSpec, state: DataState) -> Iterator[VolumeMount]:
    """Yield the mounts that contain a service's data. A read-only named volume counts if no service writes to it."""
    for mount in (mount for mount in spec.volumes if mount.source not in state.absent_paths):
        if mount.is_pinned and not (spec.replicas.all or _is_stopped(spec)) and mount.source not in state.volume_hosts:
            # A volume that was never placed has no data. A stopped service is exempt: it may have had `replicas: all`.
            continue
        others = (m for other in state.specs.values() for m in other.volumes if m.source == mount.source)
        if writes_data(mount) or (mount.is_named and not any(map(writes_data, others))):
            yield mount


def _is_stopped(spec: ServiceSpec) -> bool:
    return not (spec.is_job or spec.replicas.all or spec.replicas.max)


def _removed_services(before: DataState, after: DataState) -> Iterator[DataRisk]:
    added = [spec for name, spec in after.specs.items() if name not in before.specs]
    for name, old in before.specs.items():
        if name in after.specs or not (mounts := list(_data_mounts(old, before))):
            continue
        sources = ", ".join(dict.fromkeys(mount.source for mount in mounts))
        renamed = next((new for new in added if not any(_detachment(m, old, new, before, after) for m in mounts)), None)
        if renamed is None:
            yield DataRisk(RiskKind.REMOVE, (name,), f"{name} is removed, and leaves its data behind in {sources}")
        elif name in before.assigned_hosts or not (_is_stopped(old) or name in before.stopped):
            # A stop-first update orders the instances of one service, but not those of two different services.
            message = f"{name} is removed, and may still be using {sources} when {renamed.name} starts"
            hint = f"to rename it safely, first stop it under its old name: inv service.stop {name}"
            yield DataRisk(RiskKind.REMOVE, (name,), message, hint)


def _detached_data(before: DataState, after: DataState) -> Iterator[DataRisk]:
    for name, old in before.specs.items():
        if (new := after.specs.get(name)) is None:
            continue
        for mount in _data_mounts(old, before):
            if cause := _detachment(mount, old, new, before, after):
                message = f"{name} would start without its data in {mount.target}: {cause}"
                yield DataRisk(RiskKind.DETACH, (name, mount.source), message, _rename_hint(mount, new, after))


def _detachment(mount: VolumeMount, old: ServiceSpec, new: ServiceSpec, before: DataState, after: DataState) -> str:
    """Describe why `new` would not find the data that `old` has in `mount`. Empty if it would."""
    successor = next((m for m in new.volumes if m.target == mount.target), None)
    if successor is None:
        target = next((m.target for m in new.volumes if m.source == mount.source), None)
        return f"{mount.source} is mounted at {target} instead" if target else f"{mount.source} is no longer mounted"
    if successor.source != mount.source:
        return f"{successor.source} replaces {mount.source}"
    if old.engine and not new.engine:
        return f"without `{old.engine}`, the image may not find its data directory"
    if hidden := [path for path in _targets(new) - _targets(old) if path.startswith(f"{mount.target}/")]:
        return f"a new mount hides {min(hidden)}"
    # `service.scale` can replace `replicas: all` with 0. Neither that nor its reversal changes any instance's directory.
    is_pause = _is_stopped(new) or (_is_stopped(old) and mount.source not in before.volume_hosts)
    has_choice = len(before.possible_hosts(old) | after.possible_hosts(new)) > 1
    changes_scope = not mount.shared and old.replicas.all != new.replicas.all and has_choice and not is_pause
    if mount.is_named and (mount.shared != successor.shared or changes_scope):
        return f"{mount.source} changes from {_storage(mount, old)} to {_storage(successor, new)}"
    if mount.source in new.written_host_paths and has_choice and _has_one_directory(old) and _has_several_instances(new):
        return f"{mount.source} changes from a single directory to a directory on each worker"
    follows_data = successor.shared or (mount.is_named and not old.replicas.all)
    if not follows_data and (hosts := _hosts_left(old, new, before, after)):
        return f"{mount.source} stays on {', '.join(sorted(hosts))} when the service moves"
    return ""


def _has_one_directory(spec: ServiceSpec) -> bool:
    """Return whether a service uses one host's directory. A service that is scaled to 0 retains its hosts."""
    return not spec.replicas.all and (spec.replicas.max or len(named_hosts(spec.labels))) == 1


def _has_several_instances(spec: ServiceSpec) -> bool:
    return spec.replicas.all or spec.replicas.max > 1


def _targets(spec: ServiceSpec) -> set[str]:
    return {*(mount.target for mount in spec.volumes), *(entry.partition(":")[0] for entry in spec.options.tmpfs)}


def _storage(mount: VolumeMount, spec: ServiceSpec) -> str:
    return "shared storage" if mount.shared else "a directory on each worker" if spec.replicas.all else "a single directory"


def _hosts_left(old: ServiceSpec, new: ServiceSpec, before: DataState, after: DataState) -> set[str]:
    """Return the hosts with local data that the service leaves, including a removed worker that its labels named."""
    if removed := named_hosts(old.labels) - named_hosts(new.labels) - after.workers.keys():
        return removed
    workers = before.workers.keys() & after.workers.keys()
    previous, possible = before.possible_hosts(old) & workers, after.possible_hosts(new) & workers
    if (assigned := before.assigned_hosts.get(old.name)) and not old.is_job:
        return (assigned & previous) - possible
    # No running instance ties the service to its host, so the next instance may start on any newly eligible host.
    return previous if len(previous) == 1 and possible != previous else previous - possible


def _rename_hint(mount: VolumeMount, new: ServiceSpec, after: DataState) -> str:
    """Suggest `volume.rename` if a new volume takes the place of one that no service uses any more."""
    is_used = any(m.source == mount.source for spec in after.specs.values() for m in spec.volumes)
    name = next((m.source for m in new.volumes if m.target == mount.target and m.is_pinned), None)
    if not name or is_used or name in after.volume_hosts or mount.source not in after.volume_hosts:
        return ""
    return f"to keep its data and backups, first run: inv volume.rename {mount.source} {name}"


def _databases_without_volumes(before: DataState, after: DataState) -> Iterator[DataRisk]:
    """Yield a risk for each new database server whose first crash would delete its data."""
    for name, spec in after.specs.items():
        if name not in before.specs and (directory := unprotected_data_directory(spec)):
            message = f"{name} has no volume, so every restart would delete its data in {directory}"
            volume = f"{short_name(spec.app, name)}:{directory}"
            yield DataRisk(RiskKind.NO_VOLUME, (name,), message, f"list that in `tmpfs`, or keep it: volumes: [{volume}]")


def _concurrent_writers(state: DataState) -> Iterator[tuple[VolumeMount, frozenset[str]]]:
    """Yield (mount, service names) for each pair of services that can write to the same data at the same time.

    The set has a single name if two instances of the same service can do so.
    """
    by_path: dict[str, dict[str, VolumeMount]] = {}
    for name, spec in sorted(state.specs.items()):
        for mount in filter(writes_data, spec.volumes):
            by_path.setdefault(host_path(mount), {})[name] = mount
    for mounts in by_path.values():
        for pair in combinations_with_replacement(mounts, 2):
            first, second = (state.specs[name] for name in pair)
            if first is second:
                overlaps = first.can_overlap and not mounts[first.name].shared
            else:
                is_local = not any(mounts[name].is_named or mounts[name].shared for name in pair)
                overlaps = not (is_local and state.possible_hosts(first).isdisjoint(state.possible_hosts(second)))
            if overlaps:
                yield mounts[first.name], frozenset(pair)


def _new_writers(before: DataState, after: DataState) -> Iterator[DataRisk]:
    existing = {(host_path(mount), names) for mount, names in _concurrent_writers(before)}
    by_source: dict[str, set[str]] = {}
    for mount, names in _concurrent_writers(after):
        if (host_path(mount), names) not in existing and not names <= after.writers.get(host_path(mount), set()):
            by_source.setdefault(mount.source, set()).update(names)
    for source, services in by_source.items():
        *others, last = ordered = sorted(services)
        writers = f"{', '.join(others)} and {last}" if others else f"during an update, two instances of {last}"
        remedy = "give each its own volume" if others else "remove `update: start-first`"
        yield DataRisk(
            RiskKind.SHARE,
            (source,),
            f"{writers} would write to {source} at once, which corrupts a database",
            f"{remedy}, or declare the sharing: {{source: {source}, target: PATH, writers: [{', '.join(ordered)}]}}",
        )


def _reduced_backups(before: BackupPolicies, after: BackupPolicies) -> Iterator[DataRisk]:
    """Yield a risk for each change that removes a repository or weakens a volume's backup policy.

    Repositories are compared by location, so that renaming a repository is not a risk.
    """
    remaining = set(after.locations.values())
    for name, location in before.locations.items():
        if location not in remaining:
            change = f"changes to {after.locations[name]}" if name in after.locations else "is removed"
            message = f"the repository {name} {change}; the cluster can no longer restore the backups in {location}"
            yield DataRisk(RiskKind.REPOSITORY, (name,), message)
    for volume, old in before.volumes.items():
        if (new := after.volumes.get(volume)) is None:
            yield DataRisk(RiskKind.BACKUP_OFF, (volume,), f"{volume} is no longer backed up")
            continue
        if new.keep < old.keep:
            message = f"backups of {volume} are deleted after {_instead_of(new.keep, old.keep)}, including existing ones"
            yield DataRisk(RiskKind.BACKUP_KEEP, (volume,), message)
        elif new.continuous < old.continuous:
            period = f"the last {_instead_of(new.continuous, old.continuous)}" if new.continuous else "its dumps"
            yield DataRisk(RiskKind.BACKUP_KEEP, (volume,), f"{volume} can be restored only to {period}")
        if new.every > old.every:
            message = f"{volume} is backed up every {_instead_of(new.every, old.every)}"
            yield DataRisk(RiskKind.BACKUP_EVERY, (volume,), message)
        unused = remaining - {after.locations.get(name) for name in new.destinations}
        if dropped := [name for name in old.destinations if before.locations.get(name) in unused]:
            yield DataRisk(RiskKind.BACKUP_TO, (volume,), f"{volume} is no longer backed up to {', '.join(dropped)}")


def _instead_of(new: float, old: float) -> str:
    return f"{format_interval(new)} instead of {format_interval(old)}"
