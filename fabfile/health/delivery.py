"""Report the hosts that lack a version which they may have to run or serve."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nexus_agents.protocol import keys
from nexus_agents.protocol.delivery_health import Gap, describe_gaps, find_gaps, group_gaps
from nexus_agents.protocol.view import KvView

from .problems import Problem, ProblemKind


def parse_gaps(values: KvView, epoch: int, unix_now: float) -> tuple[Gap, ...]:
    """Evaluate a view of `keys.DELIVERY`. Invalid values count as missing."""
    return tuple(find_gaps(values.all(keys.DELIVERY_NEEDS), values.all(keys.DELIVERY_REPORTS), epoch, unix_now))


def gap_problems(gaps: Iterable[Gap]) -> Iterator[Problem]:
    """Yield one problem for each host and cause."""
    for group in group_gaps(gaps):
        yield Problem.plain(ProblemKind.VERSION_MISSING, describe_gaps(group), group[0].host)
