"""Tests for the predictions behind doctor, host.remove, volume.move and service.rollback."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fabfile.common.errors import RefusedError
from fabfile.common.refusals import Refusal
from fabfile.config.placement.capacity import check_change_fits, failover_shortages, shortages_without
from fabfile.config.placement.outages import predict_drain, predict_outages
from fabfile.health.problems import Severity
from fabfile.health.services import ServicesHealth, maintenance_lines
from fabfile.observe.doctor.diagnose import diagnose
from fabfile.operations.hosts.checks import Removal, check_no_downtime
from nexus_agents.protocol.application_record import ApplicationRecord
from nexus_agents.protocol.applications import environment_names
from nexus_agents.protocol.capacity import ShortageReason
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.keys import APPLICATIONS
from nexus_agents.protocol.spec import NetworkMode, Replicas, VolumeMount
from tests.support.kv_views import kv_view
from tests.support.refusals import refused
from tests.support.samples.diagnostics import CLUSTER, WEB, make_diagnostics, status
from tests.support.samples.workloads import HOSTS, running, sized


def test_small_services_survive_any_failure() -> None:
    assert failover_shortages(running(sized("web", 200, 3))) == {"big": {}, "s1": {}, "s2": {}}


def test_doctor_names_the_host_whose_instances_fit_nowhere_else() -> None:
    diagnosis = diagnose(make_diagnostics(outages=predict_outages(running(sized("web", 300, 3)))))
    [finding] = diagnosis.findings
    assert (finding.check, finding.hosts, finding.severity) == ("host failure", ("big",), Severity.RISK)
    shortage = diagnosis.json()["failovers"]["big"]["web"]
    assert (shortage["instances"], shortage["request_mb"], shortage["free_mb"]) == (1, 300, 200)


@pytest.mark.parametrize("dead", [(), ("big",)])
@pytest.mark.parametrize(("size", "is_blocked"), [(200, False), (400, True), (600, False)])
def test_doctor_names_the_environments_that_block_a_failover(size: int, is_blocked: bool, dead: tuple[str, ...]) -> None:
    """200 MiB fit anyway, and 600 MiB fit nowhere. The environment on the failed host holds nothing of use."""
    previews = [sized(f"pr-{host}_web", 300, app=f"pr-{host}", labels={"host": host}) for host in HOSTS]
    workload = running(sized("web", size), *previews, environments=frozenset(spec.app for spec in previews))
    workload = replace(workload, dead=frozenset(dead))
    consul = status(services_health=ServicesHealth((WEB,), "m1", 3, workload=workload))
    diagnosis = diagnose(make_diagnostics(consul=consul, outages=predict_outages(workload)))
    findings = [
        finding for finding in diagnosis.findings if finding.check == "environment memory" and "big" in finding.hosts
    ]
    assert [[spec.app for spec in previews if spec.app in str(f)] for f in findings] == (
        [["pr-s1", "pr-s2"]] if is_blocked else []
    )


def test_environments_are_read_from_the_applications_records() -> None:
    records = {"shop": ApplicationRecord(), "shop-pr": ApplicationRecord(environment="pr"), "corrupt": 1}
    assert environment_names(kv_view({APPLICATIONS + app: to_data(record) for app, record in records.items()})) == {
        "shop-pr"
    }


def test_failover_needs_the_architecture() -> None:
    shortages = failover_shortages(running(sized("web", 10, architectures=("arm64",))))
    assert shortages["big"]["web"].reason is ShortageReason.ARCHITECTURE


def test_failover_counts_autoscaled_instances() -> None:
    spec = sized("web", 300, replicas=Replicas(min=1, max=4, cpu=50))
    assert not failover_shortages(running(spec))["big"]
    assert failover_shortages(running(spec, counts={"web": 9}))["big"]["web"].instances == 2


def test_failover_does_not_use_drained_workers() -> None:
    assert failover_shortages(running(sized("web", 300, 2), drained=frozenset({"s2"})))["big"]


@settings(max_examples=40)
@given(
    st.lists(
        st.fixed_dictionaries(
            {
                "memory_mb": st.sampled_from([20, 100, 300, 3000]),
                "count": st.integers(1, 3),
                "architectures": st.sampled_from([(), ("amd64",), ("arm64",)]),
                "network": st.sampled_from([NetworkMode.CLUSTER, NetworkMode.HOST]),
            }
        ),
        min_size=1,
        max_size=3,
    )
)
def test_skipping_the_planner_does_not_change_the_answer(services: list[dict[str, Any]]) -> None:
    workload = running(*(sized(f"s{number}", **fields) for number, fields in enumerate(services)))
    assert failover_shortages(workload) == {host: shortages_without(workload, host) for host in HOSTS}


def test_temporary_shortage_is_not_a_problem() -> None:
    shortage = replace(shortages_without(running(sized("web", 300, 3)), "big")["web"], temporary=True)
    health = ServicesHealth((replace(WEB, shortage=shortage),), "m1", 3)
    assert "300 MiB" in maintenance_lines(health)[0]
    assert not diagnose(make_diagnostics(consul=status(services_health=health))).problems


def test_unknown_sizes_give_no_answer() -> None:
    hosts = HOSTS | {"s1": replace(HOSTS["s1"], allocatable_mb=None)}
    assert failover_shortages(running(sized("web", 300), hosts=hosts)) == {}


def test_doctor_reports_waiting_instances_and_overcommitted_hosts() -> None:
    workload = running(sized("web", 300, 3))
    service = replace(WEB, waiting_reason="is waiting", shortage=shortages_without(workload, "big")["web"])
    resized = replace(workload, hosts=HOSTS | {"s1": replace(HOSTS["s1"], allocatable_mb=299)})
    consul = status(services_health=ServicesHealth((service,), "m1", 3, workload=resized))
    findings = diagnose(make_diagnostics(consul=consul)).findings
    assert [(f.check, f.hosts) for f in findings] == [("capacity", ()), ("overcommitted", ("s1",))]


@pytest.mark.parametrize("drained", [frozenset(), frozenset({"big"})])
def test_needed_host_is_removed_only_if_it_is_dead(drained: frozenset[str]) -> None:
    outage = predict_drain(running(sized("web", 300, 3), drained=drained), "big")
    removal = Removal(CLUSTER, CLUSTER.host("w1"), outage=outage)
    with refused(Refusal.NO_CAPACITY, naming="300 MiB"):
        check_no_downtime(removal)
    check_no_downtime(replace(removal, dead=True))


@pytest.mark.parametrize("change", [{"memory_mb": 600}, {"architectures": ("arm64",)}])
def test_volume_moves_only_to_where_its_service_can_run(change: dict[str, object]) -> None:
    spec = sized("db", 400, volumes=(VolumeMount(source="data", target="/data"),))
    workload = running(spec, volume_hosts={"data": "big"})
    check_change_fits(workload, workload.with_volumes_on("s1", ["data"]))
    workload = running(replace(spec, **change), volume_hosts={"data": "big"})
    with refused(Refusal.NO_CAPACITY, naming="db"):
        check_change_fits(workload, workload.with_volumes_on("s1", ["data"]))


def test_rollback_must_fit_but_an_outage_does_not_block_it() -> None:
    workload = replace(running(sized("web", 300, 3)), dead=frozenset({"big"}))
    check_change_fits(workload, workload.with_spec(sized("web", 400, 3)))
    with refused(Refusal.NO_CAPACITY, naming="9000 MiB"):
        check_change_fits(workload, workload.with_spec(sized("web", 9000, 3)))


def test_memory_refusal_names_the_applications_that_have_the_memory() -> None:
    before = running(sized("shop_db", 300, 3, app="shop"))
    with pytest.raises(RefusedError, match=r"blog_web would not fit: .*; on big, the application shop has \d+ MiB"):
        check_change_fits(before, before.with_spec(sized("blog_web", HOSTS["big"].allocatable_mb or 0, app="blog")))
