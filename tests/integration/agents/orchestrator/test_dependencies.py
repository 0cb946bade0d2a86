"""Test `depends_on` and shared release commands, with the primary's loop and a real Consul server."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from fabfile.config.model.versions import build_rollback_spec
from fabfile.health.services import ServiceHealth
from fabfile.health.services_parser import parse_services_health
from fabfile.storage.volumes.rename_plan import renamed_records
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseState, repeat_request
from nexus_agents.protocol.codec import encode, from_data
from nexus_agents.protocol.reports import InstanceState, ReleaseReport, WorkerReport
from nexus_agents.protocol.rollouts import Rollout
from nexus_agents.protocol.spec import Replicas, ServiceSpec, VolumeMount
from nexus_agents.protocol.volumes import RENAMING, VolumeHold, VolumePlacement
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_network import JOB, Primary, service
from tests.support.consul.kv_entries import from_api
from tests.support.kv_views import kv_view
from tests.support.messages import make_instance_report

server, primary = test_network.server, test_network.primary

DB = service("db", revision="r1")
API = service("api", revision="r1", depends_on=("db",))
WEB = service("web", revision="r1", release=("migrate",))
WORKER = service("worker", revision="r1", awaited_releases=("web",))


def updated(*specs: ServiceSpec) -> list[ServiceSpec]:
    return [replace(spec, revision="r2") for spec in specs]


def versions(primary: Primary) -> set[str]:
    return {f"{spec.name}:{spec.revision[:2]}" for spec in primary.assigned().values()}


def running_releases(primary: Primary) -> list[str]:
    return list((primary.get(keys.RELEASE_ASSIGNMENTS.of("m1")) or {}).get("releases", ()))


def health(primary: Primary, name: str) -> ServiceHealth:
    entries, checks = (primary.consul.get(path)[1] for path in ("/v1/kv/?recurse", "/v1/health/state/any"))
    return next(s for s in parse_services_health(kv_view(from_api(entries)), checks).services if s.name == name)


def report(primary: Primary, crashing: str = "", **releases: ReleaseState) -> None:
    """Report these results of release commands, and all instances as healthy except those of the version `crashing`."""
    instances = {}
    for name, spec in primary.assigned().items():
        instances[name] = make_instance_report(revision=spec.revision, address=spec.address, passing=True)
        if f"{spec.name}:{spec.revision}" == crashing:
            instances[name] = replace(instances[name], passing=False, state=InstanceState.CRASH_LOOP, failures=3)
    results = {n: ReleaseReport(run_id=primary.get(keys.RELEASES.of(n))["run_id"], state=s) for n, s in releases.items()}
    primary.put(keys.REPORTS.of("m1"), WorkerReport(services=instances, releases=results))
    primary.run()
    primary.confirm()


def start(primary: Primary, *specs: ServiceSpec) -> None:
    primary.deploy(*specs)
    for _ in specs:
        report(primary, "", **dict.fromkeys(running_releases(primary), ReleaseState.DONE))


def test_release_command_and_instances_wait_for_the_dependency(primary: Primary) -> None:
    primary.deploy(DB, replace(WEB, depends_on=("db",), replicas=Replicas(all=True)), WORKER)
    assert (versions(primary), running_releases(primary)) == ({"db:r1"}, [])
    web = health(primary, "web")
    assert (web.awaits, web.waiting_reason, web.is_converged) == (("db",), "", False)
    report(primary)
    assert (versions(primary), running_releases(primary)) == ({"db:r1"}, ["web"])
    report(primary, web=ReleaseState.DONE)
    assert (versions(primary), health(primary, "web").awaits) == ({"db:r1", "web:r1", "worker:r1"}, ())


def test_update_waits_for_the_desired_version_of_the_dependency(primary: Primary) -> None:
    start(primary, DB, API)
    primary.deploy(*updated(DB, API))
    assert versions(primary) == {"db:r1", "db:r2", "api:r1"}
    report(primary)
    assert versions(primary) == {"db:r2", "api:r1", "api:r2"}


def test_reverted_dependency_blocks_the_update(primary: Primary) -> None:
    start(primary, DB, API)
    primary.deploy(*updated(DB, API))
    report(primary, crashing="db:r2")
    assert versions(primary) == {"db:r1", "api:r1"}
    assert "db was reverted" in health(primary, "api").json()["waiting_reason"]


def test_services_behind_a_revert_are_ready_in_their_old_version(primary: Primary) -> None:
    others = (
        service("front", revision="r1", depends_on=("api",)),
        service("job", 0, schedule=JOB.schedule, depends_on=("db",)),
    )
    start(primary, DB, API, *others)
    primary.deploy(*updated(DB, API, *others), service("new", depends_on=("db",)))
    report(primary, crashing="db:r2")
    for name in ("api", "front", "job"):
        found = health(primary, name)
        assert (found.is_converged, found.waiting_reason, "db was reverted" in found.rollout_note) == (True, "", True)
    assert not health(primary, "new").is_converged
    primary.deploy(*updated(DB, replace(API, replicas=Replicas(min=2, max=2))))
    assert not health(primary, "api").is_converged
    report(primary)
    assert (health(primary, "api").is_converged, versions(primary)) == (True, {"db:r1", "api:r1"})
    primary.put(keys.ROLLOUTS.of("db"), primary.get(keys.ROLLOUTS.of("db")) | {"state": "updating"})
    assert not health(primary, "api").is_converged


def test_failure_reaches_indirect_dependents_and_clears(primary: Primary) -> None:
    primary.deploy(DB, API, service("front", depends_on=("api",)))
    report(primary, crashing="db:r1")
    assert "db keeps crashing" in health(primary, "front").waiting_reason
    report(primary)
    assert (versions(primary), primary.get(keys.BLOCKED_SERVICES)) == ({"db:r1", "api:r1"}, {})


def test_lost_instances_return_without_their_dependency(primary: Primary) -> None:
    """This also holds under a new primary, and while a newer version waits."""
    start(primary, DB, API)
    report(primary, crashing="db:r1")
    for desired in (API, *updated(API)):
        primary.put(keys.ASSIGNMENTS.of("m1"), {"epoch": 1, "services": {"db": primary.assigned()["db"]}})
        primary.fail_over()
        primary.deploy(DB, desired)
        assert versions(primary) == {"db:r1", "api:r1"}


def test_dependency_without_replicas_is_not_awaited(primary: Primary) -> None:
    primary.deploy(service("db", 0), API)
    assert versions(primary) == {"api:r1"}
    primary.deploy()
    assert primary.get(keys.APPROVED_VERSIONS.of("api")) is None


def test_failed_release_command_changes_no_service_or_job(primary: Primary) -> None:
    job = replace(JOB, revision="r1", awaited_releases=("web",))
    start(primary, WEB, WORKER, job)
    web, *others = updated(WEB, WORKER, job)
    primary.deploy(web, *others)
    report(primary, web=ReleaseState.FAILED)
    primary.put(keys.JOB_RUN_REQUESTS.of("job"), {})
    primary.run()
    assert versions(primary) == {"web:r1", "worker:r1", "job:r1"}
    assert primary.get(keys.BLOCKED_SERVICES).keys() == {"web", "worker", "job"}
    primary.deploy(build_rollback_spec(replace(web, env={"NEW": "1"}), WEB), *others)
    assert versions(primary) == {"web:r1", "worker:r1", "job:r1"}


def test_job_keeps_running_during_its_first_wait(primary: Primary) -> None:
    start(primary, replace(WEB, release=()), replace(JOB, revision="r1"))
    primary.deploy(*updated(WEB, replace(JOB, awaited_releases=("web",))))
    report(primary, web=ReleaseState.FAILED)
    primary.put(keys.JOB_RUN_REQUESTS.of("job"), {})
    primary.run()
    assert versions(primary) == {"web:r1", "job:r1"}


def test_new_job_does_not_run_before_the_release_command(primary: Primary) -> None:
    primary.deploy(WEB, replace(JOB, awaited_releases=("web",)))
    report(primary)
    primary.put(keys.JOB_RUN_REQUESTS.of("job"), {})
    primary.run()
    assert versions(primary) == set()


def test_release_commands_of_one_image_run_in_turn(primary: Primary) -> None:
    primary.deploy(replace(WEB, name="a", awaited_releases=("b",)), replace(WEB, name="b", awaited_releases=("a",)))
    assert running_releases(primary) == ["a"]
    report(primary, a=ReleaseState.DONE)
    assert (running_releases(primary), versions(primary)) == (["b"], set())
    report(primary, b=ReleaseState.DONE)
    assert versions(primary) == {"a:r1", "b:r1"}


def test_reason_clears_for_services_that_await_each_other(primary: Primary) -> None:
    first = replace(WEB, name="a", awaited_releases=("b",), depends_on=("db",))
    primary.deploy(DB, first, replace(WEB, name="b", awaited_releases=("a",)))
    report(primary, crashing="db:r1")
    assert primary.get(keys.BLOCKED_SERVICES).keys() == {"a", "b"}
    report(primary)
    assert primary.get(keys.BLOCKED_SERVICES) == {}


def test_awaited_release_command_runs_without_replicas(primary: Primary) -> None:
    primary.deploy(replace(WEB, replicas=Replicas(min=0, max=0)), WORKER)
    assert (running_releases(primary), versions(primary)) == (["web"], set())
    report(primary, web=ReleaseState.DONE)
    assert versions(primary) == {"worker:r1"}


def test_stop_first_service_keeps_its_old_version_while_it_has_no_instance(primary: Primary) -> None:
    """It has none in the middle of a move."""
    web = replace(WEB, in_place=True, exclusive=True)
    start(primary, web)
    primary.deploy(*updated(replace(web, replicas=Replicas(min=0, max=0))))
    report(primary)
    assert not versions(primary)
    primary.deploy(*updated(web))
    assert versions(primary) == {"web:r1"}


def test_approved_version_does_not_return_to_the_old_name_of_its_volume(primary: Primary) -> None:
    start(primary, DB, replace(API, volumes=(VolumeMount(source="old", target="/data"),)))
    primary.put(keys.VOLUMES.of("old"), VolumePlacement(host="m1", hold=VolumeHold(reason=RENAMING)))
    for _ in range(2):
        report(primary, crashing="db:r1")
    values = {key: encode(primary.get(key)) for key in (keys.DESIRED_SERVICES, keys.APPROVED_VERSIONS.of("api"))}
    for key, message in {**renamed_records(kv_view(values), "old", "new"), keys.VOLUMES.of("new"): {"host": "m1"}}.items():
        primary.put(key, message)
    primary.consul.transact([{"Verb": "delete", "Key": keys.VOLUMES.of("old")}])
    primary.run()
    assert [volume for spec in primary.assigned().values() for volume in spec.pinned_volumes] == ["new"]


@pytest.mark.parametrize(
    "fields",
    [{}, {"replicas": Replicas(all=True)}, {"in_place": True, "volumes": (VolumeMount(source="data", target="/data"),)}],
    ids=["stateless", "all", "volume"],
)
def test_release_command_of_a_running_version_repeats_on_request(primary: Primary, fields: dict[str, Any]) -> None:
    start(primary, replace(WEB, **fields), WORKER)
    running = primary.assigned()
    for result in (ReleaseState.FAILED, ReleaseState.DONE):
        primary.put(keys.RELEASES.of("web"), repeat_request("r1"))
        assert not health(primary, "web").is_converged
        report(primary)
        assert running_releases(primary) == ["web"]
        report(primary, web=result)
        assert (running_releases(primary), primary.assigned()) == ([], running)
        assert health(primary, "web").is_converged is (result is ReleaseState.DONE)


def test_retried_version_and_its_workers_wait_for_the_repeated_command(primary: Primary) -> None:
    web, worker = (replace(spec, source_sha256="code1") for spec in (WEB, WORKER))
    start(primary, web, worker)
    primary.deploy(*(replace(spec, source_sha256="code2") for spec in updated(web, worker)))
    report(primary, web=ReleaseState.DONE)
    report(primary, crashing="web:r2")
    report(primary)
    assert versions(primary) == {"web:r1", "worker:r1"}
    primary.put(keys.RELEASES.of("web"), repeat_request("r2"))
    for name in ("web", "worker"):
        primary.put(keys.ROLLOUTS.of(name), from_data(Rollout, primary.get(keys.ROLLOUTS.of(name))).retried())
    report(primary)
    report(primary)
    assert (versions(primary), running_releases(primary)) == ({"web:r1", "worker:r1"}, ["web"])
    report(primary, web=ReleaseState.DONE)
    assert {"web:r2", "worker:r2"} <= versions(primary)


def test_request_that_precedes_its_version_does_not_retry_the_failed_one(primary: Primary) -> None:
    start(primary, WEB)
    primary.deploy(*updated(WEB))
    report(primary, web=ReleaseState.FAILED)
    primary.put(keys.RELEASES.of("web"), repeat_request("r3"))
    report(primary)
    assert (running_releases(primary), versions(primary)) == ([], {"web:r1"})
    primary.deploy(replace(WEB, revision="r3"))
    assert primary.get(keys.RELEASES.of("web"))["spec"]["revision"] == "r3"


def fail_repeat(primary: Primary) -> None:
    primary.put(keys.RELEASES.of("web"), repeat_request("r1"))
    report(primary)
    report(primary, web=ReleaseState.FAILED)


def test_version_whose_repeated_command_failed_returns_after_a_stop(primary: Primary) -> None:
    start(primary, replace(WEB, depends_on=()))
    fail_repeat(primary)
    primary.put(keys.STOPS + "web", {"at": 1, "by": "test"})
    report(primary)
    assert not versions(primary)
    primary.consul.transact([{"Verb": "delete", "Key": keys.STOPS + "web"}])
    report(primary)
    assert versions(primary) == {"web:r1"}


def test_rollback_ignores_a_repeated_command_that_failed(primary: Primary) -> None:
    first = replace(WEB, source_sha256="a")
    second = replace(first, revision="r2", release=(), source_sha256="b")
    start(primary, first)
    fail_repeat(primary)
    for spec in (second, build_rollback_spec(second, first)):
        primary.deploy(spec)
        for _ in range(3):
            report(primary)
        assert versions(primary) == {f"web:{spec.revision}"}
