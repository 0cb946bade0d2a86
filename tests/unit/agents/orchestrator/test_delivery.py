"""The hosts' needs, and their effect on placement, `status` and the alerts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.health.delivery import gap_problems
from nexus_agents.alerts.cluster_state import AlertInputs
from nexus_agents.alerts.delivery_rule import delivery_conditions
from nexus_agents.orchestrator.delivery import (
    FAILING_FETCH_TIMEOUT,
    ArtifactWaits,
    find_lacking,
    list_running_needs,
    plan_records,
)
from nexus_agents.orchestrator.rollouts.failures import BLOCKED_TIMEOUT, AssignedInstance, FailureDetector
from nexus_agents.protocol import keys
from nexus_agents.protocol.delivery import Catalog, Cause, DeliveryReport, HostNeeds, Missing
from nexus_agents.protocol.delivery_health import CONFIRMATION_TIMEOUT, find_gaps
from nexus_agents.protocol.leadership import PrimaryLock
from nexus_agents.protocol.network import ClusterHost
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WaitReason
from nexus_agents.protocol.rollouts import Rollout, RolloutState
from nexus_agents.protocol.spec import ServiceSpec, VolumeMount
from nexus_agents.protocol.versions import ServiceVersions
from tests.support.kv_views import kv_view
from tests.support.samples.network_services import service

OLD, NEW = service("web", source_sha256="aa"), service("web", revision="r2", source_sha256="bb")
WORKERS = {f"w{n}": ClusterHost(address=f"198.19.{n}.1", roles=("worker",)) for n in (1, 2)}


def records_of(versions: ServiceVersions) -> dict[str, HostNeeds]:
    return plan_records(list_running_needs(Catalog(desired={"web": NEW}, versions=versions), WORKERS), WORKERS, {}, 1, 0)


RECORDS = records_of(ServiceVersions(previous=(OLD,)))
CURRENT, EARLIER = (entry.artifact.id for entry in RECORDS["w1"].artifacts)


def test_after_a_revert_the_running_version_is_the_current_one() -> None:
    reverted = Rollout(revision="r2", state=RolloutState.REVERTED, previous=OLD)
    entries = records_of(ServiceVersions(active=(OLD, NEW), rollouts={"web": reverted}))["w1"].artifacts
    assert [(entry.artifact.build, entry.is_current) for entry in entries] == [("aa", True), ("bb", False)]


def test_secrets_of_an_earlier_or_unverified_version_do_not_spread() -> None:
    earlier = replace(OLD, labels={"host": "w1"}, secret_files=("KEY",), secrets_digest="cc")
    forged = replace(OLD, secrets_digest="dd", unverified=True)
    records = records_of(ServiceVersions(active=(forged,), previous=(earlier,)))
    builds = {host: {entry.artifact.build for entry in record.artifacts} for host, record in records.items()}
    assert builds == {"w1": {"aa", "bb", "cc"}, "w2": {"aa", "bb"}}


@pytest.mark.parametrize(
    ("is_fetching", "fails_at"), [(True, None), (False, FAILING_FETCH_TIMEOUT + BLOCKED_TIMEOUT), (None, BLOCKED_TIMEOUT)]
)
def test_version_does_not_fail_while_its_host_fetches_it(is_fetching: bool | None, fails_at: float | None) -> None:
    waits, detector = ArtifactWaits(), FailureDetector()
    waits.set_lacking({} if is_fetching is None else {("web", "w1"): is_fetching})
    reports = {"w1": {"web": InstanceReport(state=InstanceState.WAITING, wait_reason=WaitReason.MISSING_VERSION)}}

    def has_failed(at: int) -> bool:
        return bool(detector.update([AssignedInstance("w1", NEW, waits.as_pulling(reports, at)["w1"]["web"])], at))

    assert next(filter(has_failed, range(900)), None) == fails_at


BOXED = service("web", image="r.test/web:2", volumes=(VolumeMount(source="data", target="/data"),))


def standby_catalog(*specs: ServiceSpec) -> Catalog:
    return Catalog(desired={spec.name: spec for spec in specs}, volume_hosts={"data": "w1"}, standby_hosts={"data": "w2"})


def test_only_the_standby_pulls_and_only_the_images_of_its_volumes_services() -> None:
    catalog = standby_catalog(BOXED, service("other", image="r.test/other:1"))
    records = plan_records(list_running_needs(catalog, WORKERS), WORKERS, {}, 1, 0)
    [entry] = records.pop("w2").artifacts
    assert (entry.artifact.name, entry.is_current, entry.peers, entry.ticket, records) == (BOXED.image, True, (), "", {})


def test_after_a_revert_the_standby_does_not_need_the_failed_image() -> None:
    reverted = Rollout(revision="r2", state=RolloutState.REVERTED, previous=BOXED)
    catalog = standby_catalog(replace(BOXED, revision="r2", image="r.test/typo:3"))
    needs = list_running_needs(replace(catalog, versions=ServiceVersions(rollouts={"web": reverted})), WORKERS)
    assert [(need.artifact.name, need.is_current) for need in needs] == [(BOXED.image, True)]


@pytest.mark.parametrize(
    "spec", [BOXED, replace(BOXED, image="nexus.invalid/web:aa"), replace(BOXED, image=None, source_sha256="aa")]
)
def test_standby_lacks_every_service_of_an_artifact_until_it_has_it(spec: ServiceSpec) -> None:
    needs = list_running_needs(standby_catalog(spec, replace(spec, name="queue")), WORKERS)
    records = plan_records(needs, WORKERS, {}, 1, 0)
    ids = tuple(entry.artifact.id for entry in records["w2"].artifacts)
    gaps = find_gaps(records, {"w2": DeliveryReport(missing=dict.fromkeys(ids, Missing(cause=Cause.PULL_FAILED)))}, 1, 0)
    assert find_lacking(needs, gaps) == {("web", "w2"): False, ("queue", "w2"): False}
    assert {(gap.host, gap.is_current, gap.is_tolerated) for gap in gaps} == {("w2", True, False)}
    assert find_gaps(records, {"w2": DeliveryReport(present=ids)}, 1, 0) == []


def test_missing_static_files_do_not_keep_a_worker_from_running_the_service() -> None:
    hosts = {"w1": replace(WORKERS["w1"], roles=("worker", "loadbalancer"))}
    needs = list_running_needs(Catalog(desired={"web": service("web", static_sha256="aa")}), hosts)
    gaps = find_gaps(plan_records(needs, hosts, {}, 1, 0), {"w1": DeliveryReport()}, 1, CONFIRMATION_TIMEOUT)
    assert (len(gaps), find_lacking(needs, gaps)) == (1, {})


def test_new_artifacts_and_older_agents_are_no_gap() -> None:
    outdated = {"w1": DeliveryReport(present=(EARLIER,))}  # w2 has no delivery agent
    assert find_gaps(RECORDS, outdated, 1, CONFIRMATION_TIMEOUT - 1) == []
    assert [(g.host, g.cause) for g in find_gaps(RECORDS, outdated, 1, CONFIRMATION_TIMEOUT)] == [("w1", Cause.UNCONFIRMED)]
    assert find_gaps(RECORDS, outdated, 2, CONFIRMATION_TIMEOUT) == []  # this primary does not maintain the records


@pytest.mark.parametrize(
    ("artifact", "cause", "has_holder", "is_problem"),
    [
        (CURRENT, Cause.FETCHING, True, True),
        (CURRENT, Cause.NO_ORIGIN, False, True),
        (CURRENT, Cause.NO_DOCKER, True, True),
        (EARLIER, Cause.DISK_FULL, True, True),
        (EARLIER, Cause.NO_ORIGIN, True, True),
        (EARLIER, Cause.NO_ORIGIN, False, False),
        (EARLIER, Cause.NO_DOCKER, True, False),
    ],
)
def test_status_and_the_alert_agree(artifact: str, cause: Cause, has_holder: bool, is_problem: bool) -> None:
    reports = {
        "w1": DeliveryReport(missing={artifact: Missing(cause=cause, detail="\x1b[2J")}),
        "w2": DeliveryReport(present=(artifact,) if has_holder else ()),
    }
    [gap] = find_gaps(RECORDS, reports, 1, 0)
    [problem] = gap_problems([gap])
    assert (gap.is_tolerated, problem.host, "\x1b" in problem.line) == (not is_problem, "w1", False)
    values = {keys.DELIVERY_NEEDS.of("w1"): RECORDS["w1"], **{keys.DELIVERY_REPORTS.of(h): r for h, r in reports.items()}}
    cluster = AlertInputs(kv_view(values), {"w1": True}, PrimaryLock(host="m1", epoch=1))
    assert [c.id for c in delivery_conditions(cluster, {"delivery": 300}, 0)] == (["delivery:w1"] if is_problem else [])
