"""Combine the backup settings of hosts.yml and services.yml into the policies that a deploy publishes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from nexus_agents.protocol.backups import BackupPolicies, BackupPolicy
from nexus_agents.protocol.spec import writes_data

from ...common.formatting import format_bytes, format_interval
from .cluster import Cluster
from .postgres import ARCHIVE_RECIPE, recipe_of
from .service import Services

_DATABASE_DRILL_INTERVAL = 86400.0  # seconds
# These servers also rewrite their logs, so their volumes can shrink in normal operation.
_QUEUE_IMAGE = re.compile(r"(.*/)?(redis|valkey|rabbitmq)([:@].*)?")
_CONTINUOUS_PERIOD = 7 * 86400.0  # seconds


def backup_policies(cluster: Cluster, services: Services) -> dict[str, BackupPolicy]:
    """Return the policy of each volume that opts in to backups, by volume name."""
    policies = {}
    for service in services:
        for volume, settings in service.volume_backups.items():
            if settings is None:
                continue
            owner = services.dump_service(volume)
            is_default_drill = settings.drill is None and bool(service.engine)
            period = min(_CONTINUOUS_PERIOD, settings.keep) if settings.continuous is None else settings.continuous
            policies[volume] = BackupPolicy(
                service=service.group.name if service.group else (owner or service).name,
                every=settings.every,
                keep=settings.keep,
                destinations=settings.to or tuple(cluster.backups),
                app=services.app,
                to_all=not settings.to,
                dump=owner.backup if owner else (),
                load=(owner or service).restore,  # earlier backups may be dumps
                dump_only=service.group is not None,
                live=settings.live,
                is_volatile=volume in services.standby_volumes and _holds_only_a_queue(volume, services),
                drill_every=_DATABASE_DRILL_INTERVAL if is_default_drill else settings.drill or None,
                is_default_drill=is_default_drill,
                continuous=period if service.engine and recipe_of(service) >= ARCHIVE_RECIPE else 0,
                limit_kib=settings.limit and settings.limit >> 10,
            )
    return policies


def describe_backup_stops(services: Services, volumes: Collection[str]) -> list[str]:
    """Return a warning for each of the volumes whose backups stop its services once it has no standby."""
    return [
        f"without a standby, the backup of {volume} stops its services every {format_interval(backup.every)}"
        for service in services
        for volume, backup in service.volume_backups.items()
        if volume in volumes and backup and not (backup.live or services.dump_service(volume))
    ]


def _holds_only_a_queue(volume: str, services: Services) -> bool:
    writers = [s for s in services if any(mount.source == volume and writes_data(mount) for mount in s.volumes)]
    return bool(writers) and all(_QUEUE_IMAGE.fullmatch(service.image or "") for service in writers)


def with_repositories(cluster: Cluster, published: BackupPolicies | None, now: float) -> BackupPolicies | None:
    """Return the policies with the repositories of hosts.yml, or None if it has none. `now` is in Unix seconds.

    A volume that loses all its destinations gets the remaining ones.
    """
    if not cluster.backups:
        return None
    before, names = published or BackupPolicies(), tuple(cluster.backups)

    def redirect(policy: BackupPolicy) -> BackupPolicy:
        remaining = () if policy.to_all else tuple(name for name in policy.destinations if name in names)
        redirected = replace(policy, destinations=remaining or names)
        return replace(redirected, since=_start_time(policy, redirected, now))

    return BackupPolicies(
        destinations=names,
        locations={name: entry.s3 or f"{entry.host}:{entry.path}" for name, entry in cluster.backups.items()},
        volumes={volume: redirect(policy) for volume, policy in before.volumes.items()},
        since=before.since if before.destinations == names else now,
    )


def with_volume_policies(
    published: BackupPolicies | None, app: str, policies: Mapping[str, BackupPolicy], now: float
) -> BackupPolicies | None:
    """Replace the policies of one application, which are keyed by volume. Returns None if backups are disabled."""
    if published is None:
        return None
    others = {volume: policy for volume, policy in published.volumes.items() if policy.app != app}
    own = {v: replace(policy, since=_start_time(published.volumes.get(v), policy, now)) for v, policy in policies.items()}
    return replace(published, volumes=others | own, rejected=())


def _start_time(old: BackupPolicy | None, new: BackupPolicy, now: float) -> float:
    """Restart `since` for a new repository or drill, which would otherwise be overdue before its first run."""
    is_same = old and (old.destinations, old.drill_every) == (new.destinations, new.drill_every)
    return old.since if old and is_same and bool(old.continuous) == bool(new.continuous) else now


def diff_policies(
    before: BackupPolicies | None, after: BackupPolicies | None, with_standby: Collection[str] = ()
) -> tuple[str, ...]:
    """Return one line per change, such as `+ volume data: every 10m to offsite, …`.

    `with_standby` contains the names of the volumes that have a standby.
    """
    if before == after and not (before and before.rejected):
        return ()
    return tuple(_changes(before or BackupPolicies(), after or BackupPolicies(), with_standby)) or ("~ settings",)


def _changes(before: BackupPolicies, after: BackupPolicies, with_standby: Collection[str]) -> Iterator[str]:
    yield from (f"+ repository {name}" for name in after.destinations if name not in before.destinations)
    yield from (
        f"- repository {name}: its backups are not deleted" for name in before.destinations if name not in after.destinations
    )
    for volume, policy in after.volumes.items():
        if (old := before.volumes.get(volume)) is None:
            yield f"+ volume {volume}: {_describe(policy, has_standby=volume in with_standby)}"
        elif old != policy:
            has_new_commands = (old.dump, old.load) != (policy.dump, policy.load)
            commands = "; new backup or restore command" if has_new_commands else ""
            yield f"~ volume {volume}: {_describe(policy, has_standby=volume in with_standby)}{commands}"
    for volume in before.volumes:
        if volume not in after.volumes:
            yield f"- volume {volume}: no longer backed up; its backups are not deleted"


def _describe(policy: BackupPolicy, *, has_standby: bool) -> str:
    of_files = "a snapshot" if has_standby else "a live copy" if policy.live else "a short stop"
    method = f"a dump of {policy.service}" if policy.dump else of_files
    parts = (
        f"{method} every {format_interval(policy.every)} to {' and '.join(policy.destinations)}",
        f"retained for {format_interval(policy.keep)}",
        f"any second of the last {format_interval(policy.continuous)}" if policy.continuous else "",
        f"a drill every {format_interval(policy.drill_every)}" if policy.drill_every else "",
        f"at most {format_bytes(policy.limit_kib << 10)}/s" if policy.limit_kib else "",
    )
    return ", ".join(filter(None, parts))
