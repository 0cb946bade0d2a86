"""Test which member takes the backups of a group's volume.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import json
from http import HTTPStatus
from pathlib import Path

import pytest

from nexus_agents.orchestrator.placement.model import VolumePlacement
from nexus_agents.orchestrator.volume_store import backup_move_operations
from nexus_agents.protocol import keys
from tests.support.consul.real_api import Api, real_consul
from tests.unit.agents.orchestrator.test_backup_moves import observe


@pytest.mark.slow
def test_move_fails_after_a_shrink_or_a_hold(tmp_path: Path) -> None:
    with real_consul(tmp_path) as consul:
        api = Api(consul)

        def write(key: str, value: str) -> int:
            api.request("PUT", f"/v1/kv/{key}", value, {})
            return int(json.loads(api.request("GET", f"/v1/kv/{key}", None, {}).body)[0]["ModifyIndex"])

        def move(specs_index: int, index: int) -> int:
            operations = backup_move_operations("data", "w2", observe(VolumePlacement("w1", index=index)), specs_index)
            return api.request("PUT", "/v1/txn", json.dumps([{"KV": operation} for operation in operations]), {}).status

        before = write(keys.DESIRED_SERVICES, "three"), write(keys.VOLUMES.of("data"), "w1")
        shrunk = write(keys.DESIRED_SERVICES, "one"), write(keys.VOLUMES.of("data"), "w1")
        assert move(*before) == HTTPStatus.CONFLICT
        held = write(keys.VOLUMES.of("data"), "held")
        assert (move(*shrunk), move(shrunk[0], held)) == (HTTPStatus.CONFLICT, HTTPStatus.OK)
