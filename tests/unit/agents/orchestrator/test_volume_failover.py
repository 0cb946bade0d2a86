"""What the primary records about a standby, and how `status` reads it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.common.consul import KvSnapshot, encode_value
from nexus_agents.orchestrator.placement.model import VolumePlacement, Worker
from nexus_agents.orchestrator.volume_failover import FailoverInputs, plan_failovers
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.failover import FailoverState, LeaseReport
from nexus_agents.protocol.standby import StandbyRecord, evaluate_standbys

RECORD = StandbyRecord(
    generation=1, active="w1", standby="w2", addresses={"w1": "10.9.1.1", "w2": "10.9.2.1"}, volumes=("data",)
)


def snapshot(values: dict[str, str]) -> KvSnapshot:
    return KvSnapshot({"Key": key, "Value": value, "ModifyIndex": 1} for key, value in values.items())


@pytest.mark.parametrize("is_flapping", [True, False])
def test_flapping_standby_is_reported_before_the_active_host_fails(is_flapping: bool) -> None:
    state = FailoverState(generation=1, round=1, in_sync=True, is_standby_flapping=not is_flapping)
    messages = {keys.standby_key("shop"): RECORD, keys.failover_key("shop"): state}
    values = {key: encode_value(to_data(message)) for key, message in messages.items()}
    workers = {"w1": Worker("w1", alive=True), "w2": Worker("w2", alive=True, flapping=is_flapping)}
    [step] = plan_failovers(FailoverInputs(values=snapshot(values), workers=workers, placements={}, is_paused=False, now=0))
    values |= {operation["Key"]: operation["Value"] for operation in step.operations if "Value" in operation}
    [health] = evaluate_standbys(values, snapshot(values).get, 0)
    assert health.can_take_over == (not is_flapping)


def test_standby_of_a_rolled_back_host_is_never_asked_to_take_over() -> None:
    messages = {
        keys.standby_key("shop"): RECORD,
        keys.failover_key("shop"): FailoverState(generation=1, round=1, in_sync=True),
        keys.lease_report_key("w1", "shop"): LeaseReport(generation=1, round=1, wants_sync=True),
    }
    inputs = FailoverInputs(
        values=snapshot({key: encode_value(to_data(message)) for key, message in messages.items()}),
        workers={"w1": Worker("w1", alive=False), "w2": Worker("w2", alive=True)},
        placements={"data": VolumePlacement("w1")},
        is_paused=False,
        now=0,
    )

    def decide(*rolled_back: str) -> FailoverState | None:
        [step] = plan_failovers(replace(inputs, hosts_without_leases=frozenset(rolled_back)))
        written = {operation["Key"]: operation["Value"] for operation in step.operations if "Value" in operation}
        return snapshot(written).get(FailoverState, keys.failover_key("shop"))

    assert decide() == FailoverState(generation=1, round=1, in_sync=True, promoting=True)
    assert decide("w1") == FailoverState(generation=1, round=1, obstacle="its copy was not in sync")
