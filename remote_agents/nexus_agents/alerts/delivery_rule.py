"""The alert rule for hosts that have not caught up with a deploy."""

from __future__ import annotations

from collections.abc import Iterator

from ..protocol import keys
from ..protocol.alerts import Condition
from ..protocol.delivery import Cause
from ..protocol.delivery_health import describe_gaps, find_gaps, group_gaps
from ..protocol.host_health import Rules
from .cluster_state import AlertInputs
from .messages import single_line


def delivery_conditions(cluster: AlertInputs, rules: Rules, now: float) -> Iterator[Condition]:
    """Yield a condition per live host that reports a missing artifact. The rule `agent` covers one that does not report."""
    if "delivery" not in rules or cluster.primary is None:
        return
    records = cluster.values.all(keys.DELIVERY_NEEDS)
    reports = cluster.values.all(keys.DELIVERY_REPORTS)
    gaps = find_gaps(records, reports, cluster.primary.epoch, now)
    groups = group_gaps(
        g for g in gaps if cluster.alive.get(g.host) and not g.is_tolerated and g.cause is not Cause.UNCONFIRMED
    )
    for host, group in {group[0].host: group for group in reversed(groups)}.items():  # the first has current versions
        yield Condition(
            id=f"delivery:{host}",
            rule="delivery",
            text=f"{host} {single_line(describe_gaps(group))}",
            resolved_text=f"{host} no longer reports a missing version",
            action="the host keeps retrying; until then it cannot run or serve that version",
            next_command="nexus status; nexus help docs/reference/delivery.md",
            host=host,
            min_duration=rules["delivery"],
        )
