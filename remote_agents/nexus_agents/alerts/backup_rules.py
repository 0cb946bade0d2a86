"""The alert rules for backups and restore drills."""

from __future__ import annotations

from collections.abc import Iterator

from ..protocol.alerts import Condition
from ..protocol.backup_health import evaluate_backups
from ..protocol.backups import FindingKind
from ..protocol.host_health import Rules
from ..protocol.ownership import OwnershipState
from .cluster_state import AlertInputs
from .messages import single_line

_NEXT_COMMAND = "nexus volume.list; nexus help docs/runbook/backup-errors.md"
_MAX_TEXT = 400  # characters
_TAKEOVER_GRACE = 3600.0  # seconds for a recovery or a rehearsal
_CONSEQUENCES = {
    FindingKind.DAMAGED: "old and new backups may not be restorable until the repository is repaired",
    FindingKind.SHRUNK: "the volume may have lost data; a restore requires choosing a backup",
    FindingKind.LOST: "new backups continue, but the lost ones cannot be restored",
    FindingKind.PRUNE_HELD: "new backups continue, but none is deleted, so the repository grows",
}


def backup_conditions(cluster: AlertInputs, rules: Rules, now: float) -> Iterator[Condition]:
    """Yield a condition for each finding, and each failed or overdue backup and drill.

    They name no host: the data is also at risk while its host is drained, dead or removed.
    """
    health = evaluate_backups(cluster.values, now)
    if health is None:
        return
    if not (ownership := cluster.values.ownership()).is_owner:
        # A rehearsal shares production's channels. One reminder remains, because a real recovery must not stop here.
        if "backup" in rules:
            is_superseded = ownership.state is OwnershipState.SUPERSEDED
            yield Condition(
                id="backup:read-only",
                rule="backup",
                text=f"no backups run: {ownership.describe()}",
                resolved_text="backups are no longer waiting for a takeover",
                action="this is expected in a rehearsal, and does not affect the owner's backups",
                next_command="nexus status; nexus help docs/guides/recovery.md",
                min_duration=max(rules["backup"], 0 if is_superseded else _TAKEOVER_GRACE),
                urgent=is_superseded,
            )
        return
    for repository in health.repositories if "backup" in rules else ():
        # A finding is its own incident: it can stay open for days, and must not hide the failures in that time.
        for finding in repository.findings:
            yield Condition(
                id=f"backup:{repository.name}:{repository.destination}:{finding.kind}",
                rule="backup",
                app=cluster.app_of_volume(repository.volume),
                text=single_line(repository.describe_finding(finding), _MAX_TEXT),
                resolved_text=f"{repository.subject}: the finding `{finding.kind}` was repaired or accepted",
                action=_CONSEQUENCES[finding.kind],
                next_command="nexus volume.list; nexus help docs/runbook/backup-findings.md",
                urgent=finding.kind is not FindingKind.PRUNE_HELD,
            )
        if repository.is_failing:
            yield Condition(
                id=f"backup:{repository.name}:{repository.destination}",
                rule="backup",
                app=cluster.app_of_volume(repository.volume),
                text=single_line(repository.describe_problem(now), _MAX_TEXT),
                resolved_text=f"{repository.subject} is no longer failing or overdue",
                action=f"changes since the last good backup cannot be restored from {repository.destination}",
                next_command=repository.remedy or _NEXT_COMMAND,
                min_duration=rules["backup"],
                level=int(repository.is_overdue),
                urgent=repository.is_overdue,
            )
    for name, volume in health.volumes.items():
        if volume.drill.is_problem and "restore_drill" in rules:
            yield Condition(
                id=f"restore_drill:{name}",
                rule="restore_drill",
                app=cluster.app_of_volume(name),
                text=single_line(volume.drill.describe_problem(now), _MAX_TEXT),
                resolved_text=f"{volume.drill.subject} is no longer failing or overdue",
                action="the running service is not affected, but its backups may not be restorable",
                next_command=_NEXT_COMMAND,
                level=int(volume.drill.failure is not None),
            )
