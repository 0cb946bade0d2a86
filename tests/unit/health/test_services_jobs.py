"""The health of scheduled jobs, parsed from the KV store."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fabfile.health.jobs import JobHealth, parse_jobs
from fabfile.health.services_parser import parse_services_health
from fabfile.health.views import describe_job_schedule
from nexus_agents.protocol import keys
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.jobs import ActiveRun, JobResult, JobState, PastRun
from nexus_agents.protocol.spec import Schedule
from tests.support.consul.kv_entries import entry
from tests.support.kv_views import kv_view
from tests.unit.health.test_services import checks, kv, report, spec

JOB = {"job": replace(spec(low=0), schedule=Schedule(text="0 3 * * *", time_zone="Europe/Berlin"))}
FAILED = PastRun(
    due=1000, host="w1", result=JobResult.FAILED, reason="disk full", started_at=1001.5, duration=12.4, exit_code=3
)
STATE = JobState(next_due=2000, run=ActiveRun(id="1", due=1500, host="w2", assigned_at=1501), history=(FAILED,))

SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5)
KEYS = st.sampled_from((*to_data(STATE), *to_data(FAILED)))
JSON = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=6))


def test_job_run_is_not_counted_as_instance() -> None:
    """A job is converged whether or not it is running, so a deploy never waits for it."""
    entries = [*kv(JOB, {"w2": JOB}, {"w2": {"job": report()}}), entry(keys.JOBS.of("job"), STATE)]
    [service] = parse_services_health(kv_view(entries), checks("@w2")).services
    assert (service.instances, service.is_converged, service.desired) == ((), True, 0)
    assert service.job == JobHealth(
        "0 3 * * *",
        "Europe/Berlin",
        2000,
        "",
        "w2",
        1500,
        (FAILED,),
    )
    assert not service.job.ok
    assert service.job.recent_runs[0].describe() == "failed on w1 after 12 s with exit code 3: disk full"
    assert service.json()["job"]["history"][0]["exit_code"] == 3


@pytest.mark.parametrize(
    ("newest_first", "problem"),
    [
        ("ok failed", ""),
        ("missed ok", "missed"),
        ("lost failed", "lost"),
        ("unknown ok", "unknown"),
        ("stopped", ""),
        ("stopped skipped ok", ""),
        ("stopped failed", "failed"),
        ("skipped failed", "failed"),
    ],
)
def test_skipped_and_stopped_runs_do_not_change_a_jobs_health(newest_first: str, problem: str) -> None:
    job = JobHealth("@daily", recent_runs=tuple(PastRun(due=1, result=JobResult(result)) for result in newest_first.split()))
    assert (job.problem, job.ok) == (problem, not problem)


def test_service_without_schedule_is_not_a_job() -> None:
    assert parse_jobs({"web": spec()}, kv_view({keys.JOBS.of("web"): to_data(STATE)}), ()) == {}


@given(JSON)
def test_job_with_corrupt_state_is_still_listed(value: object) -> None:
    job = parse_jobs(JOB, kv_view({keys.JOBS.of("job"): value}), ())["job"]
    assert job.json()["schedule"] == "0 3 * * *"


@pytest.mark.parametrize(
    ("health", "shown", "extra"), [("@w2", "w2:running", {}), ("@w2!critical", "w2:host-down", {"host_down": True})]
)
def test_run_is_shown_as_running_only_while_its_host_is_up(health: str, shown: str, extra: dict[str, bool]) -> None:
    [service] = parse_services_health(
        kv_view([*kv(JOB, {}, {}), entry(keys.JOBS.of("job"), STATE)]), checks(health)
    ).services
    assert service.job is not None
    assert describe_job_schedule(service.job) == shown
    assert service.job.json()["running"] == {"host": "w2", "due": 1500, **extra}
