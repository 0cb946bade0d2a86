"""Tests for the instances that wait for a dependency on their host."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import CheckKind, HealthCheck, ServiceSpec, VolumeMount
from nexus_agents.worker.dependency_waits import DependencyWaits
from nexus_agents.worker.lifecycle import Evaluation, InstanceHistory, Unit
from tests.support.messages import make_spec

DB = make_spec("db")
WEB = make_spec("web", depends_on=("db", "elsewhere"), check=HealthCheck(kind=CheckKind.TTL, start_period=20))
WITH_VOLUME = replace(WEB, volumes=(VolumeMount(source="uploads", target="/data"),))


def is_waiting(
    waits: DependencyWaits,
    now: float,
    db: InstanceState = InstanceState.STARTING,
    web: ServiceSpec = WEB,
    *,
    has_unit: bool = False,
) -> bool:
    units = {"db": Unit("r1", "active")} | ({"web": Unit("r1", "failed")} if has_unit else {})
    evaluation = Evaluation(InstanceHistory(passed=db is InstanceState.RUNNING), None, True, db)
    waits.update({"db": DB, "web": web}, units, {"db": evaluation}, now)
    return waits.start_blocker(web, now) is not None


def test_after_a_boot_it_waits_until_the_dependency_is_routed() -> None:
    waits = DependencyWaits(["db", "web"], routing_time=1)
    waits.update({"db": DB, "web": WEB}, {}, {}, 0)
    assert (bool(waits.start_blocker(WEB, 0)), waits.start_blocker(DB, 0)) == (True, None)
    readings = [(7, InstanceState.STARTING), (8, InstanceState.RUNNING), (9, InstanceState.RUNNING)]
    assert [is_waiting(waits, now, state) for now, state in readings] == [True, True, False]


def test_it_waits_at_most_its_start_period() -> None:
    waits = DependencyWaits([], routing_time=1)
    assert [is_waiting(waits, now, web=WITH_VOLUME) for now in (100, 119, 120, 121)] == [True, True, False, False]


@pytest.mark.parametrize("state", [InstanceState.CRASH_LOOP, InstanceState.PULL_FAILED])
def test_it_does_not_wait_for_a_dependency_that_fails(state: InstanceState) -> None:
    assert not is_waiting(DependencyWaits(["db", "web"], routing_time=1), 0, state)


def test_replacement_and_restart_never_wait() -> None:
    assert not is_waiting(DependencyWaits(["db"], routing_time=1), 0)
    waits = DependencyWaits(["db", "web"], routing_time=1)
    assert not is_waiting(waits, 0, web=WITH_VOLUME, has_unit=True)
    assert not is_waiting(waits, 1)  # it has left the host since the boot, and now replaces a lost replica
