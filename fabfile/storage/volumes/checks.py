"""Decide whether a volume can be moved, backed up or removed.

Each `plan_*` function returns what to act on, or raises an error with a hint. The layout checks reject changes that
mounts or symlinks would make unsafe. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

from nexus_agents.protocol.backups import BackupPolicy
from nexus_agents.protocol.capacity import named_hosts
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.protocol.volumes import RENAMING, VOLUME_NAME

from ...common.errors import InputError, RefusedError
from ...common.formatting import format_bytes, sanitize_line
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster, Host, majority
from ...config.model.postgres import MEMBERS
from ...config.model.service import VOLUMES_DIRECTORY, Services
from .model import Placement, VolumeDirectory, VolumeSurvey, colocated_volumes, named_volumes

_FREE_SPACE_MARGIN = 64 << 20  # bytes that must remain free after a copy
_LIST_HINT = "inv volume.list"


def move_errors(survey: VolumeSurvey, placement: Placement, target: Host) -> list[str]:
    """Return the reasons why the volume cannot move to the target host. Free space is checked separately."""
    errors, directory = target_host_errors(survey, placement.name, target), survey.directory(placement.name, placement.host)
    if not placement.host:
        errors.append(f"the host of {placement.name} is unknown: its entry in Consul is corrupt; specify a host that has it")
    elif placement.host in survey.unavailable:
        errors.append(f"{placement.host}, which has the data, {survey.unavailable[placement.host]}")
    elif directory is None:
        errors.append(f"{placement.host} has no data for it")
    return errors


def _host_path_errors(survey: VolumeSurvey, name: str, target: Host) -> list[str]:
    """Return an error for each service that would leave a host path behind, unless its labels name the target."""
    return [
        f"{spec.name} also writes to {path}, which does not move; copy it to {target.name}, and deploy "
        f"`labels: {{host: {target.name}}}` first"
        for spec in survey.specs
        if name in spec.pinned_volumes and target.name not in named_hosts(spec.labels)
        for path in spec.written_host_paths
    ]


def target_host_errors(survey: VolumeSurvey, name: str, host: Host) -> list[str]:
    """Return the reasons why the services that use the volume cannot run on the host."""
    errors = [] if host.has_role("worker") else [f"{host.name} is not a worker"]
    for spec in survey.specs:
        labels = spec.labels if name in named_volumes(spec) else {}
        if missing := [f"{key}: {value}" for key, value in host.missing_labels(labels).items()]:
            errors.append(f"{spec.name} uses it, but {host.name} lacks the required labels: {', '.join(missing)}")
    if (members := survey.members(name)) and host.name not in members:
        errors.append(f"{host.name} has no member of {survey.group(name)}; they are on {_join_names(sorted(members))}")
    if host.name in survey.unavailable:
        errors.append(f"{host.name} {survey.unavailable[host.name]}")
    return list(dict.fromkeys(errors))  # each service appears twice: as deployed, and as in services.yml


def free_space_errors(free: int, host: str, needed: int) -> list[str]:
    """Return a list with one error if `free` bytes are less than `needed` bytes plus a margin, or else an empty list."""
    if free >= needed + _FREE_SPACE_MARGIN:
        return []
    return [
        f"{host} has too little disk space: {format_bytes(free)} free, "
        f"needs {format_bytes(needed)} plus a margin of {format_bytes(_FREE_SPACE_MARGIN)}"
    ]


def check_volume_name(name: str) -> None:
    """Raise InputError if the name is not a valid volume name."""
    if not VOLUME_NAME.fullmatch(name):
        raise InputError(["NAME: a volume name may contain only letters, digits, . _ and -"], _LIST_HINT)


def plan_move(survey: VolumeSurvey, cluster: Cluster, name: str, host: str) -> list[Placement]:
    """Return the placements of the volume and of the volumes that must move with it.

    Some of the volumes may already be on the host, or may be adopted there (see `VolumeSurvey.can_adopt`).

    Raises:
        RefusedError: The volumes cannot move to the host.
    """
    held = survey.placements.get(name)
    if not (held and held.hold is not None and held.host == host):  # such a move only lifts the hold
        refuse_replicated(survey, name, "be moved", "inv host.remove HOST gives that host's member to a spare worker")
    placement, target = require_placement(survey, name), require_host(cluster, host)
    others = [other for volume in colocated_volumes(survey.specs, name)[1:] if (other := survey.placement(volume))]
    for each in (placement, *others):
        require_no_rename(survey, each.name)
    adopted = [p for p in (placement, *others) if survey.can_adopt(p, host)]
    to_move = [p for p in (placement, *others) if p.host != host and p not in adopted]
    errors = [error for p in to_move for error in move_errors(survey, p, target)]
    errors += [error for p in to_move for error in _host_path_errors(survey, p.name, target)]
    errors += [error for p in adopted for error in target_host_errors(survey, p.name, target)]
    if to_move and not errors:
        on_own_disk = [p for p in to_move if (directory := survey.directory(p.name, host)) and directory.mounted]
        errors = [
            error for p in on_own_disk for error in free_space_errors(survey.free_space(p.name, host), host, survey.size(p))
        ]
        errors += free_space_errors(survey.free[host], host, sum(survey.size(p) for p in to_move if p not in on_own_disk))
    if not errors:
        return [placement, *others]
    recovery_hint = f"recover {placement.host}, or restore a backup elsewhere: inv volume.restore {name} --host {host}"
    raise RefusedError(
        Refusal.VOLUME_TRANSFER_BLOCKED,
        "\n".join(dict.fromkeys(errors)),
        recovery_hint if placement.host in survey.unavailable else _LIST_HINT,
    )


def plan_backup(survey: VolumeSurvey, name: str) -> Placement:
    """Return the placement to back up from. Raises RefusedError if the data is unavailable or incomplete."""
    placement = require_placement(survey, name)
    if not placement.host:
        raise RefusedError(
            Refusal.VOLUME_NOT_PLACED,
            f"the host of {name} is unknown: its entry in Consul is corrupt",
            f"inv volume.move {name} HOST",
        )
    if placement.host in survey.unreachable:
        raise RefusedError(
            Refusal.HOST_UNREACHABLE,
            f"{placement.host}, the host of {name}, is unreachable: {survey.unreachable[placement.host]}",
            "inv status",
        )
    if survey.directory(name, placement.host) is None:
        raise RefusedError(Refusal.VOLUME_DATA_MISSING, f"{placement.host} has no data for {name}", _LIST_HINT)
    return placement


def select_dump_loader(
    name: str, services: Services, deployed: Mapping[str, ServiceSpec], policy: BackupPolicy | None
) -> tuple[ServiceSpec, tuple[str, ...]]:
    """Return the deployed service that loads a dump of the volume, and its `restore` command.

    The volume's current backup method does not matter. The command comes from services.yml, or else from the deployed
    policy. The command never comes from the backup, which a compromised worker may have written.

    Raises:
        RefusedError: There is no such service, or there are several.
    """
    commands = {policy.service: policy.load} if policy and policy.load else {}
    commands |= {s.entry_name: s.restore for s in services if s.restore}
    mounting = [spec for spec in deployed.values() if any(m.source == name and not m.read_only for m in spec.volumes)]
    writers = {spec.entry_name: spec for spec in mounting}
    loaders = [service for service in writers if service in commands]
    if (owner := services.dump_service(name)) and owner.name in loaders:
        loaders = [owner.name]
    if len(loaders) == 1:
        return writers[loaders[0]], tuple(commands[loaders[0]])
    if loaders:
        problem, step = f"{_join_names(loaders)} each have a `restore` command", "remove all but one from services.yml"
    elif writers:
        problem, step = "no `restore` command can load it", f"add `restore` to {' or '.join(writers)} in services.yml"
    else:
        problem, step = f"no deployed service writes to {name}", "deploy one that has a `restore` command"
    hint = f"{step}, or save the dump: inv volume.download {name} FILE"
    raise RefusedError(Refusal.NOT_CONFIGURED, f"this backup is a dump, but {problem}", hint)


def find_only_copy(survey: VolumeSurvey, name: str) -> VolumeDirectory:
    """Return the copy to back up when no manager is reachable. Raises RefusedError unless there is exactly one."""
    copies = [directory for directory in survey.directories if directory.name == name]
    if len(copies) != 1:
        hosts = _join_names([directory.host for directory in copies]) if copies else "no reachable host"
        raise RefusedError(
            Refusal.VOLUME_AMBIGUOUS, f"no manager reports the placement of {name}, and it is on {hosts}", "inv status"
        )
    return copies[0]


def plan_removal(survey: VolumeSurvey, name: str, host: str) -> tuple[VolumeDirectory, Placement | None]:
    """Return the directory to delete, and the placement if that directory is the active copy.

    Raises:
        RefusedError: The volume is in use, is on an unreachable host, or is on several hosts.
        InputError: The volume does not exist.
    """
    require_no_rename(survey, name)
    users = survey.services(name) + survey.services(name, "per-host") + survey.services(name, "shared")
    placement = survey.placements.get(name)
    target = host or (placement.host if placement else "")
    if not host or host in survey.members(name) or (placement and host == placement.host):
        refuse_replicated(survey, name, "be removed", "remove the database from services.yml, then run inv deploy")
    if users and (not placement or target == placement.host):
        hint = f"remove {_join_names(users)} from services.yml, then run inv deploy"
        verb = "uses" if len(users) == 1 else "use"
        raise RefusedError(Refusal.VOLUME_IN_USE, f"{_join_names(users)} {verb} {name}", hint)
    if target in survey.unreachable:
        raise RefusedError(
            Refusal.HOST_UNREACHABLE,
            f"{target}, which has {name}, is unreachable: {survey.unreachable[target]}",
            "inv status",
        )
    copies = [copy for copy in survey.directories if copy.name == name and target in ("", copy.host)]
    if len(copies) > 1:
        raise RefusedError(
            Refusal.VOLUME_AMBIGUOUS,
            f"{name} is on {_join_names([copy.host for copy in copies])}",
            f"specify one: inv volume.remove {name} --host HOST",
        )
    if copies or (placement and target == placement.host):
        return (
            copies[0] if copies else VolumeDirectory(name, target or "?")
        ), placement if placement and target == placement.host else None
    if (standby := survey.standby_of(name)) and standby.record.standby == host:
        hint = "remove `standby` from the volume in services.yml, then run inv deploy"
        raise RefusedError(Refusal.VOLUME_REPLICATED, f"{host} has the standby of {name}", hint)
    raise _unknown_volume_error(survey, name)


def require_placement(survey: VolumeSurvey, name: str) -> Placement:
    """Return the volume's placement. Raises InputError if it is unknown, or RefusedError if it is shared or per-host."""
    require_single_host(survey, name)
    placement = survey.placement(name)
    if placement is None:
        raise _unknown_volume_error(survey, name)
    return placement


