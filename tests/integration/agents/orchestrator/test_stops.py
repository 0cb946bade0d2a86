"""Test stops, with the primary's loop and a real Consul server."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fabfile.health.model import _service_problems
from fabfile.health.problems import ProblemKind
from nexus_agents.alerts.cluster_state import read_cluster_state
from nexus_agents.alerts.rules import service_conditions
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import ReleaseState
from nexus_agents.protocol.jobs import JobResult, JobState, PastRun
from nexus_agents.protocol.spec import Replicas, VolumeMount
from tests.integration.agents.orchestrator import test_network
from tests.integration.agents.orchestrator.test_dependencies import (
    API,
    DB,
    WEB,
    WORKER,
    health,
    report,
    running_releases,
    start,
    updated,
    versions,
)
from tests.integration.agents.orchestrator.test_network import JOB, Primary, service

server, primary = test_network.server, test_network.primary
DATA = (VolumeMount(source="data", target="/data"),)


def stop(primary: Primary, name: str) -> None:
    primary.put(keys.STOPS + name, "even a damaged value")
    primary.run()


def resume(primary: Primary, name: str) -> None:
    primary.consul.transact([{"Verb": "delete", "Key": keys.STOPS + name}])
    primary.run()


def alerts(primary: Primary) -> list[str]:
    rules = dict.fromkeys(("service_short", "job", "rollout"), 0.0)
    return [condition.id for condition in service_conditions(read_cluster_state(primary.consul, None), rules, ())]


@pytest.mark.parametrize(
    ("replicas", "volumes"), [(Replicas(), DATA), (Replicas(all=True), DATA), (Replicas(min=2, max=4, cpu=50), ())]
)
def test_stop_lasts_through_a_new_version(primary: Primary, replicas: Replicas, volumes: tuple[VolumeMount, ...]) -> None:
    start(primary, spec := replace(DB, replicas=replicas, volumes=volumes))
    count = len(primary.assigned())
    stop(primary, "db")
    assert (versions(primary), health(primary, "db").active_hosts) == (set(), ("m1",))
    start(primary, *updated(spec))
    found = health(primary, "db")
    assert (found.is_converged, found.is_stop_applied, found.active_hosts, alerts(primary)) == (True, True, (), [])
    resume(primary, "db")
    assert (versions(primary), len(primary.assigned())) == ({"db:r2"}, count)


def test_reverted_service_stops_and_resumes_its_previous_version(primary: Primary) -> None:
    start(primary, DB)
    primary.deploy(*updated(DB))
    report(primary, crashing="db:r2")
    stop(primary, "db")
    report(primary)
    assert (versions(primary), alerts(primary)) == (set(), [])
    resume(primary, "db")
    assert versions(primary) == {"db:r1"}


def test_release_command_and_services_that_share_it_wait_for_the_resume(primary: Primary) -> None:
    start(primary, WEB, WORKER)
    stop(primary, "web")
    assert not health(primary, "web").is_release_deferred
    primary.deploy(*updated(WEB, WORKER))
    report(primary)
    assert (versions(primary), running_releases(primary)) == ({"worker:r1"}, [])
    web, worker = health(primary, "web"), health(primary, "worker")
    assert (web.is_release_deferred, web.is_converged, worker.deferred_by, worker.is_converged) == (True, True, "web", True)
    resume(primary, "web")
    report(primary, web=ReleaseState.DONE)
    report(primary)
    assert versions(primary) == {"web:r2", "worker:r2"}


def test_dependents_keep_their_version_without_alerts(primary: Primary) -> None:
    start(primary, DB, API)
    stop(primary, "db")
    start(primary, DB, *updated(API), service("new", depends_on=("api",)))
    assert (versions(primary), alerts(primary)) == ({"api:r1"}, [])
    for name in ("api", "new"):
        assert (health(primary, name).deferred_by, health(primary, name).is_converged) == ("db", True)


def test_suspended_job_raises_no_alert_for_its_last_run(primary: Primary) -> None:
    primary.put(keys.JOBS.of("job"), JobState(history=(PastRun(due=1, result=JobResult.FAILED),)))
    start(primary, JOB)
    assert alerts(primary) == ["job:job"]
    stop(primary, "job")
    assert (alerts(primary), primary.get(keys.JOBS.of("job"))["next_due"]) == ([], None)


def test_stop_that_the_primary_does_not_apply_is_a_problem(primary: Primary) -> None:
    """Agents of 0.3.0 ignore stops."""
    start(primary, DB)
    primary.put(keys.STOPS + "db", {})
    found = health(primary, "db")
    serving = replace(found, instances=tuple(replace(instance, passing=True) for instance in found.instances))
    assert [problem.kind for problem in _service_problems(serving)] == [ProblemKind.INSTANCE]
    primary.run()
    assert not list(_service_problems(health(primary, "db")))
