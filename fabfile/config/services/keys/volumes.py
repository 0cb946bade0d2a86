"""The `volumes`, `backup` and `restore` keys, and conflicts between mounts.

`validate_volumes` checks each entry. `find_volume_errors` checks volumes against other keys and services, because the
location of the data determines where a service can run.

`find_nested_mount_errors` rejects mounts whose path leads through a directory that a service can write to. systemd and
Docker resolve mount paths as root at every start. A service that can replace one component with a symlink could mount any
host path, or have a mount point created anywhere. A check on the host alone would race with that service.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from voluptuous import Invalid, MultipleInvalid, Optional, Required, Schema

from nexus_agents.protocol.root_access import describe_mount_exposure
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount

from ....common.errors import KeyPath, ValidationError
from ....common.formatting import quote_value
from ...model.cluster import Cluster
from ...model.service import Service, Services, VolumeBackup, host_path
from ...yaml import schema, validators
from ...yaml.document import YamlDocument
from ...yaml.schema import Key, validator
from . import process
from .replicas import validate_replicas

MAX_VOLUMES = 16  # per service, so that they fit in one Consul transaction of the primary
_validate_volume_name = validators.pattern_validator(
    r"[A-Za-z0-9][A-Za-z0-9._-]*", "a valid volume name (letters, digits, . _ and -)", 63
)
_validate_min_free = validators.size_validator("1M", "20G")
_ASYNC = "async"
_READ_ONLY_BY_MODE = {"ro": True, "rw": False}
_DOCKER_MOUNT_OPTIONS = ("cached", "consistent", "delegated", "nocopy", "rprivate", "rshared", "rslave", "z", "Z")

STANDBY_HINT = "see docs/guides/volumes.md#give-a-volume-a-standby"
BACKUP_HINT = "see docs/guides/backups.md"
_HOUR, _DAY = 3600, 86400


@validator(
    {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}, "minItems": 1}]},
    "a name, or a list of names",
)
def _validate_repository_names(value: object) -> tuple[str, ...]:
    names = value if isinstance(value, list) else [value]
    if names and all(isinstance(name, str) for name in names):
        with suppress(Invalid):
            return tuple(dict.fromkeys(map(validators.validate_identifier, names)))
    raise schema.MessageOnlyError("must name repositories from `backups` in hosts.yml, such as [offsite]")


def _interval_or_false(minimum: int, maximum: int, example: str) -> Callable[[object], float]:
    """Return a validator whose result is in seconds, or 0 for `false`."""
    interval = validators.interval_validator(minimum, maximum, f"{example}, or false")

    @validator({"anyOf": [{"enum": [False]}, interval.schema]}, f"`false`, or {interval.range}")
    def validate(value: object) -> float:
        return 0.0 if value is False else float(interval(value))

    return validate


_REQUIRED_WITHOUT_POSTGRES = {
    "every": "is required: the time between two backups, such as 10m",
    "keep": "is required: how long backups are retained, such as 30d",
}
_POLICY_KEYS = (
    Key(
        "every",
        validators.interval_validator(10, 31 * _DAY, "10m"),
        "the time between two backups",
        "required, or `1h` with `postgres`",
    ),
    Key(
        "keep",
        validators.interval_validator(_HOUR, 3650 * _DAY, "30d"),
        "how long backups are retained; older ones are thinned out, and the newest is never deleted",
        "required, or `30d` with `postgres`",
    ),
    Key("to", _validate_repository_names, "the repositories, from `backups` in hosts.yml", "all"),
    Key(
        "live",
        validators.validate_boolean,
        "copy the files while the service runs, which is unsafe for a database",
        "`false`: the service's `backup` command, or else a short stop",
    ),
    Key(
        "drill",
        _interval_or_false(30, 365 * _DAY, "1d"),
        "the time between two restore drills",
        "`false`, or `1d` with `postgres`",
    ),
    Key(
        "continuous",
        _interval_or_false(_HOUR, 90 * _DAY, "7d"),
        "with `postgres`, the period in which "
        "[any second can be restored](../guides/recovery.md#restore-postgresql-to-any-second); at most `keep`",
        "`7d`, or `keep` if that is shorter",
    ),
    Key("limit", validators.size_validator("1K", "10M"), "the maximum upload rate, in bytes per second", "none"),
)
_POLICY_SCHEMA = Schema(schema.schema_for_keys(_POLICY_KEYS))


@validator({"anyOf": [{"enum": [False]}, schema.json_schema_for_keys(_POLICY_KEYS)]}, "a mapping, or `false`")
def _validate_backup(value: object) -> VolumeBackup | None:
    if value is False:
        return None
    if not isinstance(value, dict):
        raise Invalid("is not false or a mapping such as {every: 10m, keep: 30d}")
    backup = VolumeBackup(**_POLICY_SCHEMA(value))
    if backup.keep < backup.every and "keep" not in value:
        raise Invalid("requires a `keep` that is at least as long", ["every"])
    if backup.keep < backup.every:
        raise Invalid("is shorter than `every`, so only one backup would exist", ["keep"])
    if backup.continuous and backup.continuous > backup.keep:
        raise Invalid("is longer than `keep`; shorten it, or raise `keep`", ["continuous"])
    return backup


@validator({"type": "array", "items": {"type": "string"}, "minItems": 1}, "a list of service names")
def _validate_writers(value: object) -> tuple[str, ...]:
    if not (isinstance(value, list) and value and all(isinstance(name, str) for name in value)):
        raise schema.MessageOnlyError("must list the services that write to the volume, such as [web, worker]")
    return tuple(value)


@validator({"enum": [True, False, _ASYNC]}, "`true`, `async` or `false`")
def _validate_standby(value: object) -> bool | str:
    if isinstance(value, bool):
        return value
    if value != _ASYNC:
        raise Invalid("is not true, async or false (true and false without quotes)")
    return _ASYNC


_SHORT_FORM_JSON_SCHEMA = {
    "type": "string",
    "pattern": r"^([A-Za-z0-9][A-Za-z0-9._-]*:)?/[^:,\"'\s]*(:/[^:,\"'\s]*)?(:r[ow])?$",
}
_LONG_FORM_JSON_SCHEMA = {
    "type": "object",
    "required": ["source", "target"],
    "additionalProperties": False,
    "properties": {
        "source": validators.STRING_JSON_SCHEMA,
        "target": validators.STRING_JSON_SCHEMA,
        "read_only": {"type": "boolean"},
        "shared": {"type": "boolean"},
        "standby": _validate_standby.schema,
        "min_free": _validate_min_free.schema,
        "writers": _validate_writers.schema,
        "backup": _validate_backup.schema,
    },
}

# A command uses these host directories directly. Mounting over one would hide its libraries or devices.
_SYSTEM_DIRECTORY = re.compile(
    r"/(bin|boot|dev|etc|home|lib(32|64|x32)?|proc|root|run|sbin|sys|tmp|usr(/(bin|lib|local|sbin))?|var(/(lib(/private)?|tmp))?)"
    r"|/(dev|proc|sys)/.*"
)

NESTED_MOUNT_HINT = "root resolves mount paths at every start; see Mounts in docs/reference/service-runtime.md"
_SERVICE_STATE_DIRECTORY = re.compile(r"(?:/var/lib(?:/private)?|(?:/var)?/run)/nexus-svc-([^/.]+)[^/]*(?=/)")
# A command's /tmp is empty at each start and a mount point cannot be renamed, so only deeper paths can be redirected.
_IN_PRIVATE_TMP = re.compile(r"(?:/var)?/tmp/[^/]+(?=/)")


def _validate_mount_path(value: object) -> str:
    """Validate and normalize an absolute path. It must avoid the characters at which systemd or Docker split values."""
    text = validators.validate_string(value)
    if len(text) > 1024 or not re.fullmatch(r"/[A-Za-z0-9._~@+=/-]*", text):
        raise Invalid("is not an absolute path (letters, digits, . _ ~ @ + = - and /)")
    if {".", ".."} & set(text.split("/")) or "//" in text:
        raise Invalid("must not contain .., // or a . component")
    return text.rstrip("/") or "/"


def _validate_volume_source(value: object) -> str:
    """Accept a volume name or a host path."""
    text = validators.validate_string(value)
    if text.startswith("/"):
        return _validate_mount_path(text)
    if text.startswith((".", "~")) or "/" in text:
        raise Invalid(
            "is a local path, which the hosts do not have; copy it to the hosts and use its absolute path, "
            "or use a named volume such as data:/srv/data"
        )
    return str(_validate_volume_name(text))


def _validate_volume_target(value: object) -> str:
    target = _validate_mount_path(value)
    if target == "/":
        raise Invalid("would hide the service's entire file system; choose a subdirectory")
    return target


_VOLUME_SCHEMA = Schema(
    schema.strict_mapping(
        {
            Required("source", "is required: a volume name or a host path"): _validate_volume_source,
            Required("target", "is required: the path at which it is mounted"): _validate_volume_target,
            Optional("read_only"): validators.validate_boolean,
            Optional("shared"): validators.validate_boolean,
            Optional("standby"): _validate_standby,
            Optional("min_free"): _validate_min_free,
            Optional("writers"): _validate_writers,
            Optional("backup"): _validate_backup,
        }
    )
)


def validate_volume(value: object) -> VolumeMount:
    """Parse `data:/srv/data`, `/srv/media:/media:ro`, a mapping, or `/srv/media` (a writable path for a command)."""
    if isinstance(value, dict):
        fields = _VOLUME_SCHEMA(value)
        fields.pop("writers", None)
        if fields.pop("min_free", None) and not fields.get("standby"):
            problem = "requires `standby: true` or `async`; any other volume can use all free space of its disk"
            raise schema.MessageOnlyError(problem, ["min_free"])
        settings = {key: fields.pop(key, None) for key in ("backup", "standby")}
        volume = VolumeMount(**fields)
        for key, setting in settings.items():
            if setting and not volume.is_pinned:
                raise schema.MessageOnlyError("requires a named volume that is not shared, such as source: data", [key])
        return volume
    text = validators.validate_string(value)
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise Invalid("is not a volume such as data:/srv/data or /srv/media:/media:ro")
    if len(parts) == 1:
        if not text.startswith("/"):
            raise Invalid(f"has no target path; use {text[:63]}:/srv/data")
        return VolumeMount(source=_validate_volume_target(text), target=_validate_volume_target(text))
    mode = parts[2] if len(parts) == 3 else "rw"
    if mode not in _READ_ONLY_BY_MODE:
        note = (
            "; Docker's other mount options are not needed"
            if set(mode.split(",")) <= {*_DOCKER_MOUNT_OPTIONS, *_READ_ONLY_BY_MODE}
            else ""
        )
        raise Invalid(f"has the mode {quote_value(mode)}; only ro and rw are supported{note}")
    return VolumeMount(
        source=_validate_volume_source(parts[0]),
        target=_validate_volume_target(parts[1]),
        read_only=_READ_ONLY_BY_MODE[mode],
    )


@validator(
    {"type": "array", "items": {"anyOf": [_SHORT_FORM_JSON_SCHEMA, _LONG_FORM_JSON_SCHEMA]}, "maxItems": MAX_VOLUMES},
    "`NAME:PATH` or `PATH:PATH`, with `:ro` for read-only, or "
    "`{source, target, read_only, shared, standby, min_free, writers, backup}`, "
    f"where `shared` marks a volume that all workers mount (NFS); at most {MAX_VOLUMES}",
)
def validate_volumes(value: object) -> tuple[VolumeMount, ...]:
    """Validate a list of volumes with distinct targets."""
    if not isinstance(value, list):
        raise Invalid("is not a list of volumes, such as [data:/srv/data]")
    if len(value) > MAX_VOLUMES:
        raise schema.MessageOnlyError(f"has {len(value)} entries; the limit is {MAX_VOLUMES}")
    volumes: list[VolumeMount] = []
    errors: list[Invalid] = []
    for n, item in enumerate(value):
        try:
            volume = validate_volume(item)
            if volume.target in {other.target for other in volumes}:
                raise Invalid(f"has the same target as another volume: {volume.target}")
            volumes.append(volume)
        except MultipleInvalid as e:
            e.prepend([n])
            errors += e.errors
        except Invalid as e:
            e.prepend([n])
            errors.append(e)
    if errors:
        raise MultipleInvalid(errors)
    return tuple(volumes)


def declared_backups(entries: Sequence[Any]) -> dict[str, VolumeBackup | None]:
    """Return the `backup` settings in the valid entries of `volumes`, by volume. They are not part of the spec."""
    return {e["source"]: _validate_backup(e["backup"]) for e in entries if isinstance(e, dict) and "backup" in e}


def declared_writers(entries: Sequence[Any]) -> dict[str, tuple[str, ...]]:
    """Return the `writers` settings in the valid entries of `volumes`, by target. They are not part of the spec."""
    return {validate_volume(e).target: tuple(e["writers"]) for e in entries if isinstance(e, dict) and "writers" in e}


def declared_standbys(entries: Sequence[Any]) -> tuple[str, ...]:
    """Return the volumes with a standby in the valid entries of `volumes`. The setting is not part of the spec."""
    return tuple(e["source"] for e in entries if isinstance(e, dict) and e.get("standby"))


def declares_async_standby(entries: Sequence[Any]) -> bool:
    """Return whether any of the valid entries of `volumes` has `standby: async`."""
    return any(isinstance(e, dict) and e.get("standby") == _ASYNC for e in entries)


def declared_min_free(entries: Sequence[Any]) -> int:
    """Return the largest `min_free` in the valid entries of `volumes`, in bytes, or 0. It is not part of the spec."""
    return max((_validate_min_free(e["min_free"]) for e in entries if isinstance(e, dict) and "min_free" in e), default=0)


def find_standby_errors(services: Services, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each conflict between a volume's `standby` setting and other keys or services."""
    yield from _find_mixed_standbys(services, tree)
    with_standby, value = services.standby_volumes, _ASYNC if services.is_standby_async else "true"
    for service in services:
        if not (own := [name for name in service.pinned_volumes if name in with_standby]):
            continue
        key = service.volume_key(own[0])
        if service.postgres:
            yield service.error_at(key, "cannot have a standby with `postgres`; use `replicas: 3`, which loses no commit")
        elif service.replicas.all:
            yield service.error_at(
                key, "cannot have a standby with `replicas: all`, which has separate data on every worker"
            )
        else:
            for path in service.written_host_paths:
                problem = f"{path} has no copy on the standby of {own[0]}; use a named volume, :ro, or `shared: true`"
                yield service.error_at(service.volume_key(path), problem)
            for name in (name for name in service.pinned_volumes if name not in with_standby):
                problem = f"{name} needs `standby: {value}` too, or the service could not follow {own[0]} to its standby"
                yield service.error_at(service.volume_key(name), problem)


