"""Test when and where `host.remove` and `host.replace` restore volumes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.common.errors import InputError
from fabfile.common.refusals import Refusal
from fabfile.config.placement.capacity import Workload
from fabfile.operations.hosts.checks import Removal, check_removal
from fabfile.operations.hosts.lost_volumes import plan_restores, unrestored_volumes
from fabfile.storage.volumes.model import Placement, VolumeDirectory, VolumeSurvey
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.spec import VolumeMount
from tests.support.messages import make_spec
from tests.support.refusals import refused
from tests.unit.operations.hosts.test_checks_removal import DEAD, make_removal

VOLUMES = {"data": ("db",), "wal": ("db",)}
DB = make_spec("db", memory_mb=500, volumes=tuple(VolumeMount(source=name, target=f"/{name}") for name in VOLUMES))
WORKER = ClusterHost(address="", roles=("worker",), architecture="amd64", allocatable_mb=4000)
WORKLOAD = Workload(
    hosts={
        "w1": WORKER,
        "w2": replace(WORKER, allocatable_mb=1000, architecture="arm64", labels={"disk": "ssd"}),
        "w3": WORKER,
    },
    specs={"db": DB},
    volume_hosts=dict.fromkeys(VOLUMES, "w1"),
)
LOST = make_removal("w1", volumes=VOLUMES, workload=WORKLOAD, **DEAD)


def plan(removal: Removal = LOST, **options: Any) -> Removal:
    return plan_restores(
        removal, **{"backed_up": VOLUMES, "requested": True, "can_prompt": False, "is_replaced": False} | options
    )


@pytest.mark.parametrize(
    ("workload", "target"),
    [
        pytest.param(WORKLOAD, "w3", id="most memory"),
        pytest.param(replace(WORKLOAD, drained=frozenset({"w3"})), "w2", id="drained"),
        pytest.param(WORKLOAD.with_spec(replace(DB, labels={"disk": "ssd"})), "w2", id="labels"),
        pytest.param(WORKLOAD.with_spec(replace(DB, architectures=("arm64",))), "w2", id="architecture"),
        pytest.param(WORKLOAD.with_volumes_on("w2", ["wal"]), "w2", id="resumed"),
    ],
)
def test_the_volumes_of_a_service_go_to_one_suitable_worker(workload: Workload, target: str) -> None:
    removal = plan(replace(LOST, workload=workload))
    check_removal(removal)
    assert removal.restores == dict.fromkeys(VOLUMES, target)


def test_only_a_replacement_works_without_a_suitable_worker() -> None:
    removal = replace(LOST, workload=replace(WORKLOAD.with_spec(replace(DB, memory_mb=2000)), dead=frozenset({"w3"})))
    with refused(Refusal.NO_CAPACITY):
        plan(removal)
    assert plan(removal, is_replaced=True).restores == dict.fromkeys(VOLUMES, "w1")


def test_a_restore_needs_the_flag_or_a_prompt() -> None:
    assert plan(requested=False, can_prompt=True).restores
    assert not plan(replace(LOST, leave_volumes=True), requested=False, can_prompt=True).restores
    with refused(Refusal.HOST_HAS_VOLUMES):
        check_removal(plan(requested=False))


def test_a_volume_without_backups_is_not_left_behind_silently() -> None:
    with refused(Refusal.HOST_HAS_VOLUMES):
        check_removal(plan(backed_up=["data"]))


def test_a_live_host_is_never_restored() -> None:
    assert not plan(replace(LOST, dead=False), requested=False, can_prompt=True).restores
    with pytest.raises(InputError):
        plan(replace(LOST, dead=False))


def test_a_resumed_replacement_skips_volumes_that_are_in_service() -> None:
    placements = [Placement("done", "w1"), Placement("missing", "w1"), Placement("moved", "w2")]
    placements.append(Placement("held", "w1", hold="restore", command="volume.restore held"))
    directories = (VolumeDirectory("done", "w1"), VolumeDirectory("held", "w1"))
    survey = VolumeSurvey({p.name: p for p in placements}, directories, free={"w1": 1})
    assert unrestored_volumes(survey, "w1", survey.placements) == ["missing", "held"]
    assert unrestored_volumes(replace(survey, directories=(), free={}), "w1", survey.placements) == []
