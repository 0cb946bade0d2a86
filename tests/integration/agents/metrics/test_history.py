"""Test the 24-hour metrics history that each host stores in Consul.

These cases need a real Consul server. The others are in tests/unit.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from nexus_agents.common.consul import Consul
from nexus_agents.metrics import recorder
from nexus_agents.metrics.openmetrics import Sample
from nexus_agents.protocol import keys
from tests.support.consul.real_api import real_consul
from tests.support.kv_views import read_json


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consul]:
    with real_consul(tmp_path_factory.mktemp("consul")) as server:
        yield Consul(None, f"127.0.0.1:{server.port}", 60)


def test_restarted_recorder_continues_stored_history(
    consul: Consul, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A recorder that cannot reach Consul writes nothing and does not raise."""
    monkeypatch.setattr(recorder, "STEP", 0)
    samples = [Sample("nexus_host_load1", 2)]
    for expected in (1, 2):
        agent = recorder.HistoryRecorder(consul, "w1", lambda: samples)
        for _ in range(3):  # load the history, take a baseline, write a point
            agent.tick()
        assert len(read_json(consul, keys.METRICS.of("w1"))[1]["load"]) == expected
    disconnected = recorder.HistoryRecorder(Consul(None, "127.0.0.1:1"), "w2", lambda: samples)
    disconnected.tick()
    assert read_json(consul, keys.METRICS.of("w2")) == (0, None)
