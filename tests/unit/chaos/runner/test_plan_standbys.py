"""What a drill says about the writes to the standby volumes on its target."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.chaos.runner.plan import DrillInputs
from fabfile.chaos.verdict.measures import build_measures
from fabfile.chaos.verdict.record import DrillRecord
from fabfile.chaos.views import plan_json, plan_lines, record_json
from fabfile.common.refusals import Refusal
from nexus_agents.protocol.standby import StandbyHealth, StandbyRecord, Takeover
from tests.support.refusals import refused
from tests.support.samples.drill_cluster import WITH_VOLUMES, plan

from .test_state import injected_run, observation

RECORD = StandbyRecord(generation=1, active="w1", standby="w2", volumes=("db",))


def with_standby(has_barrier: bool, record: StandbyRecord = RECORD) -> DrillInputs:
    health, standby = WITH_VOLUMES.services_health, StandbyHealth(app="default", record=record, has_barrier=has_barrier)
    workload = replace(health.workload, standbys={"default": record})
    return replace(WITH_VOLUMES, services_health=replace(health, standbys=(standby,), workload=workload))


@pytest.mark.parametrize("is_protected", [True, False])
def test_takeover_needs_force_and_the_plan_says_whether_writes_are_protected(is_protected: bool) -> None:
    with refused(Refusal.HOST_HAS_VOLUMES, naming="background jobs" if is_protected else "the last writes"):
        plan("lose-volume-host", snapshot=with_standby(is_protected))
    forced = plan("lose-volume-host", snapshot=with_standby(is_protected), force="a test")
    assert plan_json(forced)["protects_writes"] is is_protected
    assert ("writes" if is_protected else "WRITES") in dict(plan_lines(forced))


def test_plain_volume_has_no_protection_to_report() -> None:
    assert plan("lose-volume-host", snapshot=WITH_VOLUMES).protects_writes is None


@pytest.mark.parametrize("is_protected", [True, False])
def test_note_about_the_takeover_claims_only_the_observed_protection(is_protected: bool) -> None:
    before = with_standby(is_protected)
    takeover = Takeover(host="w1", equal_at=100, at=140, was_protected=True)
    after = with_standby(is_protected, replace(RECORD, active="w2", standby="w1", takeover=takeover))
    drill = plan("lose-volume-host", snapshot=before, force="a test")
    run = injected_run(drill, observation(40, after.services_health), baseline=observation(1, before.services_health))
    [note] = (event.text for event in run.events if "has taken over db" in event.text)
    assert ("except" in note) == is_protected


@pytest.mark.parametrize(("protects_writes", "rows"), [(True, ["protected"]), (False, ["not"]), (None, [])])
def test_result_has_the_protection(protects_writes: bool | None, rows: list[str]) -> None:
    record = DrillRecord("lose-volume-host", "PASS", 1, protects_writes=protects_writes)
    assert record_json(record, None)["protects_writes"] is protects_writes
    assert [row.measured.split()[0].rstrip(":") for row in build_measures(record) if row.name == "writes"] == rows
