"""Waiting for the result of a job run."""

from __future__ import annotations

from collections.abc import Iterable
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.health import wait
from fabfile.health.jobs import JobHealth
from fabfile.operations.services import jobs
from nexus_agents.protocol.jobs import JobResult, PastRun

RUNNING = JobHealth(
    "@daily",
    running_on="w1",
    since=20,
    recent_runs=(PastRun(due=20, result=JobResult.MISSED), PastRun(due=10, result=JobResult.OK, host="w1")),
)
STOPPED = JobHealth("@daily", recent_runs=(PastRun(due=20, result=JobResult.STOPPED, host="w1"), *RUNNING.recent_runs))


def fake_job_readings(monkeypatch: pytest.MonkeyPatch, readings: Iterable[JobHealth | HostError]) -> None:
    monkeypatch.setattr(wait, "POLL_INTERVAL", 0)
    monkeypatch.setattr(jobs, "_read_job", Mock(side_effect=readings))


def test_wait_returns_run_result_after_election(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_job_readings(monkeypatch, [RUNNING, RUNNING, HostError("m1", "no cluster leader"), STOPPED])
    assert jobs.wait_for_run(Mock(), "job", 20) == STOPPED.recent_runs[0]
