"""The alert rule for the standbys of volumes."""

from __future__ import annotations

from collections.abc import Iterator

from ..common.runtime import format_utc
from ..protocol.alerts import Condition
from ..protocol.host_health import Rules
from ..protocol.standby import evaluate_standbys
from .cluster_state import AlertInputs
from .messages import single_line

_TAKEOVER_PERIOD = 120.0  # seconds after a takeover in which an evaluator reports it
_OBSTACLE_DELAY = 30.0  # seconds; the services are down meanwhile
_STRANDED_DELAY = 30.0  # seconds in which a host that has returned may find that the site has the files


def standby_conditions(cluster: AlertInputs, rules: Rules, now: float) -> Iterator[Condition]:
    """Yield a condition for each application whose standby has a problem, or has just taken over."""
    if "standby" not in rules:
        return
    for standby in evaluate_standbys(cluster.values, now):
        record = standby.record
        if (takeover := record.takeover) and now - takeover.at < _TAKEOVER_PERIOD:
            period = f"between {format_utc(takeover.equal_at)} and {format_utc(takeover.at)}"
            yield Condition(
                id=f"standby:{standby.app}:{takeover.at:.0f}",
                rule="standby",
                text=f"the standby has taken over {', '.join(record.volumes)}; {takeover.describe_loss(period)}",
                action=f"when {takeover.host} returns, it retains what it has as an old copy, and becomes the standby",
                next_command="nexus volume.list; nexus help docs/runbook/standby-errors.md",
                app=standby.app,
                once=True,
            )
        for copy in standby.stranded:
            yield Condition(
                id=f"standby:{standby.app}:{copy.host}:{copy.name}",
                rule="standby",
                text=single_line(copy.problem),
                resolved_text=single_line(f"{copy.host} no longer reports files that {copy.volume} lacks"),
                action="the files stay in the old copy until you salvage them or remove it",
                next_command=f"nexus volume.salvage {copy.volume}",
                app=standby.app,
                min_duration=_STRANDED_DELAY,
            )
        if standby.problem:
            if standby.obstacle:
                action = f"the services stay down until {record.active} returns, or until you move the volumes"
            elif standby.damage:
                action = "reading that file fails until you replace it, or move the volumes to their standby"
            elif standby.is_too_slow:
                action = "the services keep running, and a takeover is possible again once the copy keeps up"
            else:
                action = "the services keep running, and their host keeps retrying"
            is_urgent = standby.is_almost_full or standby.damage
            yield Condition(
                id=f"standby:{standby.app}",
                rule="standby",
                text=single_line(standby.problem),
                resolved_text=f"the standby of {', '.join(standby.record.volumes)} is current",
                action=action,
                next_command="nexus volume.list; nexus help docs/runbook/standby-errors.md",
                app=standby.app,
                min_duration=0 if is_urgent else _OBSTACLE_DELAY if standby.obstacle else rules["standby"],
            )
