"""Report the hosts that lack a version which they may have to run or serve."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import valid_entries
from nexus_agents.protocol.delivery import DeliveryReport, HostNeeds
from nexus_agents.protocol.delivery_health import Gap, describe_gaps, find_gaps, group_gaps

from .problems import Problem, ProblemKind


def parse_gaps(values: Mapping[str, Any], epoch: int, unix_now: float) -> tuple[Gap, ...]:
    """Evaluate the decoded KV values below `keys.DELIVERY`, by key. Invalid values count as missing."""

    def by_host[T](message_type: type[T], prefix: str) -> Mapping[str, T]:
        return valid_entries(message_type, {k.removeprefix(prefix): v for k, v in values.items() if k.startswith(prefix)})

    records, reports = by_host(HostNeeds, keys.DELIVERY_NEEDS), by_host(DeliveryReport, keys.DELIVERY_REPORTS)
    return tuple(find_gaps(records, reports, epoch, unix_now))


def gap_problems(gaps: Iterable[Gap]) -> Iterator[Problem]:
    """Yield one problem for each host and cause."""
    for group in group_gaps(gaps):
        yield Problem.plain(ProblemKind.VERSION_MISSING, describe_gaps(group), group[0].host)
