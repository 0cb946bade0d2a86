"""Test the conditions that block a scheduled drill: failures, operations in progress and operator holds."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS
from fabfile.config.inventory.keys import SCHEDULABLE_DRILLS
from nexus_agents.chaos.preconditions import choose_target_instance, find_blockers, has_healthy_standby
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment, ReleaseRecord, ReleaseState
from nexus_agents.protocol.drills import SCHEDULED_FAULTS
from nexus_agents.protocol.hosts import Pause
from nexus_agents.protocol.reports import WorkerReport
from nexus_agents.protocol.spec import DesiredServices, Replicas, Schedule
from tests.support.kv_snapshots import kv_snapshot
from tests.support.messages import make_instance_report, make_spec

SPEC = make_spec(replicas=Replicas(min=2, max=2))
RUNNING_REPORT = WorkerReport(services={"web": make_instance_report(passing=True)})
JOB = replace(SPEC, name="job", schedule=Schedule(text="@daily"))
SITE = make_spec("site", command=None, static_sha256="a")
HEALTHY: dict[str, Any] = {
    keys.DESIRED_SERVICES: DesiredServices(services={"web": SPEC, "job": JOB, "site": SITE}),
    keys.assignment_key("w1"): Assignment(epoch=1, services={"web": SPEC}),
    keys.assignment_key("w2"): Assignment(epoch=1, services={"web": SPEC}),
    keys.report_key("w1"): RUNNING_REPORT,
    keys.report_key("w2"): RUNNING_REPORT,
    keys.release_key("web"): ReleaseRecord(state=ReleaseState.DONE),
    keys.BLOCKED_SERVICES: {},
    keys.pause_key("w1"): Pause(until=50),
}


def check(node: str, service: str = "", status: str = "passing") -> dict[str, str]:
    return {"Node": node, "ServiceName": service, "Status": status}


CHECKS = [check("m1"), check("m1", "nexus-orchestrator"), check("w1", "web")]


def test_healthy_cluster_has_no_blockers() -> None:
    """Jobs and static sites need no instances, and an expired pause is ignored."""
    assert list(find_blockers(kv_snapshot(HEALTHY), CHECKS, 100)) == []


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        (keys.DRILL_HOLD, {"why": "a launch"}, "drills are on hold: a launch"),
        (keys.DRILL_HOLD, None, "drills are on hold"),
        (keys.drain_key("w2"), {}, "w2 is drained"),
        (keys.pause_key(keys.ALL_HOSTS), {"until": 101}, "placement is paused"),
        (keys.pause_key(keys.ALL_HOSTS), "?", "placement is paused"),
        (keys.volume_key("db"), {"hold": {"why": "x"}}, "operation on volume db"),
        (keys.DESIRED_SERVICES, None, "the desired services are unreadable"),
        (keys.DESIRED_SERVICES, {"services": {"web": 1}}, "the desired services are unreadable"),
        (keys.BLOCKED_SERVICES, {"db": "waits"}, "db waits"),
        (keys.release_key("web"), {"state": "running"}, "the release command of web"),
        (keys.rollout_key("web"), {"state": "monitoring"}, "the rollout of web"),
        (keys.STALE_REPORTS, {"w2": RUNNING_REPORT.at}, "w2 has stopped reporting"),
        (keys.REPLICA_COUNTS, {"web": 3}, None),
        (keys.assignment_key("w2"), Assignment(epoch=1, services={}), "web has 1 of 2 instances"),
        (keys.report_key("w2"), {"services": {"web": {"state": "running", "revision": "r0"}}}, "web on w2 is not running"),
        (keys.report_key("w2"), None, "web on w2 is not running"),
    ],
)
def test_unhealthy_or_unreadable_state_blocks_drill(key: str, value: Any, reason: str | None) -> None:
    """A corrupt value blocks it too, because no operator supervises a scheduled drill."""
    blockers = list(find_blockers(kv_snapshot({**HEALTHY, key: value}), CHECKS, 100))
    assert [reason in text for text in blockers] == [True] if reason else blockers == []


def test_any_failing_check_blocks_drill() -> None:
    """Checks of unmanaged services count too."""
    blockers = list(find_blockers(kv_snapshot(HEALTHY), [*CHECKS, check("w2", "unmanaged", "warning")], 100))
    assert blockers == ["unmanaged is failing on w2"]


def test_target_needs_second_instance_or_standby() -> None:
    assert (choose_target_instance("w1", kv_snapshot(HEALTHY)), choose_target_instance("m1", kv_snapshot(HEALTHY))) == (
        "web",
        None,
    )
    assert (
        choose_target_instance("w1", kv_snapshot({**HEALTHY, keys.assignment_key("w2"): Assignment(epoch=1, services={})}))
        is None
    )
    assert not has_healthy_standby(CHECKS, "m1")
    assert has_healthy_standby([*CHECKS, check("m2", "nexus-orchestrator")], "m1")


def test_health_of_each_instance_on_a_host_comes_from_its_report() -> None:
    reports = {"web.2": make_instance_report(passing=True), "web.3": make_instance_report(passing=False)}
    stacked = {
        keys.assignment_key("w1"): Assignment(epoch=1, services={f"web.{n}": replace(SPEC, slot=n) for n in (2, 3)}),
        keys.assignment_key("w2"): Assignment(epoch=1, services={}),
        keys.report_key("w1"): WorkerReport(services=reports),
    }
    values, mirrored = kv_snapshot(HEALTHY | stacked), check(keys.CATALOG_NODE, "web", "critical")
    assert list(find_blockers(values, [*CHECKS, mirrored], 100)) == ["web.3 is failing on w1"]
    assert choose_target_instance("w1", values) == "web.2"


def test_scheduled_faults_match_fault_catalog() -> None:
    """hosts.yml accepts exactly the faults that the agent supports."""
    assert set(SCHEDULABLE_DRILLS) == set(SCHEDULED_FAULTS)
    for name, scheduled in SCHEDULED_FAULTS.items():
        manual = GAMEDAY_FAULTS[name]
        assert (scheduled.guarantee, scheduled.ttl, scheduled.on_service) == (
            manual.guarantee,
            manual.ttl,
            manual.targets_instance,
        )
