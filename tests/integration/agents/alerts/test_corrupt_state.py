"""Tests of the alert evaluator with corrupt state in Consul, as left by a manual edit, another version or a restore."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from nexus_agents.alerts import incidents
from nexus_agents.protocol import keys
from nexus_agents.protocol.alerts import AlertState, Condition, Incident
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.spec import DesiredServices
from tests.support.alert_receivers import http_receiver
from tests.support.consul.real_api import real_consul
from tests.support.messages import make_spec

from .conftest import Clock
from .test_evaluator import Cluster

VALID = to_data(
    {"a": Incident(condition=Condition(id="a", rule="disk", text="it is full", host="w1"), since=5.0, notified_at=6.0)}
)
INVALID_VALUES = (None, [], {}, "x", float("nan"), float("inf"), 10**400)


def load(stored: object) -> Mapping[str, Incident]:
    return from_data(AlertState, {"incidents": stored}).incidents


@pytest.mark.parametrize("invalid", INVALID_VALUES, ids=lambda invalid: repr(invalid)[:9])
def test_corrupt_incident_is_dropped(invalid: object) -> None:
    """Otherwise the agent would crash at startup on every manager, and no alert would be sent."""
    assert list(load(VALID)) == ["a"]
    for field in ("id", "rule", "text", "host", "min_duration"):
        if not isinstance(invalid, str) or field == "min_duration":
            corrupt = {**VALID["a"], "condition": {**VALID["a"]["condition"], field: invalid}}
            assert load({"a": corrupt, "b": VALID["a"]}).keys() == {"b"}, field
    assert load({"a": {**VALID["a"], "since": invalid}}) == {}


@pytest.mark.slow
def test_dead_host_is_reported_despite_corrupt_state(tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incidents, "GROUP_WAIT", 0.0)
    with real_consul(tmp_path, node_name="m1") as consul, http_receiver() as receiver:
        cluster = Cluster(consul, receiver, clock)
        cluster.put(keys.DESIRED_SERVICES, DesiredServices(services={"web": make_spec()}))
        cluster.put(keys.HOST_REQUEST_STATUS, {"missing_replicas": {"web": "x"}})
        cluster.node("m3", "critical")
        cluster.elect("m1", 7)
        corrupt_states = ({"sent_at": 1}, {"primary": {"epoch": "x"}}, {"primary": {}}, {"incidents": {"a": 1}})
        for number, state in enumerate(corrupt_states, 1):
            cluster.put(keys.ALERT_STATE, state)
            clock.until(lambda number=number: len(cluster.messages()) == number, lambda: cluster.tick("m1"))
