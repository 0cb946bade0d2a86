"""Test that a worker starts each job run at most once and reports its result until it is unassigned."""

from __future__ import annotations

import errno
import json

import pytest

from nexus_agents.common.consul import parse_view
from nexus_agents.protocol.codec import from_data, to_data
from nexus_agents.protocol.reports import InstanceState, JobRunReport, WaitReason
from nexus_agents.protocol.spec import DEFAULT_JOB_TIMEOUT, ServiceSpec
from nexus_agents.worker import jobs, systemd
from nexus_agents.worker.agent import WorkerAgent
from nexus_agents.worker.health import failure_reason
from nexus_agents.worker.jobs import QUEUE_TIMEOUT, with_result
from nexus_agents.worker.lifecycle import Unit
from nexus_agents.worker.units.service import render_unit
from tests.unit.agents.worker.test_agent import Host, kv_entries, make_assignment, report, spec
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.config.services.test_parser import RUN, service

SUCCEEDED = {
    "Result": "success",
    "ExecMainCode": "1",
    "ExecMainStatus": "0",
    "ExecMainStartTimestampMonotonic": "5000000",
    "ExecMainExitTimestampMonotonic": "17400000",
}


def job_spec(run: str = "60") -> ServiceSpec:
    return spec("job", kind="ttl", port=None).for_run(run)


@pytest.fixture
def job_host(host: Host, monkeypatch: pytest.MonkeyPatch) -> Host:
    """Return `host` with fake job clocks, an empty journal, and runs that succeed."""
    monkeypatch.setattr(jobs, "now", lambda: host.now)
    monkeypatch.setattr(jobs, "wall_time", lambda: host.now)
    monkeypatch.setattr(systemd, "run_properties", lambda _: SUCCEEDED)
    monkeypatch.setattr(failure_reason, "read_log", lambda _: [])
    return host


def start_run(host: Host, agent: WorkerAgent, run: str = "60") -> None:
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, job_spec(run)))))
    host.run_for(agent, 1)
    host.units["job"] = Unit(f"r1.{run}", "activating")
    host.run_for(agent, 3)


def job_status(agent: WorkerAgent) -> tuple[InstanceState, JobRunReport | None]:
    """Return the job's state and run from the worker's report."""
    job = report(agent)["job"]
    return job.state, job.run


def test_run_starts_once_and_result_is_reported(job_host: Host) -> None:
    """The unit is removed when the run is unassigned. A job is never registered in Consul."""
    agent = job_host.agent()
    start_run(job_host, agent)
    assert (job_host.calls, job_status(agent)[0]) == (["start job"], InstanceState.RUNNING)
    job_host.units["job"] = Unit("r1.60", "active")
    job_host.run_for(agent, 10)
    state, run = job_status(agent)
    assert (state, run.ended, run.exit_code, run.duration) == (InstanceState.ENDED, True, 0, 12.4)
    assert job_host.listed() == {}
    agent._on_assignments(parse_view(kv_entries(make_assignment(3), 8)))
    job_host.run_for(agent, 3)
    assert job_host.calls == ["start job", "stop job"]


@pytest.mark.parametrize("active", ["activating", "active", "failed", "inactive", None])
def test_restarted_agent_does_not_repeat_run(active: str | None, job_host: Host) -> None:
    """This holds for every unit state, and after a reboot, which removes the unit."""
    start_run(job_host, job_host.agent())
    job_host.units = {"job": Unit("r1.60", active)} if active else {}
    for _ in range(2):
        agent = job_host.agent()
        job_host.run_for(agent, QUEUE_TIMEOUT + 5)
        agent._on_assignments(parse_view(kv_entries(make_assignment(4, job_spec()))))
        job_host.run_for(agent, 5)
    assert job_host.calls == ["start job"]
    state, run = job_status(agent)
    assert state == (InstanceState.RUNNING if active == "activating" else InstanceState.ENDED)
    assert run.lost is (active is None)


def test_record_of_previous_run_does_not_block_next_run(job_host: Host) -> None:
    agent = job_host.agent()
    for number, run in enumerate(("60", "120", "180")):
        agent._on_assignments(parse_view(kv_entries(make_assignment(3, job_spec(run)), 10 + number)))
        job_host.run_for(agent, 1)
    assert job_host.calls == ["start job"] * 3


def test_stored_assignment_starts_no_run_until_confirmed(job_host: Host) -> None:
    """After a reboot, the stored assignment may be long outdated."""
    job_host.store_assignment({**to_data(make_assignment(3, job_spec())), "index": 7})
    agent = job_host.agent()
    job_host.run_for(agent, 30)
    assert (job_host.calls, job_status(agent)[0]) == ([], InstanceState.WAITING)
    assert report(agent)["job"].wait_reason is WaitReason.ASSIGNMENT_UNCONFIRMED
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, job_spec()))))
    job_host.run_for(agent, 1)
    assert job_host.calls == ["start job"]