def require_no_rename(survey: VolumeSurvey, name: str) -> None:
    """Raise RefusedError if an unfinished rename holds both this name and another one.

    Until the rename is committed, the data may be under either name.
    """
    commands = {p.name: p.command for p in survey.placements.values() if p.hold == RENAMING}
    if name in commands and list(commands.values()).count(commands[name]) > 1:
        hint = f"finish it: inv {sanitize_line(commands[name])}"
        raise RefusedError(Refusal.UNFINISHED_OPERATION, f"{name} is part of an unfinished rename", hint)


def require_single_host(survey: VolumeSurvey, name: str) -> None:
    """Raise RefusedError if the volume is shared, or if each worker has a separate copy (`replicas: all`)."""
    if users := survey.services(name, "shared"):
        raise RefusedError(
            Refusal.VOLUME_SHARED,
            f"{name} is shared by all workers ({_join_names(users)}): Nexus Ops does not move or copy shared volumes",
        )
    if users := survey.services(name, "per-host"):
        raise RefusedError(
            Refusal.VOLUME_PER_HOST,
            f"{name} is not on a single host: with `replicas: all`, every worker of {_join_names(users)} has its own data",
        )


def refuse_replicated(survey: VolumeSurvey, name: str, action: str, hint: str) -> None:
    """Raise RefusedError if a group replicates the volume. `action` completes "it cannot ...", as in "be moved"."""
    if group := survey.group(name):
        problem = f"{name} is replicated by the members of {group}, so it cannot {action}"
        raise RefusedError(Refusal.VOLUME_REPLICATED, problem, hint)


