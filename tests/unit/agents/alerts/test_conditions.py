"""What counts as wrong, from one look at the cluster."""

from __future__ import annotations

from typing import Any

import pytest

from remote_agents.nexus_agents.alerts.cluster_state import Seen
from remote_agents.nexus_agents.alerts.conditions import of_services
from remote_agents.nexus_agents.shared import kv_schema

REPORTS = {kv_schema.report_key(host): {"services": {"web": {"state": "running"}}} for host in ("w1", "w2")}


@pytest.mark.parametrize(
    ("values", "living", "told"),
    [
        (REPORTS, 1, []),
        (REPORTS, 0, ["service web is down: none of 2 passes"]),
        ({}, 0, ["service web is down: none of 1 passes"]),
        ({f"{kv_schema.HOSTS}w1/drained": {}}, 0, []),
    ],
)
def test_a_service_on_every_worker_is_down_without_workers(values: dict[str, Any], living: int, told: list[str]) -> None:
    wanted = {"services": {"web": {"command": ["x"], "replicas": {"all": True}}}}
    seen = Seen({kv_schema.WANTED: wanted, **values}, alive={"w1": bool(living), "w2": False}, passing={"web": living})
    assert [one.text for one in of_services(seen, {"service_short": 60}, ["web"])] == told
