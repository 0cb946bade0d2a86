"""Export the health of backups. Managers do this, so that a volume's series continue when its host is dead."""

from __future__ import annotations

from collections.abc import Iterator

from ..common.consul import Consul, read_prefixes
from ..common.runtime import wall_time
from ..protocol import keys
from ..protocol.backup_health import BackupHealth, evaluate_backups
from .openmetrics import Sample


def read_backup_samples(consul: Consul) -> list[Sample]:
    """Return the samples for the local server's state, which needs no quorum. Raises ConsulError."""
    values = read_prefixes(consul, *keys.BACKUP_HEALTH_INPUTS, keys.VOLUMES, stale=True)
    health = evaluate_backups(values, wall_time())
    return list(_samples(health)) if health else []


def _samples(health: BackupHealth) -> Iterator[Sample]:
    for repository in health.repositories:
        labels, newest = {"volume": repository.name, "destination": repository.destination}, repository.newest
        yield Sample("nexus_backup_healthy", not repository.state.is_problem, labels)
        yield Sample("nexus_backup_last_success_timestamp_seconds", newest.at if newest else 0, labels)
        if newest:
            yield Sample("nexus_backup_size_bytes", newest.size, labels)
    for name, volume in health.volumes.items():
        labels, passed = {"volume": name}, volume.drill.passed
        yield Sample("nexus_backup_drill_healthy", not volume.drill.is_problem, labels)
        yield Sample("nexus_backup_drill_last_success_timestamp_seconds", passed.at if passed else 0, labels)
        if passed:
            yield Sample("nexus_backup_drill_duration_seconds", passed.duration, labels)
