"""Warn about service settings that are valid but probably unintended.

The warnings cover placement, data that would be lost, container options and volume ownership. Each private generator
yields (key path, message), with the path relative to the service.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address

from nexus_agents.protocol.applications import short_name
from nexus_agents.protocol.root_access import find_root_access
from nexus_agents.protocol.spec import ServiceSpec

from ...common.errors import KeyPath
from ..model.cluster import Cluster
from ..model.service import Published, Service, Services
from .keys.image import database_data_directory
from .keys.process import find_hidden_home_path, find_shell_only_argument
from .network_warnings import find_network_warnings
from .private_names import find_open_private_names
from .redis import find_redis_warnings

_BIND_OPTION = re.compile(r"(?:^| )(?:-b|--bind|--listen)[ =](\S+)")
_LOCAL_ADDRESS = re.compile(r"unix:|(tcp://)?(127\.[\d.]+|localhost|\[?::1\]?)(:|$)")

KeyWarnings = Iterator[tuple[KeyPath, str]]

_PLUGGABLE_DEVICE = re.compile(r"/dev/(tty(USB|ACM)|serial/|usb|bus/usb|hidraw|video)")
_DEFAULT_MAX_OPEN_FILES = 1_048_576  # the default of fs.nr_open; a container with a higher limit fails to start

_MAX_USER_NAME_LENGTH = 31


def find_service_warnings(services: Services, cluster: Cluster) -> tuple[str, ...]:
    """Return the warnings in file order, each formatted as `services.yml:LINE: services.NAME.KEY: …`."""
    warnings = (
        service.error_at(key, message).render(services.file_name)
        for service in services
        for key, message in (
            *_service_warnings(service, cluster),
            *find_network_warnings(service, services, cluster),
            *_private_name_warnings(service),
            *find_redis_warnings(service, services),
        )
    )
    return tuple(dict.fromkeys(warnings))  # the members of a database share an entry


def find_backup_warnings(
    services: Services, cluster: Cluster, volume_hosts: Mapping[str, str], unchanged: Collection[str] = ()
) -> tuple[str, ...]:
    """Warn about each volume, except the `unchanged`, whose data would not survive its host in `volume_hosts`."""
    declared = {volume: service for service in services for volume in service.volume_backups}
    users = {
        volume: s for s in reversed(services.entries) if s.is_member or not s.replicas.all for volume in s.pinned_volumes
    }
    warnings = (
        service.error_at(service.volume_key(volume), f"the volume {short_name(service.app, volume)} {problem}")
        for volume, service in sorted((users | declared).items())
        if volume not in unchanged
        for problem in _backup_problems(volume, service, cluster, volume_hosts.get(volume))
    )
    return tuple(warning.render(services.file_name) for warning in warnings)


def _backup_problems(volume: str, service: Service, cluster: Cluster, host: str | None) -> Iterator[str]:
    if volume not in service.volume_backups and service.engine:
        yield f"has no backup; add a repository to {cluster.source.name} for hourly dumps (docs/guides/backups.md)"
    elif volume not in service.volume_backups:
        yield "has no backup; see docs/guides/backups.md, or set `backup: false` on the volume"
    if not (backup := service.volume_backups.get(volume)):
        return
    stores = {cluster.backups[name].host for name in backup.to or cluster.backups}
    candidates = {host} if host else {h.name for h in cluster.hosts if service.can_run_on(h)}
    if len(stores) == 1 and stores <= candidates and not service.is_member:
        verb, advice = ("is", "") if stores == candidates else ("may be placed", ", or choose another worker with labels")
        remedy = f"to survive the loss of that host, add a bucket or a repository on another host{advice}"
        yield f"{verb} on {min(stores)}, which also has its only backups; {remedy}"
    if service.backup and len(service.pinned_volumes) > 1:
        yield f"is backed up as files: the backup command is not used, because {service.short_name} has several volumes"
    if backup.live and volume not in service.standby_volumes and database_data_directory(service.image or ""):
        yield "is copied while the database writes to it, so its backups may be corrupt; remove `live`"


def find_anonymous_volume_warnings(
    services: Services, published: Published, local: Mapping[str, Iterable[str]]
) -> tuple[str, ...]:
    """Warn about images that declare a data directory for which the service has no volume.

    Args:
        published: Has the directories that the workers report, which apply while a service's image is unchanged.
        local: The directories that the images in the local Docker declare as volumes, by service name.
    """
    deployed = published.services
    unchanged = {s.name for s in services if s.image and s.name in deployed and deployed[s.name].image == s.image}
    declared = {**{name: paths for name, paths in published.anonymous_volumes.items() if name in unchanged}, **local}
    warnings = []
    for service in services:
        mounted = {*service.mount_targets, service.source_target}
        directories = [path for path in declared.get(service.name, ()) if (path.rstrip("/") or "/") not in mounted]
        # `find_service_warnings` already covers well-known databases.
        already_reported = not service.volumes and database_data_directory(service.image or "")
        if not directories or service.schedule or service.engine or already_reported:
            continue
        message = (
            f"the image stores data in {', '.join(directories)}, which is lost on every restart; to keep it, set volumes: "
            f"[{service.short_name}:{directories[0]}]; to discard it, set tmpfs: [{directories[0]}]"
        )
        warnings.append(service.error_at(("image",), message).render(services.file_name))
    return tuple(warnings)


def _private_name_warnings(service: Service) -> KeyWarnings:
    yield from ((error.path[2:], error.message) for error in find_open_private_names(service))


def _service_warnings(service: Service, cluster: Cluster) -> KeyWarnings:
    eligible_workers, replicas = sum(map(service.can_run_on, cluster.hosts)), service.replicas
    if service.is_static_site:
        if not cluster.hosts_with_role("loadbalancer"):
            yield ("static",), "no host has the role loadbalancer, so these files are not served"
        return
    if not cluster.hosts_with_role("worker"):
        yield (), "no host has the role worker, so the service cannot run"
    elif not eligible_workers:
        labels = ", ".join(f"{key}: {value}" for key, value in service.labels.items())
        yield ("labels",), f"no worker has {{{labels}}}, so the service cannot run"
    elif service.is_one_per_host and not replicas.all and replicas.max > eligible_workers:
        noun = "worker" if eligible_workers == 1 else "workers"
        reason = "has the labels" if eligible_workers == 1 else "have the labels"
        available = (
            f"{eligible_workers} {noun} {reason}"
            if service.labels
            else f"there {'is' if eligible_workers == 1 else 'are'} {eligible_workers} {noun}"
        )
        limit = f"up to {replicas.max}" if replicas.cpu is not None else str(replicas.max)
        cause = "on the host's network" if service.uses_host_ports else "with a writable host path"
        yield (
            ("replicas",),
            f"{limit} requested, but {available}; {cause}, at most {eligible_workers} can run",
        )
    if any("<%" in value for value in service.env.values()):
        yield ("env",), "<% … %> is not expanded, because this file is not a template; use ${NAME}"
    if service.command and not service.options.entrypoint and (item := find_shell_only_argument(service.command)):
        key = "args" if service.image else "command"
        yield (key,), f"{item} is passed to the program literally; to run a shell, use [sh, -c, '…']"
    directory = database_data_directory(service.image or "")
    if directory and directory not in service.mount_targets and not (service.schedule or service.volumes):
        yield (
            ("image",),
            f"its data is stored in the container and lost on every restart; "
            f"to keep it, set volumes: [{service.short_name}:{directory}]",
        )
    if not replicas.all and replicas.max == 0 and service.schedule is None and not service.is_member:
        yield ("replicas",), "is 0, so the service does not run"
    if service.all_routes and not cluster.hosts_with_role("loadbalancer"):
        key = "domain" if service.domain else "routes"
        yield (key,), f"no host has the role loadbalancer, so {service.all_routes[0].domain} is not served"
    yield from _loopback_bind_warnings(service)
    yield from _option_warnings(service, eligible_workers)
    if any(service.short_name == host.name for host in cluster.hosts):
        yield (), f"is also the name of a host; inside services, {service.short_name} resolves to this service"


def _loopback_bind_warnings(service: Service) -> KeyWarnings:
    """Warn if a service has a `port` but binds only to addresses that other hosts cannot reach."""
    addresses = _BIND_OPTION.findall(" ".join(service.command or ()))
    if service.port and addresses and all(map(_LOCAL_ADDRESS.match, addresses)):
        key, port = "args" if service.image else "command", service.target_port or service.port
        yield (key,), f"it listens on {addresses[0]}, which load balancers and other hosts cannot reach; use 0.0.0.0:{port}"


def _option_warnings(service: Service, eligible_workers: int) -> KeyWarnings:
    """Warn about root-equivalent settings, container options and hidden home paths."""
    yield from (((access.key,), access.message) for access in find_root_access(service))
    if service.image is not None:
        yield from _capability_warnings(service)
        yield from _device_warnings(service, eligible_workers)
        yield from _limit_warnings(service)
        yield from _dns_warnings(service)
        argv = [*service.options.entrypoint, *(service.command or ())]
        if service.options.entrypoint and (item := find_shell_only_argument(argv)):
            yield ("entrypoint",), f"{item} is passed to the program literally; to run a shell, use [sh, -c, '…']"
    elif service.command and (path := find_hidden_home_path(service.command, service.home_paths)):
        yield ("command",), f"{path} is in a home directory, which is hidden from services; set working_dir to expose it"


def _capability_warnings(service: Service) -> KeyWarnings:
    added = service.options.cap_add
    user = (service.user or "root").partition(":")[0]
    if added and user not in ("root", "0"):
        yield ("cap_add",), f"has no effect for the user {user}: Docker grants capabilities only to root"


def _device_warnings(service: Service, eligible_workers: int) -> KeyWarnings:
    for device in (entry.partition(":")[0] for entry in service.options.devices):
        if _PLUGGABLE_DEVICE.match(device) and eligible_workers > 1 and not service.replicas.all:
            yield ("devices",), f"{device} must exist on all {eligible_workers} eligible workers; use labels to select one"


def _dns_warnings(service: Service) -> KeyWarnings:
    for address in service.options.dns:
        if ip_address(address).is_loopback and not service.uses_host_ports:
            yield ("dns",), f"{address} is the container itself, which is unlikely to run a DNS server"


def _limit_warnings(service: Service) -> KeyWarnings:
    shm_size = service.options.shm_size or 0
    if service.memory_mb and shm_size > service.memory_mb:
        yield ("shm_size",), f"{shm_size}M exceeds the memory limit of {service.memory_mb}M, which includes shared memory"
    if service.options.ulimits.get("nofile", (0, 0))[1] > _DEFAULT_MAX_OPEN_FILES:
        yield (
            ("ulimits", "nofile"),
            f"exceeds {_DEFAULT_MAX_OPEN_FILES}, which requires raising fs.nr_open on the host",
        )


def find_volume_owner_warnings(services: Services, published: Published) -> Iterator[str]:
    """Warn about each named volume that gets a new writing user, because a deploy never changes file ownership."""
    previous_writers: dict[str, set[str]] = {}
    for deployed in published.services.values():
        for volume in _writable_volumes(deployed):
            previous_writers.setdefault(volume, set()).add(_effective_user(deployed))
    for service in services:
        spec = service.spec()
        user = _effective_user(spec)
        for volume in sorted(_writable_volumes(spec) & previous_writers.keys()):
            if user == "root" or spec.engine or user in previous_writers[volume]:
                continue
            owner = "UID" if spec.image and not user.isdigit() else user
            message = (
                f"{short_name(service.app, volume)} was written by {', '.join(sorted(previous_writers[volume]))}, "
                "and its files keep their owner, so "
                f"{user} may be unable to write to it; set `user` to the previous owner, or after the deploy run this "
                f"on the volume's host: chown -R {owner} /var/lib/nexus-volumes/{volume}/"
            )
            yield service.error_at(("volumes",), message).render(services.file_name)


def _writable_volumes(spec: ServiceSpec) -> set[str]:
    return {volume.source for volume in spec.volumes if volume.is_pinned and not volume.read_only}


def _effective_user(spec: ServiceSpec) -> str:
    """Describe the user that runs the service, for messages.

    A user name in an image is unrelated to the same name on the host. The default name must match the one that the worker
    creates for a command.
    """
    user = (spec.user or "").partition(":")[0]
    if user in ("0", "root"):
        return "root"
    if spec.image and not user.isdigit():
        return f"the image's user {user}".rstrip()
    name = f"nexus-svc-{spec.name}"
    if len(name) > _MAX_USER_NAME_LENGTH:
        name = f"{name[: _MAX_USER_NAME_LENGTH - 9]}-{hashlib.sha256(name.encode()).hexdigest()[:8]}"
    return user or name