def require_renamable(survey: VolumeSurvey, name: str) -> None:
    """Raise RefusedError unless the volume is a plain directory on a single host."""
    require_single_host(survey, name)
    refuse_replicated(survey, name, "be renamed", "deploy with `replicas: 1`, rename it, then deploy with `replicas: 3`")
    if survey.standby_of(name):
        hint = "remove `standby` from its services' volumes and deploy; run this again; then add it again and deploy"
        raise RefusedError(Refusal.VOLUME_REPLICATED, f"{name} has a standby, so it cannot be renamed", hint)


def require_host(cluster: Cluster, name: str) -> Host:
    """Return the host with this name, or raise InputError."""
    hosts = {host.name: host for host in cluster.hosts}
    if name not in hosts:
        raise InputError([f"{name}: host not found in {cluster.source.name}"], f"hosts: {', '.join(hosts)}")
    return hosts[name]


def _unknown_volume_error(survey: VolumeSurvey, name: str) -> InputError:
    known = sorted({*survey.placements, *(d.name for d in survey.directories)} - {name})
    return InputError(
        [f"{name}: volume not found" + (f" on any host; existing volumes: {_join_names(known)}" if known else "")],
        _LIST_HINT,
    )


def _join_names(names: Collection[str]) -> str:
    return ", ".join(names)


