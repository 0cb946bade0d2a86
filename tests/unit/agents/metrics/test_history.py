"""Test the 24-hour metrics history that each host stores in Consul."""

from __future__ import annotations

import math
from typing import Any

import pytest

from nexus_agents.metrics.history import MAX_POINTS, SERIES, STEP, append_point, make_point, sum_samples
from nexus_agents.metrics.openmetrics import Sample
from nexus_agents.protocol.codec import encode, to_data, try_from_data
from nexus_agents.protocol.monitoring import MetricsHistory

EMPTY = {"at": 1, "step": STEP, **{name: [] for name in SERIES}}
POINT = dict.fromkeys(SERIES, 1.0)


def test_full_history_stays_below_size_limit() -> None:
    """The history has 288 points with the largest possible values."""
    busy = {
        "cpu_all": 100.0,
        "cpu_idle": 0.0,
        "received": 1e18,
        "sent": 1e18,
        "memory": 100.0,
        "load": 9999.9,
        "disk": 100.0,
    }
    history: Any = None
    for n in range(MAX_POINTS + 5):
        history = append_point(history, 1.8e9 + n * STEP, make_point(dict.fromkeys(busy, 0.0), busy, STEP))
    assert len(history.cpu) == MAX_POINTS
    assert 8_000 < len(encode(history)) < 16_000


def test_downtime_leaves_gap_of_nulls() -> None:
    """An hour of downtime adds twelve nulls, and a week adds at most a day's worth."""
    history = append_point(append_point(None, 1000, POINT), 1000 + STEP, POINT)
    assert history.cpu == (
        1.0,
        1.0,
    )
    later = append_point(history, history.at + 13 * STEP, POINT)
    assert later.cpu == (
        1.0,
        1.0,
        *[None] * 12,
        1.0,
    )
    assert append_point(history, history.at + 7 * 86400, POINT).cpu == (
        *[None] * (MAX_POINTS - 1),
        1.0,
    )


@pytest.mark.parametrize(
    "stored",
    [
        None,
        "x",
        [],
        {"at": 1},
        {"at": 1, "step": STEP, "cpu": 3},
        {"at": 1, "step": 60},
        {**EMPTY, "step": 60, "load": [5]},
        {**EMPTY, "at": math.inf},
        {**EMPTY, "at": math.nan},
    ],
)
def test_invalid_history_is_replaced(stored: Any) -> None:
    """A manual edit or another release's format must not crash the agent."""
    assert append_point(try_from_data(MetricsHistory, stored), 1000, POINT).load == (1.0,)


def test_clock_set_back_keeps_existing_points() -> None:
    after = append_point(append_point(None, 9000, POINT), 1000, POINT)
    assert to_data(after) == {"at": 1000, "step": STEP, **{name: [1.0, 1.0] for name in SERIES}}


def test_point_is_computed_from_counter_deltas() -> None:
    """CPU, memory and the fullest file system are in percent, traffic is in kB/s. A counter reset gives null."""

    def totals(idle: float, user: float, sent: float) -> dict[str, float]:
        return sum_samples(
            [
                Sample("nexus_host_cpu_seconds", idle, {"mode": "idle"}),
                Sample("nexus_host_cpu_seconds", user, {"mode": "user"}),
                Sample("nexus_host_memory_size_bytes", 1000),
                Sample("nexus_host_memory_available_bytes", 250),
                Sample("nexus_host_filesystem_size_bytes", 100, {"mountpoint": "/"}),
                Sample("nexus_host_filesystem_available_bytes", 40, {"mountpoint": "/"}),
                Sample("nexus_host_network_sent_bytes", sent, {"device": "eth0"}),
                Sample("nexus_host_load1", 1.26),
            ]
        )

    assert make_point(totals(100, 0, 0), totals(175, 25, 3_000_000), 300) == {
        "cpu": 25,
        "memory": 75,
        "disk": 60,
        "load": 1.3,
        "received": 0,
        "sent": 10,
    }
    assert make_point(totals(100, 50, 5), totals(1, 0, 0), 300)["cpu"] is None
    assert make_point(totals(100, 50, 5), totals(1, 0, 0), 300)["sent"] is None
