"""Restore the volumes of a lost host, as a step of `host.remove` and `host.replace`.

The command selects the backups before its single confirmation prompt, and then restores exactly those backups.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ...common.errors import RefusedError
from ...common.refusals import Refusal
from ...config.model.cluster import Cluster
from ...session.console.output import print_message, print_warnings
from ...storage.backups.commands import apply_restore
from ...storage.backups.restore import plan_restore, prepare_plan
from ...storage.backups.restore_plan import RestoreOptions, RestorePlan, is_usable
from ...storage.volumes.commands import open_context
from ...storage.volumes.releases import describe_undone_releases


def plan_host_restores(cluster: Cluster, restores: Mapping[str, str], lost_host: str = "") -> list[RestorePlan]:
    """Select the newest backup of each volume. Changes nothing.

    Args:
        restores: The host on which to restore each volume.
        lost_host: The host that is about to be replaced. A repository on that host is lost too, so it causes a warning
            instead of a risk that the operator must accept.

    Raises:
        RefusedError: A volume has no backup, or the operator must choose the backup.
    """
    if not restores:
        return []
    lost = {name for name, destination in cluster.backups.items() if lost_host and destination.host == lost_host}
    with open_context(cluster, "volume.restore") as context:
        try:
            plans = [plan_restore(context, name, RestoreOptions(host=host)) for name, host in restores.items()]
        except RefusedError as error:
            error.hint += "\nto continue without the volumes, and restore them later: --leave-volumes instead of --restore"
            raise
    return [_without_destinations(plan, lost) for plan in plans]


def _without_destinations(plan: RestorePlan, destinations: set[str]) -> RestorePlan:
    """Turn the risks about these destinations into warnings."""
    lost = [risk for risk in plan.risks if risk.subject[-1] in destinations]
    risks = tuple(risk for risk in plan.risks if risk not in lost)
    return replace(plan, risks=risks, warnings=(*plan.warnings, *(risk.message for risk in lost)))


def show_host_restores(plans: Sequence[RestorePlan]) -> None:
    """Print each backup with its age and its warnings."""
    for plan in plans:
        print_message(plan.describe())
        print_warnings(plan.warnings, describe_undone_releases(plan.undone_releases))


def apply_host_restores(cluster: Cluster, plans: Sequence[RestorePlan]) -> None:
    """Restore the confirmed backups, and wait for their services. Raises NexusError or Exit, like `volume.restore`."""
    for plan in plans:
        command = " ".join(("volume.restore", plan.volume, *plan.options.arguments))
        with open_context(cluster, command, plan.volume) as context:
            if is_usable(context.survey, plan.volume) and not (plan.was_usable or plan.is_in_place):
                problem = f"{plan.volume} has data again, which can be newer than the confirmed backup; it was not restored"
                raise RefusedError(Refusal.CONCURRENT_CHANGE, problem, "check it with inv volume.list, and run this again")
            restore = prepare_plan(context, plan)
            print_warnings(restore.warnings)
            apply_restore(context, restore)