class VolumeChange(Enum):
    """What a command does to the volume's directory on one host."""

    REPLACE = "replace"
    MOVE = "move"
    RENAME = "rename"
    REMOVE = "remove"


class LayoutFeature(Enum):
    """How a volume differs from a plain directory. The values are the first words of `volume.sh layout`."""

    SYMLINK = "symlink"
    IMAGE = "image"  # the volume is in an application's standby image
    LINKED = "linked"  # another volume is a symlink into this one, or a bind mount from it
    DISK = "disk"
    DISK_MISSING = "disk-missing"
    RESERVED = "reserved"  # something other than a directory has the path that is reserved for old copies
    MOUNT = "mount"
    OVERLAP = "overlap"  # a mount elsewhere has its source or its mount point in this volume


@dataclass(frozen=True, slots=True)
class LayoutFinding:
    """A layout feature of a volume. `path` is the affected path, or empty if the feature concerns the volume itself."""

    feature: LayoutFeature
    path: str = ""


def parse_layout(lines: Iterable[str]) -> list[LayoutFinding]:
    """Parse the output of `volume.sh layout`. Raises ValueError for an unknown line."""
    return [
        LayoutFinding(LayoutFeature(word), sanitize_line(path)) for word, _, path in (line.partition(" ") for line in lines)
    ]


def check_layout(name: str, host: str, findings: Iterable[LayoutFinding], change: VolumeChange) -> None:
    """Raise RefusedError, with the steps to take, if the change could delete or misplace data."""
    for finding in findings:
        if obstacle := _layout_obstacle(name, finding, VolumeChange.MOVE if change is VolumeChange.RENAME else change):
            problem, steps = obstacle
            raise RefusedError(
                Refusal.VOLUME_LAYOUT_UNSAFE,
                f"cannot {change.value} {name} on {host}: {problem}; nothing was changed",
                f"stop the services that use it (inv service.stop NAME); on {host}, {steps}; then run the command again",
            )


def _layout_obstacle(name: str, finding: LayoutFinding, change: VolumeChange) -> tuple[str, str] | None:
    """Return the problem and the steps that fix it, or None if the finding does not prevent the change."""
    volume, path = f"{VOLUMES_DIRECTORY}/{name}", finding.path
    match finding.feature, change:
        case LayoutFeature.MOUNT, _:
            return f"it contains the mount point {path}", f"unmount {path} (and mount it again afterwards if you need it)"
        case LayoutFeature.OVERLAP, _:
            problem = f"the mount at {path} is a bind mount from it, or is inside it under another path"
            return problem, f"unmount {path} (and mount it again afterwards if you need it)"
        case LayoutFeature.LINKED, _:
            problem = f"the volume {path} is a symlink into it or a bind mount from it"
            return problem, f"replace {path} with the directory that it points to"
        case LayoutFeature.SYMLINK, _:
            steps = {
                VolumeChange.REPLACE: f"run `rm {volume} && mkdir {volume} && mount --bind {path} {volume}` "
                "and add the mount to /etc/fstab",
                VolumeChange.MOVE: f"run `rm {volume} && cp -a {path} {volume}`",
                VolumeChange.REMOVE: f"run `rm {volume}`, and delete {path} if you no longer need the data",
            }
            return f"it is a symlink to {path}", steps[change]
        case LayoutFeature.IMAGE, _:
            return "it belongs to a standby image", "let it apply its record (inv deploy)"
        case LayoutFeature.DISK, VolumeChange.MOVE:
            return "it is a mount point", f"mount the disk elsewhere, also in /etc/fstab, and copy its files to {volume}"
        case LayoutFeature.DISK, VolumeChange.REMOVE:
            return "it is a mount point", f"unmount {volume} and remove it from /etc/fstab (the disk retains its data)"
        case LayoutFeature.DISK_MISSING, VolumeChange.REPLACE | VolumeChange.MOVE:
            marker = f"{VOLUMES_DIRECTORY}/.disk-{name}"
            return "its disk is not mounted", f"mount the disk at {volume}, or delete {marker} if it is gone"
        case LayoutFeature.RESERVED, VolumeChange.REPLACE:
            return f"{path} is not a directory", f"delete {path}"
    return None


def lacks_quorum(survey: VolumeSurvey, name: str) -> bool:
    """Return whether the volume is replicated, and too few members are available for its leader to have a replica."""
    return bool(survey.group(name)) and len(survey.available_members(name)) < majority(MEMBERS)
