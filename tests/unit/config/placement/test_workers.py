"""Host commands, restores and drills agree with `doctor` about where a service can run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Host
from fabfile.config.placement.capacity import Workload
from fabfile.config.placement.outages import predict_drain
from fabfile.operations.hosts.checks import Removal, check_drainable, check_no_downtime, describe_role_effects
from fabfile.operations.hosts.lost_volumes import plan_restores
from fabfile.storage.backups.isolated_copy import choose_worker
from fabfile.storage.volumes.model import VolumeSurvey
from nexus_agents.protocol.spec import Replicas, VolumeMount
from tests.support.refusals import refused
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.workloads import HOSTS, SERVERS, running, sized

SHARED = VolumeMount(source="nfs", target="/nfs", shared=True)
DB = sized("db", 10, labels={"host": "s2"}, volumes=(VolumeMount(source="data", target="/data"),))


def removal_of_big(workload: Workload) -> Removal:
    host = Host("big", "192.0.2.1", ("worker",))
    return Removal(CLUSTER, host, services=tuple(workload.specs), workload=workload, outage=predict_drain(workload, "big"))


@pytest.mark.parametrize(
    "workload",
    [
        running(sized("web", 10, labels={"gpu": "a"}), hosts=HOSTS | {"big": replace(HOSTS["big"], labels={"gpu": "a"})}),
        running(sized("web", 10, labels={"host": "big"})),
        running(sized("web", 10), drained=frozenset({"s1"}), dead=frozenset({"s2"})),
        running(sized("web", 10), hosts={"big": SERVERS["big"]}),
        running(sized("web", 2000)),
        running(sized("web", 10, architectures=("arm64",))),
        running(sized("web", 10, labels={"host": "big"}, replicas=Replicas(all=True))),
        running(sized("web", 10, labels={"host": "big"}, volumes=(SHARED,)), volume_hosts={"nfs": "s1"}),
    ],
    ids=["label", "host label", "others unavailable", "only host", "memory", "architecture", "all", "shared volume"],
)
def test_impossible_move_is_refused_before_the_drain(workload: Workload) -> None:
    with refused(Refusal.NO_CAPACITY, naming="web"):
        check_no_downtime(removal_of_big(workload))
    with refused(Refusal.HOST_HAS_SERVICES, naming="web"):
        check_drainable(workload, ["big"])
    assert "services" not in dict(describe_role_effects(removal_of_big(workload)))


def test_stopped_service_still_needs_its_host() -> None:
    with refused(Refusal.NO_CAPACITY, naming="web"):
        check_no_downtime(removal_of_big(running(sized("web", 2000), stopped=frozenset({"web"}))))


def test_one_of_two_managers_can_be_drained() -> None:
    workload = running(sized("web", 10), hosts={name: SERVERS[name] for name in ("big", "s1")})
    check_no_downtime(removal_of_big(workload))
    check_drainable(workload, ["big", "s1"])


def test_restores_and_drills_use_the_implicit_host_label() -> None:
    workload = running(DB, volume_hosts={"data": "big"})
    removal = replace(removal_of_big(workload), dead=True)
    assert plan_restores(removal, ["data"], requested=True, can_prompt=False, is_replaced=False).restores == {"data": "s2"}
    assert choose_worker(workload, VolumeSurvey(free=dict.fromkeys(HOSTS, 1 << 30)), DB, "big") == "s2"
