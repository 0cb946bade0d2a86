"""Start a run of a job and wait for its result."""

from __future__ import annotations

import time

from nexus_agents.protocol import keys
from nexus_agents.protocol.jobs import PastRun

from ...common.errors import HostError, InputError, RefusedError
from ...common.polling import Attempts
from ...common.refusals import Refusal
from ...health.jobs import JobHealth
from ...health.primary import fetch_events
from ...health.queries import fetch_service_health
from ...health.wait import POLL_INTERVAL, poll
from ...session.context import Session

RESPONSE_TIMEOUT = 20.0  # seconds; the primary responds within 1 s, and a failover takes up to 15 s


def start_run(session: Session, name: str) -> tuple[str, float]:
    """Request a run of a job, and wait until it is assigned to a worker.

    Returns:
        The host, and the due time that identifies the run, in Unix seconds.

    Raises:
        InputError: The service is not a job.
        RefusedError: The job is already running, or the primary rejected the request.
        HostError: No primary responded.
    """
    before = _read_job(session, name)
    if before.running_on:
        raise RefusedError(
            Refusal.ALREADY_RUNNING, f"{name} is already running on {before.running_on}", f"inv service.logs {name}"
        )
    store, key = session.store, keys.JOB_RUN_REQUESTS.of(name)
    store.put(key, {"at": time.time()})
    for _ in Attempts(RESPONSE_TIMEOUT, POLL_INTERVAL):
        is_answered = not store.get(key).exists
        job = _read_job(session, name)  # read after the request: the primary updates both in one transaction
        if job.running_on and job.since is not None:
            return job.running_on, job.since
        if job.recent_runs[:1] != before.recent_runs[:1] and job.recent_runs[0].host:  # the run has already finished
            return str(job.recent_runs[0].host), job.recent_runs[0].due
        if is_answered:
            events = [logged.event.text for logged in fetch_events(session, False) if logged.event.service == name]
            raise RefusedError(Refusal.REQUEST_DECLINED, events[-1] if events else f"{name} was not run", "inv service.list")
    store.delete(key)
    raise HostError("cluster", f"no primary responded within {RESPONSE_TIMEOUT:.0f} s", "inv status")


def wait_for_run(session: Session, name: str, due: float) -> PastRun:
    """Wait for the run that was due at `due` to finish. There is no timeout."""
    runs = (run for job in poll(lambda: _read_job(session, name)) for run in job.recent_runs)
    return next(run for run in runs if run.due == due and run.host)


def _read_job(session: Session, name: str) -> JobHealth:
    job = fetch_service_health(session, name).job
    if job is None:
        raise InputError([f"{name} is not a job: it has no schedule and runs continuously"], f"inv service.restart {name}")
    return job