def test_run_does_not_start_if_it_cannot_be_recorded(job_host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a full disk could cause it to run twice."""

    def disk_full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    agent = job_host.agent()
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, job_spec()))))
    with monkeypatch.context() as patched:
        patched.setattr(jobs, "write_atomically", disk_full)
        job_host.run_for(agent, 5)
        assert (job_host.calls, job_status(agent)[0]) == ([], InstanceState.WAITING)
        assert report(agent)["job"].wait_reason is WaitReason.STATE_NOT_WRITABLE
    job_host.run_for(agent, 1)
    assert job_host.calls == ["start job"]


def test_run_that_cannot_start_fails_with_reason(job_host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "start", lambda specs, _: {specs[0].instance: "directory not found"})
    agent = job_host.agent()
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, job_spec()))))
    job_host.run_for(agent, 5)
    run = agent._job_runs.report("job")
    assert run is not None
    assert (run.ended, run.lost, run.exit_code) == (True, False, None)
    assert run.reason == "failed to start: directory not found"


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ({}, JobRunReport(id="1", started_at=0.0, ended=True, duration=12.4, exit_code=0)),
        (
            {"Result": "exit-code", "ExecMainStatus": "3"},
            JobRunReport(id="1", started_at=0.0, ended=True, duration=12.4, exit_code=3, reason="exit-code"),
        ),
        (
            {"Result": "oom-kill", "ExecMainCode": "2", "ExecMainStatus": "9"},
            JobRunReport(id="1", started_at=0.0, ended=True, duration=12.4, exit_code=137, reason="out of memory"),
        ),
        (
            {"ExecMainStartTimestampMonotonic": "0"},
            JobRunReport(id="1", started_at=0.0, ended=True, reason="failed to start (see systemctl status)"),
        ),
    ],
)
def test_result_is_parsed_from_unit_properties(properties: dict[str, str], expected: JobRunReport) -> None:
    """As in a shell, a signal gives the exit code 128 plus its number."""
    assert with_result(JobRunReport(id="1", started_at=0.0), {**SUCCEEDED, **properties}) == expected


@pytest.mark.parametrize(("at", "reason"), [("5", "exit-code"), ("2000000000", "disk full")])
def test_failure_reason_is_last_log_line_of_same_run(
    at: str, reason: str, job_host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Journal timestamps are in microseconds. The first case is a line from an earlier run."""
    ended = {**SUCCEEDED, "Result": "exit-code", "ExecMainStatus": "3"}
    monkeypatch.setattr(systemd, "run_properties", lambda _: ended)
    monkeypatch.setattr(failure_reason, "read_log", lambda _: [{"MESSAGE": "disk full", "__REALTIME_TIMESTAMP": at}])
    agent = job_host.agent()
    start_run(job_host, agent)
    job_host.units["job"] = Unit("r1.60", "failed")
    job_host.run_for(agent, 1)
    assert job_status(agent)[1].reason == reason


@pytest.mark.parametrize(("keys", "seconds"), [({}, DEFAULT_JOB_TIMEOUT), ({"timeout": "36h"}, 129600)])
def test_unit_enforces_job_timeout(keys: dict[str, str], seconds: float) -> None:
    job = service(RUN | {"schedule": "@daily", **keys})
    assert (
        f"TimeoutStartSec={seconds:.3f}"
        in render_unit(from_data(ServiceSpec, to_data(job.spec())).for_run("60")).splitlines()
    )


@pytest.mark.parametrize(("result", "reason"), [("timeout", jobs.TIMED_OUT), ("oom-kill", "out of memory")])
def test_run_stopped_by_systemd_fails_even_with_exit_code_0(
    result: str, reason: str, job_host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd, "run_properties", lambda _: {**SUCCEEDED, "Result": result})
    monkeypatch.setattr(failure_reason, "read_log", lambda _: [{"MESSAGE": "bye", "__REALTIME_TIMESTAMP": "2000000000"}])
    agent = job_host.agent()
    start_run(job_host, agent)
    job_host.units["job"] = Unit("r1.60", "failed")
    job_host.run_for(agent, 1)
    run = job_status(agent)[1]
    assert (run.ended, run.exit_code, run.reason) == (True, None, reason)


def test_recorded_run_is_not_repeated(job_host: Host) -> None:
    record = {
        "id": "60",
        "started_at": 990.0,
        "ended": True,
        "lost": False,
        "duration": 1.5,
        "exit_code": 3,
        "reason": "no room",
    }
    (job_host.directory / "jobs.json").write_text(json.dumps({"job": record}))
    agent = job_host.agent()
    start_run(job_host, agent)
    assert (job_host.calls, to_data(job_status(agent)[1])) == ([], record)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"job": 5}', '{"job": {"id": "1", "x": 2}}'])
def test_corrupt_jobs_file_does_not_crash_agent(text: str, job_host: Host) -> None:
    (job_host.directory / "jobs.json").write_text(text)
    start_run(job_host, job_host.agent())
    assert job_host.calls == ["start job"]
