"""The balancer agent does not trust the suspension of a write barrier while Consul fails."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from nexus_agents.balancer import agent
from nexus_agents.protocol import keys
from nexus_agents.protocol.network import Barrier
from tests.support.caddy.fake import BalancerHarness
from tests.unit.agents.balancer.test_barriers import ADDRESS, table


def test_suspension_lasts_only_while_consul_confirms_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(BalancerHarness(tmp_path)) as harness:
        monkeypatch.setattr(agent, "now", lambda: harness.time)

        def tick(*, changed: bool = False) -> dict[str, str]:
            harness.tick(changed=changed)
            return json.loads((tmp_path / "last.json").read_text())["barriers"]

        barriers = {"shop": Barrier(host="w1", is_suspended=True), "blog": Barrier(host="w1")}
        harness.consul.overrides[keys.NETWORK_TABLE] = table(barriers)
        assert tick(changed=True) == {"shop": "", "blog": ADDRESS}
        harness.consul.failing = keys.ROUTES
        assert tick() == {"shop": "127.0.0.1", "blog": ADDRESS}  # no watch reports that the quorum is lost
        harness.consul.failing = None
        assert tick() == {"shop": "", "blog": ADDRESS}
