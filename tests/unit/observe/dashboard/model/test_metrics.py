"""Dashboard metrics: traffic from the load balancers' counters, and a host's CPU history."""

from __future__ import annotations

import pytest

from fabfile.observe.dashboard.model.metrics import (
    REQUESTS_METRIC,
    parse_counters,
    parse_cpu_history,
    svg_path,
    traffic_between,
)
from fabfile.observe.dashboard.model.state import Traffic
from nexus_agents.protocol import keys
from nexus_agents.protocol.monitoring import MetricsHistory
from tests.support.kv_views import kv_view

BEFORE = """# TYPE nexus_balancer_requests counter
nexus_balancer_requests_total{service="web",code="2xx"} 100
nexus_balancer_requests_total{service="web",code="5xx"} 1.0
nexus_balancer_request_duration_seconds_bucket{service="web",le="0.1"} 90
nexus_balancer_request_duration_seconds_bucket{service="web",le="0.5"} 101
nexus_balancer_request_duration_seconds_bucket{service="web",le="+Inf"} 101
nexus_host_load1 0.5
"""
AFTER = BEFORE.replace(" 100", " 190").replace(" 1.0", " 11").replace(" 90", " 140").replace(" 101", " 201")


def test_traffic_is_the_difference_between_two_scrapes() -> None:
    """It is summed over both load balancers, one of which has just restarted."""
    first = (parse_counters(BEFORE), parse_counters(AFTER))
    assert traffic_between([first], 10) == {"web": Traffic(10, 1, 100.0, pytest.approx(460.0))}
    assert traffic_between([first, (parse_counters(AFTER), parse_counters(BEFORE))], 10)["web"].requests == pytest.approx(
        20.1
    )


@pytest.mark.parametrize("text", ["", "\x00", f"{REQUESTS_METRIC}{{", f'{REQUESTS_METRIC}{{service="a"}} x'])
def test_malformed_metrics_give_no_counters(text: str) -> None:
    assert parse_counters(text) == {}
    assert traffic_between([({}, {})], 1) == {}


def test_cpu_history_has_gaps_for_missing_and_invalid_points() -> None:
    history = MetricsHistory(
        at=1, step=300, cpu=(10, None, 30, 40, -1, 500), memory=(), disk=(), load=(), received=(), sent=()
    )
    points = parse_cpu_history(history)
    assert points == (10, None, 30, 40, None, None)
    assert svg_path(points) == "M0 90M2 70L3 60"


@pytest.mark.parametrize("value", [None, b"", b"[]", b"{}", b'{"cpu": 5}', b'{"cpu": ["x"]}', b"\xff"])
def test_corrupt_cpu_history_is_empty(value: bytes | None) -> None:
    key = keys.METRICS.of("w1")
    assert parse_cpu_history(kv_view({key: value.encode() if isinstance(value, str) else value}).get(key)) == ()