def _find_mixed_standbys(services: Services, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield an error for each `standby` whose mode differs from the first one's."""
    modes: dict[KeyPath, str] = {
        ("services", service.name, "volumes", n, "standby"): _ASYNC if declares_async_standby([entry]) else "true"
        for service in services
        if service.standby_volumes
        for n, entry in enumerate(tree.value["services"][service.name]["volumes"])
        if declared_standbys([entry])
    }
    first = next(iter(modes), ())
    for path in (path for path, mode in modes.items() if mode != modes[first]):
        place = f"services.{first[1]}.volumes[{first[3]}]" + (f" (line {line})" if (line := tree.line(first)) else "")
        problem = f"is {modes[path]}, but {modes[first]} in {place}; an application's volumes must have the same value"
        yield ValidationError(path, problem, tree.line(path))


def find_backup_errors(services: Services, tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield errors between the `backup` settings of volumes and other keys or services."""
    first_use: dict[str, KeyPath] = {}
    for service in (s for s in services if s.volume_backups):
        for n, entry in enumerate(tree.value["services"][service.name]["volumes"]):
            for volume, backup in declared_backups([entry]).items():
                path = ("services", service.name, "volumes", n, "backup")
                if (first := first_use.setdefault(volume, path)) != path:
                    yield tree.error_at(path, f"is already set for {volume} in {first[1]}; set it once per volume")
                elif backup and service.replicas.all:
                    yield tree.error_at(path, "cannot be used with `replicas: all`, which has separate data on every worker")
                elif backup and backup.continuous is not None and not service.postgres:
                    yield tree.error_at((*path, "continuous"), "requires a service with the key `postgres`; remove it")
                elif backup and backup.live and (owner := services.dump_service(volume)):
                    yield tree.error_at((*path, "live"), f"cannot be used with the backup command of {owner.name}")


def find_unknown_repositories(services: Services, cluster: Cluster) -> Iterator[ValidationError]:
    """Yield an error for each `backup` setting that refers to a repository that hosts.yml does not have."""
    for service in services:
        for volume, backup in service.volume_backups.items():
            key = (*service.volume_key(volume), "backup") if backup else ()
            if backup and not cluster.backups:
                example = "backups: {nearby: {host: NAME}}"
                yield service.error_at(key, f"requires a repository in {cluster.source.name}, such as {example}")
            elif backup and (unknown := [name for name in backup.to if name not in cluster.backups]):
                advice = schema.did_you_mean(unknown[0], cluster.backups) or f"it has {', '.join(cluster.backups)}"
                yield service.error_at((*key, "to"), f"{unknown[0]} is not a repository in {cluster.source.name}; {advice}")


def find_volume_errors(services: Mapping[str, Mapping[str, Any]], tree: YamlDocument) -> Iterator[ValidationError]:
    """Yield errors between volumes and other keys or services.

    Args:
        services: All unvalidated services, by name. Malformed entries are left to the key's validator.
    """
    declared = {name: volumes for name, service in services.items() if (volumes := _declared_volumes(service))}
    for name, volumes in declared.items():
        yield from _find_service_volume_errors(name, services[name], volumes, tree)
        yield from _find_unknown_writers(name, services, tree)
    yield from _find_volume_conflicts(services, declared, tree)


def _find_unknown_writers(
    name: str, services: Mapping[str, Mapping[str, Any]], tree: YamlDocument
) -> Iterator[ValidationError]:
    for n, entry in enumerate(services[name]["volumes"]):
        for writer in entry.get("writers", ()) if isinstance(entry, dict) else ():
            if writer not in services:
                advice = schema.did_you_mean(writer, services) or "remove it"
                path = ("services", name, "volumes", n, "writers")
                yield tree.error_at(path, f"{quote_value(writer)} is not a service in this file; {advice}")


def _declared_volumes(service: Mapping[str, Any]) -> tuple[VolumeMount, ...]:
    try:
        return tuple(validate_volumes(service.get("volumes", [])))
    except Invalid:
        return ()


def _max_replicas(service: Mapping[str, Any]) -> int | None:
    """Return the maximum number of instances, or None for `replicas: all`."""
    try:
        replicas = validate_replicas(service.get("replicas", 1))
    except Invalid:
        return 1
    return None if replicas.all else replicas.max


def _find_service_volume_errors(
    name: str, service: Mapping[str, Any], volumes: tuple[VolumeMount, ...], tree: YamlDocument
) -> Iterator[ValidationError]:
    path = ("services", name)
    for n, volume in enumerate(volumes):
        entry_path, entry = (*path, "volumes", n), service["volumes"][n]
        if isinstance(entry, dict) and isinstance(backup := entry.get("backup"), dict) and "postgres" not in service:
            for key, message in _REQUIRED_WITHOUT_POSTGRES.items():
                if key not in backup:
                    yield tree.error_at((*entry_path, "backup", key), message)
        if "image" in service:
            if isinstance(entry, str) and ":" not in entry:
                yield tree.error_at(
                    entry_path,
                    f"{quote_value(entry)} has no volume name, so its data is lost with the container; use {name}:{entry}",
                )
        elif _SYSTEM_DIRECTORY.fullmatch(volume.target):
            yield tree.error_at(
                entry_path,
                f"{volume.target} is a system directory that the command needs; choose another target",
            )
    pinned = next((volume for volume in volumes if volume.is_pinned), None)
    count = _max_replicas(service)
    if pinned and count is not None and count > 1:
        yield tree.error_at(
            (*path, "replicas"),
            f"{count} instances cannot share the volume {pinned.source}, which is stored on one "
            "host; use 1, or all for separate data on every worker. If every worker sees the same data "
            "(NFS), use {source: "
            f"{pinned.source}, target: {pinned.target}, shared: true}}",
        )


def _find_volume_conflicts(
    services: Mapping[str, Mapping[str, Any]], declared: Mapping[str, tuple[VolumeMount, ...]], tree: YamlDocument
) -> Iterator[ValidationError]:
    """Check that services with a common volume declare it the same way and can run on the same host."""
    first_use: dict[str, tuple[str, VolumeMount]] = {}
    for name, volumes in declared.items():
        for n, volume in enumerate(volumes):
            other, other_volume = first_use.setdefault(volume.source, (name, volume))
            if other == name or not volume.is_named:
                continue
            path, service = ("services", name), services[name]
            if volume.shared != other_volume.shared:
                yield tree.error_at(
                    (*path, "volumes", n),
                    f"{volume.source} is {'not ' if other_volume.shared else ''}shared here, "
                    f"but {'' if other_volume.shared else 'not '}in {other}",
                )
            elif volume.is_pinned and (_max_replicas(service) is None) != (_max_replicas(services[other]) is None):
                yield tree.error_at(
                    (*path, "volumes", n),
                    f"{volume.source} is also used by {other}; set `replicas: all` on both services or on neither",
                )
            elif volume.is_pinned and (conflict := _describe_label_conflict(service, services[other])):
                yield tree.error_at(
                    (*path, "labels"),
                    f"conflict with the labels of {other} ({conflict}); both use the volume "
                    f"{volume.source}, so they must run on the same host",
                )


def _describe_label_conflict(service: Mapping[str, Any], other: Mapping[str, Any]) -> str:
    """Return the first conflict, such as `disk: ssd and disk: hdd`, or an empty string."""
    labels, other_labels = service.get("labels"), other.get("labels")
    if not isinstance(labels, dict) or not isinstance(other_labels, dict):
        return ""
    keys = [key for key, value in labels.items() if key in other_labels and other_labels[key] != value]
    return f"{keys[0]}: {labels[keys[0]]} and {keys[0]}: {other_labels[keys[0]]}" if keys else ""


@dataclass(frozen=True, slots=True)
class WritableDirectory:
    """A directory and a service that can write to it."""

    directory: str
    service: str


def find_nested_mount_errors(services: Sequence[Service]) -> Iterator[tuple[tuple[str | int, ...], str]]:
    """Yield (key path, message) for each unsafe mount."""
    writable = writable_directories(services)
    for service in services:
        for key, path, ancestor in find_redirectable_mounts(service, writable):
            hint = f"mount {ancestor.directory} itself, or use a path outside it"
            problem = f"{path} is inside {ancestor.directory}, where {ancestor.service} could replace it with a symlink"
            yield ("services", service.name, *key), f"{problem}; {hint}"


def writable_directories(services: Sequence[ServiceSpec]) -> dict[str, str]:
    """Return a service that can write to it for each host directory."""
    # A mount that the plan flags as equivalent to root gives its service nothing more to gain.
    return {
        host_path(volume): service.name
        for service in services
        for volume in service.volumes
        if not volume.read_only and not describe_mount_exposure(volume)
    }


def find_redirectable_mounts(
    service: ServiceSpec, writable: Mapping[str, str]
) -> Iterator[tuple[KeyPath, str, WritableDirectory]]:
    """Yield the key and path of each mount that is inside a writable directory, and that directory."""
    return ((key, path, ancestor) for key, path, ancestor in _iter_mounts(service, writable) if ancestor)


def _iter_mounts(
    service: ServiceSpec, writable: Mapping[str, str]
) -> Iterator[tuple[tuple[str | int, ...], str, WritableDirectory | None]]:
    """Yield the key and path of each mount, and the writable directory that contains it."""
    # The container runtime resolves targets inside the container's root, so only those of commands matter.
    is_command = service.image is None
    for n, volume in enumerate(service.volumes):
        source = host_path(volume)
        if ancestor := _writable_ancestor(source, writable):
            yield ("volumes", n), source, ancestor
        elif is_command:
            yield ("volumes", n), volume.target, _writable_target_ancestor(volume.target, service, writable)
    for n, file in enumerate(service.files if is_command else ()):
        yield ("files", n), file.target, _writable_target_ancestor(file.target, service, writable)
    for path in service.home_paths:
        # A path that one of the service's volumes covers is not mounted separately.
        if not any(_is_inside(f"{path}/", volume.target) for volume in service.volumes):
            yield ("working_dir" if path == service.working_dir else "command",), path, _writable_ancestor(path, writable)


def _writable_ancestor(path: str, writable: Mapping[str, str]) -> WritableDirectory | None:
    """Return the writable directory that contains a host path."""
    if match := _SERVICE_STATE_DIRECTORY.match(path):
        return WritableDirectory(match[0], match[1])
    return next((WritableDirectory(*entry) for entry in writable.items() if _is_inside(path, entry[0])), None)


def _writable_target_ancestor(target: str, service: ServiceSpec, writable: Mapping[str, str]) -> WritableDirectory | None:
    """Return the writable directory that contains a target. A command sees the host's files, overlaid with its volumes."""
    for volume in service.volumes:
        on_host = host_path(volume) + target.removeprefix(volume.target)
        if _is_inside(target, volume.target) and (ancestor := _writable_ancestor(on_host, writable)):
            return WritableDirectory(volume.target, ancestor.service)
    if tmp := _IN_PRIVATE_TMP.match(target):
        return WritableDirectory(tmp[0], service.name)
    return _writable_ancestor(target, writable)


def _is_inside(path: str, directory: str) -> bool:
    return path.startswith(f"{directory}/")


VOLUMES_KEY = Key(
    "volumes",
    validate_volumes,
    "persistent [volumes](../guides/volumes.md) and host directories: `data:/srv/data` mounts a named volume, and "
    "`/srv/media:/media` a host directory",
    "none: data that an instance writes can be lost with it",
    entry_keys=(
        Key(
            "standby",
            _validate_standby,
            "keeps a [copy of a named volume on a second worker](../guides/volumes.md#give-a-volume-a-standby). "
            "With `true`, the response "
            "to a write waits for the copy; with `async`, a failover can lose the last seconds. An application's volumes "
            "must agree, and environments do not inherit it",
            "`false`",
        ),
        Key(
            "min_free",
            _validate_min_free,
            "with `standby`, the free space that programs see in the volume, as far as its host can spare it",
            "20 % of the image file, or a tenth of the host's free space up to `5G` if that is more",
        ),
        Key(
            "writers",
            _validate_writers,
            "the services that may [write to it at the same time](data-risks.md#share-a-volume); set it once",
            "a second writer is a data risk",
        ),
        Key(
            "backup",
            _validate_backup,
            "enables [scheduled backups](../guides/backups.md) of a named volume; `false` if it needs none",
            "none, and `inv plan` warns",
        ),
        *(replace(key, name=f"backup.{key.name}") for key in _POLICY_KEYS),
    ),
)


@validator(process.validate_command.schema)
def _validate_dump_command(value: object) -> Any:
    if isinstance(value, (dict, bool)):
        example = "volumes: [{source: data, target: /srv/data, backup: {every: 10m, keep: 30d}}]"
        raise schema.MessageOnlyError(f"must be a dump command; a schedule belongs to a volume, as in {example}")
    return process.validate_command(value)


BACKUP_KEYS = (
    Key(
        "backup",
        _validate_dump_command,
        "a command, such as `pg_dump`, that each backup runs in the running instance; its output is the backup. "
        "Applies only if the service has exactly one named volume of its own; with several, their files are backed up",
        "the volume's files are backed up",
        keep_spelling=True,
        range="like `command`; requires `restore`",
        requires=(("restore", "requires restore: the command that loads the backup"),),
    ),
    Key(
        "restore",
        process.validate_command,
        "a command that restores and drills run in an isolated copy of the service, with the backup on standard input",
        "the volume's files are restored",
        keep_spelling=True,
        range="like `command`; without `backup`, it loads earlier dumps",
    ),
)
