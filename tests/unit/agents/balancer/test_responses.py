"""Services that answer most requests with 5xx, from the load balancers' totals."""

from __future__ import annotations

import pytest

from nexus_agents.balancer.traffic import ResponseWindow
from nexus_agents.protocol.monitoring import TrafficStats
from nexus_agents.protocol.responses import RecentResponses, ResponseCount, failing_services


def totals(good: int, bad: int) -> dict[str, TrafficStats]:
    return {"web": TrafficStats(codes={"2xx": good, "5xx": bad, "none": bad}, buckets=(), seconds=0)}


@pytest.mark.parametrize(
    ("counts", "fails"),
    [([(19, 19)], False), ([(20, 10)], False), ([(10, 10), (10, 1)], True), ([(30, 30), (40, 0)], False)],
)
def test_all_load_balancers_count_together(counts: list[tuple[int, int]], fails: bool) -> None:
    assert bool(failing_services(RecentResponses(services={"web": ResponseCount(*count)}) for count in counts)) == fails


def test_old_responses_leave_the_window() -> None:
    window = ResponseWindow()
    window.update({}, ["web"], 0)
    assert window.update(totals(1, 30), ["web"], 100).services == {"web": ResponseCount(31, 30)}
    assert window.update(totals(6, 30), ["web"], 350).services == {"web": ResponseCount(5, 0)}


def test_maintenance_does_not_count_after_it_has_ended() -> None:
    window = ResponseWindow()
    for at, serving in enumerate([["web"], [], ["web"]]):
        assert window.update(totals(0, 50 * at), serving, at).services == {}
