"""Tests of alert muting for drained and paused hosts."""

from __future__ import annotations

import pytest

from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.alerts.rules import cluster_conditions
from nexus_agents.alerts.silences import mute_filter
from nexus_agents.protocol import keys
from nexus_agents.protocol.hosts import Drain, Pause
from tests.support.kv_views import kv_view

MANAGERS = {name: ["manager"] for name in ("m1", "m2", "m3")}
NOW = 10_000.0


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (keys.DRAINED, Drain(), []),
        (keys.DRAINED, Drain(silence_until=NOW + 1), []),
        (keys.DRAINED, Drain(silence_until=NOW), ["host_dead", "quorum"]),
        (keys.PAUSED, Pause(until=NOW + 1), []),
        (keys.PAUSED, {}, ["host_dead", "quorum"]),
    ],
)
def test_dead_host_is_muted_until_its_drain_or_pause_expires(kind: str, value: object, expected: list[str]) -> None:
    """A manual drain has no deadline, so it mutes the host indefinitely."""
    cluster = AlertInputs(
        values=kv_view({f"{keys.HOST_REQUESTS}m3/{kind}": value}), alive={"m1": True, "m2": True, "m3": False}
    )
    is_muted = mute_filter(cluster, frozenset(MANAGERS), NOW)
    assert [
        c.rule for c in cluster_conditions(cluster, {"host_dead": 0, "quorum": 0}, MANAGERS, None) if not is_muted(c)
    ] == expected
