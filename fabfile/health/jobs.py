"""The health of scheduled jobs, from the state that the primary records."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

from nexus_agents.protocol import keys
from nexus_agents.protocol.jobs import JobState, PastRun
from nexus_agents.protocol.service_health import failed_run
from nexus_agents.protocol.spec import Schedule, ServiceSpec
from nexus_agents.protocol.view import KvView

from ..common.formatting import sanitize_line


@dataclass(frozen=True, slots=True)
class JobHealth:
    """The state of a scheduled job, as recorded by the primary.

    Attributes:
        schedule: The schedule as written in services.yml.
        next_due: The first scheduled time that has not been handled, in Unix seconds.
        error: Why the next time cannot be computed, or empty.
        running_on: The host of the run in progress.
        since: The scheduled time of that run, in Unix seconds.
        recent_runs: The latest runs, newest first.
        host_down: Whether `running_on` is down, so that the run may have ended.
    """

    schedule: str
    time_zone: str = "UTC"
    next_due: float | None = None
    error: str = ""
    running_on: str | None = None
    since: float | None = None
    recent_runs: tuple[PastRun, ...] = ()
    host_down: bool = False

    @property
    def failure(self) -> PastRun | None:
        """The run that makes the job unhealthy, if any."""
        return failed_run(self.recent_runs)

    @property
    def problem(self) -> str:
        """Why the job is unhealthy. Empty if it is healthy."""
        return self.error or (self.failure.describe() if self.failure else "")

    @property
    def ok(self) -> bool:
        return not self.problem

    def json(self) -> dict[str, Any]:
        """Return the stable `--json` representation."""
        running = {"host": self.running_on, "due": self.since, **({"host_down": True} if self.host_down else {})}
        return {
            "schedule": self.schedule,
            "time_zone": self.time_zone,
            "next_due": self.next_due,
            "schedule_error": self.error or None,
            "running": None if self.running_on is None else running,
            "history": [
                {
                    "due": run.due,
                    "result": str(run.result),
                    "host": run.host,
                    "started_at": run.started_at,
                    "duration": run.duration,
                    "exit_code": run.exit_code,
                    "reason": run.reason or None,
                }
                for run in self.recent_runs
            ],
        }


def parse_jobs(specs: Mapping[str, ServiceSpec], values: KvView, live: Collection[str]) -> dict[str, JobHealth]:
    """Return the health of each scheduled service, given the hosts that are up.

    Invalid values count as missing.
    """
    return {
        name: _parse_job(spec.schedule, values.get(keys.JOBS.of(name)) or JobState(), live)
        for name, spec in specs.items()
        if spec.schedule
    }


def _parse_job(schedule: Schedule, state: JobState, live: Collection[str]) -> JobHealth:
    return JobHealth(
        sanitize_line(schedule.text),
        schedule.time_zone,
        state.next_due,
        sanitize_line(state.schedule_error),
        state.run.host if state.run else None,
        state.run.due if state.run else None,
        tuple(replace(run, host=run.host or None, reason=sanitize_line(run.reason)) for run in state.history),
        host_down=state.run is not None and state.run.host not in live,
    )
