"""Turn the health of backups into problems, table rows and `--json` records."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator
from typing import Any

from nexus_agents.protocol.backup_health import (
    BackupHealth,
    BackupState,
    DrillHealth,
    RepositoryHealth,
    VolumeBackups,
    format_age,
)
from nexus_agents.protocol.backups import Failure
from nexus_agents.protocol.codec import to_data

from ..common.formatting import format_second
from .problems import Problem, ProblemKind

BACKUP_COLUMNS = ("backup of", "to", "state", "last good backup", "last proven restore")
_GAP_NOTE_PERIOD = 86400.0  # seconds


def backup_problems(health: BackupHealth) -> Iterator[Problem]:
    """Yield a problem for each finding, and each failed or overdue backup and drill."""
    for repository in health.repositories:
        yield from finding_problems(repository)
    for volume in health.volumes.values():
        yield from (_problem(ProblemKind.BACKUP, r, health.at) for r in volume.repositories if r.is_failing)
        if volume.drill.is_problem:
            yield _problem(ProblemKind.RESTORE_DRILL, volume.drill, health.at)
    yield from (_problem(ProblemKind.SNAPSHOT_UPLOAD, r, health.at) for r in health.cluster_state if r.is_failing)


def backup_notes(health: BackupHealth) -> Iterator[Problem]:
    """Yield a note for each default drill skipped for lack of capacity, and each recovery gap that ended within a day."""
    for volume in health.volumes.values():
        if volume.drill.state is BackupState.SKIPPED:
            yield _problem(ProblemKind.DRILL_SKIPPED, volume.drill, health.at)
    for archive in health.repositories:
        if (gap := archive.past_gap) and health.at - gap.end < _GAP_NOTE_PERIOD:
            times = {"start": format_second(gap.start), "end": format_second(math.ceil(gap.end))}
            yield Problem(ProblemKind.RECOVERY_GAP, {"name": archive.volume, "subject": archive.subject, **times})


def finding_problems(repository: RepositoryHealth) -> Iterator[Problem]:
    """Yield a problem for each finding. Its hint is the next command."""
    for finding in repository.findings:
        command = shlex.join(["inv", *repository.next_command(finding).split()])
        yield Problem(ProblemKind.BACKUP_FINDING, {"what": repository.describe_finding(finding)}, hint=command)


def findings_json(repository: RepositoryHealth) -> list[dict[str, Any]]:
    """Return the stable `--json` representation of a repository's findings."""
    return [
        {"kind": f.kind.value, "at": f.at, "text": repository.describe_finding(f), "retained": [s.id for s in f.retained]}
        for f in repository.findings
    ]


def _problem(kind: ProblemKind, source: RepositoryHealth | DrillHealth, now: float) -> Problem:
    hint = source.remedy if isinstance(source, RepositoryHealth) else ""
    return Problem(kind, {"name": source.volume, "what": source.describe_problem(now)}, hint=hint)


def backup_rows(health: BackupHealth, volumes: Iterable[str] = ()) -> list[list[str]]:
    """Return a row of BACKUP_COLUMNS for each repository, and for each of `volumes` that has no schedule."""

    def cells(r: RepositoryHealth) -> list[str]:
        return [r.label, ", ".join(f.kind for f in r.findings) or r.state.value, r.describe_last_good(health.at)]

    rows = [
        [name, *cells(repository), "" if n else _describe_drill(volume.drill, health.at)]
        for name, volume in health.volumes.items()
        for n, repository in enumerate(volume.repositories)
    ]
    rows += [[name, "-", "unscheduled", "-", "-"] for name in sorted(set(volumes) - health.volumes.keys())]
    return rows + [["cluster state", *cells(repository), "-"] for repository in health.cluster_state]


def _describe_drill(drill: DrillHealth, now: float) -> str:
    age = format_age(drill.passed.at if drill.passed else None, now)
    if drill.is_problem or drill.skipped:
        return f"{age}; drill {drill.state}"
    return f"{age} ({drill.passed.contents.describe()})" if drill.passed and drill.passed.contents else age


def backups_json(health: BackupHealth) -> dict[str, Any]:
    """Return the stable `--json` representation of all backups."""
    return {
        "volumes": {name: volume_backups_json(volume) for name, volume in health.volumes.items()},
        "cluster_state": _destinations_json(health.cluster_state),
    }


def volume_backups_json(volume: VolumeBackups) -> dict[str, Any]:
    """Return the stable `--json` representation of one volume's backups. Times are Unix seconds, or None for never."""
    drill, archives = volume.drill, [r for r in volume.repositories if r.is_archive]
    failure = drill.failure or (drill.skipped.failure if drill.skipped else None)
    return {
        "state": volume.state.value,
        "last_backup": volume.last_backup,
        "downtime": volume.downtime,
        "last_proven_restore": drill.passed.at if drill.passed else None,
        "restore_seconds": drill.passed.duration if drill.passed else None,
        "restored": to_data(drill.passed.contents) if drill.passed else None,
        "destinations": _destinations_json(r for r in volume.repositories if not r.is_archive),
        **({"continuous": _destinations_json(archives)} if archives else {}),
        "drill": {"state": drill.state.value, "scheduled": drill.is_scheduled, **_failure_json(failure)},
    }


def _destinations_json(repositories: Iterable[RepositoryHealth]) -> dict[str, Any]:
    return {
        r.destination: {
            "state": r.state.value,
            "last_backup": r.newest.at if r.newest else None,
            "snapshot": r.newest.id if r.newest else None,
            "findings": findings_json(r),
            **_failure_json(r.failure),
        }
        for r in repositories
    }


def _failure_json(failure: Failure | None) -> dict[str, str | None]:
    return {"reason": failure.reason.value if failure else None, "error": failure.detail if failure else None}
