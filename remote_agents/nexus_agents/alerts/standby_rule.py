"""The alert rule for the standbys of volumes."""

from __future__ import annotations

from collections.abc import Iterator

from ..protocol import keys
from ..protocol.alerts import Condition
from ..protocol.standby import StandbyRecord, StandbyReport, evaluate_standbys
from .cluster_state import AlertInputs
from .messages import single_line
from .rules import Rules


def standby_conditions(cluster: AlertInputs, rules: Rules, now: float) -> Iterator[Condition]:
    """Yield a condition for each application whose standby is missing or behind, or whose image is almost full."""
    if "standby" not in rules:
        return
    records = cluster.values.below(StandbyRecord, keys.STANDBY_RECORDS)
    for standby in evaluate_standbys(records, cluster.values.below(StandbyReport, keys.STANDBY_REPORTS), now):
        if standby.problem:
            yield Condition(
                id=f"standby:{standby.app}",
                rule="standby",
                text=single_line(standby.problem),
                resolved_text=f"the standby of {', '.join(standby.record.volumes)} is current",
                action="the services keep running, and their host keeps retrying",
                next_command="nexus volume.list; nexus help docs/runbook/standby-errors.md",
                app=standby.app,
                min_duration=0 if standby.is_almost_full else rules["standby"],
            )
