"""The memory that is reserved on a standby, in placement, in the plan and in `doctor`."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.placement.capacity import check_change_fits
from fabfile.config.placement.outages import Cause, predict_outage
from nexus_agents.orchestrator.placement import forecast
from nexus_agents.orchestrator.placement.planner import plan_placement
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.protocol.standby import StandbyRecord
from nexus_agents.protocol.takeover import Obstacle
from tests.support.refusals import refused
from tests.support.samples.workloads import HOSTS, running, sized

SMALL = dict.fromkeys(("s1", "s2"), HOSTS["s1"])  # 500 MiB each
APP = sized("app", 300, volumes=(VolumeMount(source="data", target="/data"),))
RECORD = StandbyRecord(generation=1, active="s1", standby="s2", addresses={}, volumes=("data",))
NEIGHBOR = sized("neighbor", 300, labels={"host": "s2"})


def pair(*others, hosts=SMALL):
    return running(APP, *others, hosts=hosts, volume_hosts={"data": "s1"}, standbys={"shop": RECORD})


def test_other_services_prefer_a_host_without_a_reservation() -> None:
    hosts = SMALL | {"s3": HOSTS["s1"]}
    workload = pair(sized("web", 300), hosts=hosts)
    assert (workload.hosts_of("web"), workload.takeover_obstacle("shop")) == ({"s3"}, None)


def test_change_that_needs_the_reserved_memory_is_refused() -> None:
    with refused(Refusal.NO_CAPACITY):
        check_change_fits(pair(), pair().with_spec(NEIGHBOR))
    check_change_fits(pair(), pair().with_spec(sized("small", 150, labels={"host": "s2"})))


def test_pair_that_does_not_fit_is_reported_but_evicts_and_blocks_nothing() -> None:
    workload = pair(NEIGHBOR)
    assert (workload.hosts_of("neighbor"), workload.takeover_obstacle("shop")) == ({"s2"}, Obstacle.MEMORY)
    assert Cause.NO_STANDBY in {impact.cause for impact in predict_outage(workload, ["s1"]).impacts}
    check_change_fits(workload, workload.with_spec(sized("small", 100)))


def test_stopped_service_needs_no_reservation() -> None:
    assert replace(pair(NEIGHBOR), stopped=frozenset({"app"})).takeover_obstacle("shop") is None


def test_replicas_of_the_failed_host_leave_the_reserved_memory_alone() -> None:
    """They are replaced long before the lease ends."""
    workload = pair(sized("aaa", 150, labels={"host": "s1"}), sized("kept", 100, labels={"host": "s2"}))
    failed = replace(workload.with_spec(sized("aaa", 150)), dead=frozenset({"s1"}))
    assert "aaa" in failed.forecast().shortages
    assert failed.takeover_obstacle("shop") is None


def test_volume_of_a_lost_host_may_take_the_reserved_memory() -> None:
    database = sized("db", 300, volumes=(VolumeMount(source="rows", target="/rows"),))
    hosts, volume_hosts = SMALL | {"s3": HOSTS["s1"]}, {"data": "s1", "rows": "s3"}
    healthy = running(APP, database, hosts=hosts, volume_hosts=volume_hosts, standbys={"shop": RECORD})
    with refused(Refusal.NO_CAPACITY):
        check_change_fits(healthy, healthy.with_volumes_on("s2", ["rows"]))
    for lost in (replace(healthy, dead=frozenset({"s3"})), replace(healthy, hosts=SMALL)):
        check_change_fits(lost, lost.with_volumes_on("s2", ["rows"]))


def test_standby_that_cannot_run_the_services_reserves_nothing() -> None:
    workload = pair().with_spec(replace(APP, labels={"host": "s1"}))
    check_change_fits(workload, workload.with_spec(NEIGHBOR))
    assert not replace(workload.with_spec(NEIGHBOR), dead=frozenset({"s1"})).forecast().shortages
    assert workload.takeover_obstacle("shop") is Obstacle.UNSUITABLE


def settle(workload, **changes):
    """Return the workload once placement has come to rest."""
    workload = replace(workload, **changes)
    with patch.object(forecast, "MAX_STEPS", 40), patch.object(forecast, "plan_placement", wraps=plan_placement) as plans:
        assignments = workload.forecast().assignments
    assert plans.call_count < 40, "replicas move back and forth"
    return replace(workload, assignments=assignments)


@pytest.mark.parametrize("outage", ["dead", "drained"])
@pytest.mark.parametrize("sizes", [(300,), (210, 220)])
def test_services_leave_the_reserved_memory_when_their_host_is_back(outage: str, sizes: tuple[int, ...]) -> None:
    workload = pair(*(sized(f"web{size}", size) for size in sizes), hosts=SMALL | {"s3": HOSTS["s1"]})
    during = settle(workload, **{outage: frozenset({"s3"})})
    assert (during.forecast().shortages, during.takeover_obstacle("shop")) == ({}, Obstacle.MEMORY)
    after = settle(during.recovered())
    assert (after.assignments, after.takeover_obstacle("shop")) == (workload.assignments, None)


def test_placement_comes_to_rest_after_any_outage() -> None:
    """Two applications have opposite roles, so a service could move between their reservations for ever."""
    hosts, opposite = SMALL | {"s3": HOSTS["s1"]}, replace(RECORD, active="s2", standby="s1", volumes=("log",))
    for seed in range(40):
        random = Random(seed)  # noqa: S311
        specs = [sized(f"web{n}", random.choice((50, 100, 200)), random.randint(1, 3)) for n in range(random.randint(1, 3))]
        for name in ("data", "log"):
            specs.append(sized(name, random.choice((100, 200, 300)), volumes=(VolumeMount(source=name, target="/d"),)))
        standbys = {"shop": RECORD, "blog": opposite}
        workload = running(*specs, hosts=hosts, volume_hosts={"data": "s1", "log": "s2"}, standbys=standbys)
        for outage in ("drained", "dead"):
            settle(settle(workload, **{outage: frozenset({"s3"})}).recovered())
