"""Tests of job scheduling in a simulated cluster: each due time starts at most one run, across failovers."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

import pytest

from nexus_agents.common.consul import parse_view
from nexus_agents.orchestrator.jobs import (
    LOST_AFTER,
    MAX_HISTORY,
    PREPARE_TIMEOUT,
    START_DEADLINE,
    JobInputs,
    JobState,
    JobStep,
    next_job_step,
    read_jobs,
)
from nexus_agents.orchestrator.placement.model import ObservedState, VolumePlacement, desired_services
from nexus_agents.protocol import keys
from nexus_agents.protocol.jobs import JobResult
from nexus_agents.protocol.reports import InstanceReport, InstanceState, JobRunReport
from nexus_agents.protocol.spec import Replicas, Schedule, ServiceSpec, VolumeMount
from tests.support.messages import make_spec
from tests.support.samples.placements import observed
from tests.unit.agents.orchestrator.test_cron import schedule

START = datetime(2026, 1, 1, tzinfo=UTC).timestamp()
DAY = 86400.0


def spec(name: str, when: Schedule, *volumes: str) -> ServiceSpec:
    mounts = tuple(VolumeMount(source=volume, target="/srv") for volume in volumes)
    return make_spec(name, replicas=Replicas(min=0, max=0), schedule=when, volumes=mounts)


@dataclass
class Cluster:
    """Simulated Consul, workers and clock. `started` lists (run ID, host) in the order of assignment."""

    specs: dict[str, ServiceSpec]
    workers: str = "w1 w2"
    now: float = START
    states: dict[str, JobState] = field(default_factory=dict)
    assignments: dict[str, dict[str, ServiceSpec]] = field(default_factory=dict)
    reports: dict[str, dict[str, InstanceReport]] = field(default_factory=dict)
    run_requests: set[str] = field(default_factory=set)
    stops: frozenset[str] = frozenset()
    dead_for: dict[str, float] = field(default_factory=dict)
    volume_placements: dict[str, VolumePlacement] = field(default_factory=dict)
    started: list[tuple[str, str]] = field(default_factory=list)
    events: list[str] = field(default_factory=list)

    def next_step(self, clock_lag: float = 0.0) -> JobStep | None:
        """Return the next step of a primary whose clock is `clock_lag` seconds behind."""
        state: ObservedState = replace(observed(self.workers), volume_placements=self.volume_placements)
        desired = {name: replace(s, count=1) for name, s in desired_services(self.specs, {}).items()}
        capable = frozenset(state.workers)
        inputs = JobInputs(
            state, self.assignments, self.reports, capable, desired, self.dead_for, frozenset(self.run_requests), self.stops
        )
        return next_job_step(self.specs, self.states, inputs, self.now - clock_lag)

    def apply(self, step: JobStep) -> bool:
        """Apply the step as a check-and-set. Return False if the state has changed since it was read."""
        before = self.states.get(step.name, JobState())
        if step.state is None:
            self.states.pop(step.name, None)
        elif step.state.index != before.index:
            return False
        else:
            self.states[step.name] = replace(step.state, index=before.index + 1)
        if step.clears_run_request:
            self.run_requests.discard(step.name)
        if step.action and step.action.kind == "place":
            assert step.spec is not None
            assert step.spec.run_id is not None
            self.assignments.setdefault(step.action.host, {})[step.name] = step.spec
            self.started.append((step.spec.run_id, step.action.host))
        elif step.action:
            del self.assignments[step.action.host][step.name]
        self.events += [f"{step.event.kind}: {step.event.text}"] if step.event else []
        return True

    def settle(self) -> None:
        for _ in range(50):
            if (step := self.next_step()) is None:
                return
            assert self.apply(step)
        raise AssertionError("the job steps do not converge")

    def at(self, seconds: float) -> None:
        """Set the clock to `seconds` after START, and apply all due steps."""
        self.now = START + seconds
        self.settle()

    def end(self, name: str, code: int | None = 0, **overrides: Any) -> None:
        """Report the end of the job's current run from its worker."""
        for host, specs in self.assignments.items():
            if name in specs:
                run = JobRunReport(id=str(specs[name].run_id), started_at=self.now, ended=True, exit_code=code, duration=2.0)
                self.reports.setdefault(host, {})[name] = InstanceReport(
                    state=InstanceState.ENDED, run=replace(run, **overrides)
                )
        self.settle()

    def results(self, name: str = "job") -> list[str]:
        return [run.result for run in self.states[name].history]


def make_cluster(text: str = "0 3 * * *", **overrides: Any) -> Cluster:
    cluster = Cluster({"job": spec("job", schedule(text, **overrides))})
    cluster.settle()
    return cluster


def test_nightly_job_runs_365_times_in_a_year_with_dst() -> None:
    cluster = make_cluster("30 2 * * *", time_zone="Europe/Berlin")
    while (due := cluster.states["job"].next_due) and due < START + 365 * DAY:
        cluster.now = due - 1.0
        cluster.settle()
        assert not any(cluster.assignments.values())
        cluster.now = due + 0.5
        cluster.settle()
        cluster.now += 60.0
        cluster.end("job")
    ids = [int(run) for run, _ in cluster.started]
    assert len(ids) == len(set(ids)) == 365
    assert cluster.results() == ["ok"] * MAX_HISTORY


def test_competing_primaries_start_a_due_run_once() -> None:
    """Two primaries with different clocks plan from the same state, and Consul accepts only the first write."""
    cluster = make_cluster("* * * * *")
    for minute in range(1, 60):
        cluster.now = START + 60 * minute + 2
        first, second = cluster.next_step(), cluster.next_step(clock_lag=1.5)
        assert first is not None
        assert second is not None
        assert cluster.apply(second)
        assert not cluster.apply(first)
        cluster.settle()  # the next primary reads the new state
        cluster.end("job")
    assert [int(run) for run, _ in cluster.started] == [int(START) + 60 * minute for minute in range(1, 60)]


def test_clock_that_is_behind_does_not_repeat_a_run() -> None:
    """A new primary waits until its own clock has passed the last run."""
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    cluster.end("job")
    cluster.at(20)
    cluster.at(61)
    assert len(cluster.started) == 1
    cluster.at(120)
    assert len(cluster.started) == 2


def test_next_due_from_a_clock_far_ahead_is_recomputed() -> None:
    cluster = make_cluster()
    cluster.now += 400 * DAY
    cluster.states["job"] = replace(cluster.states["job"], schedule=None)
    cluster.settle()
    cluster.at(3 * 3600 + 10)
    assert cluster.states["job"].next_due == START + 27 * 3600
    cluster.at(27 * 3600)
    assert len(cluster.started) == 1


def test_due_time_is_skipped_while_a_run_is_active() -> None:
    """Each skip writes an event, and the next run starts on time."""
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    cluster.at(120)
    cluster.at(180)
    assert len(cluster.started) == 1
    cluster.end("job")
    assert cluster.results() == ["ok", "skipped"]
    assert sum(event.startswith("skipped: ") and "is still running on w1" in event for event in cluster.events) == 2
    cluster.at(240)
    assert len(cluster.started) == 2


def test_missed_run_is_reported_and_not_started_late() -> None:
    """After an hour without a primary, a nightly job must not start during the day."""
    cluster = make_cluster()
    cluster.at(4 * 3600)
    assert (cluster.started, cluster.results()) == ([], ["missed"])
    assert "no primary was available to start it" in cluster.events[-1]
    cluster.at(27 * 3600)
    assert len(cluster.started) == 1


def test_catch_up_starts_only_the_latest_missed_run() -> None:
    cluster = make_cluster(catch_up=True)
    cluster.at(10 * DAY)
    cluster.end("job")
    cluster.at(10 * DAY + 60)
    assert [run for run, _ in cluster.started] == [str(int(START + 9 * DAY + 3 * 3600))]


def test_run_starts_late_within_the_start_deadline() -> None:
    """An election takes seconds, so a run may start shortly after its due time."""
    cluster = make_cluster()
    cluster.at(3 * 3600 + START_DEADLINE - 1)
    assert len(cluster.started) == 1


def test_run_without_a_worker_waits_and_is_then_missed() -> None:
    """The reason is reported once. With catch_up, the run still starts when a worker returns."""
    for catch_up in (False, True):
        cluster = make_cluster(catch_up=catch_up)
        cluster.workers = "w1:dead w2:dead"
        cluster.at(3 * 3600 + 10)
        assert cluster.results() == []
        cluster.at(4 * 3600)
        assert (cluster.started, cluster.results()) == ([], ["missed"])
        cluster.workers = "w1 w2"
        cluster.at(5 * 3600)
        assert len(cluster.started) == catch_up
        assert " ".join(cluster.events).count("no live worker can run it") == 1


def test_run_on_a_dead_worker_is_lost_and_not_repeated() -> None:
    """The primary waits for LOST_AFTER, because the worker may return and report the real result."""
    cluster = make_cluster()
    cluster.at(3 * 3600)
    [(_, host)] = cluster.started
    cluster.workers, cluster.dead_for = f"{host}:dead w9", {host: LOST_AFTER - 1}
    cluster.settle()
    assert cluster.results() == []
    cluster.dead_for = {host: LOST_AFTER}
    cluster.settle()
    assert cluster.results() == ["lost"]
    assert (len(cluster.started), cluster.assignments[host]) == (1, {})


def test_next_run_does_not_wait_for_a_dead_worker() -> None:
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    cluster.workers, cluster.dead_for = "w1:dead w2", {"w1": 10.0}
    cluster.at(120)
    assert [host for _, host in cluster.started] == ["w1", "w2"]
    assert cluster.results() == ["lost"]


def test_failed_run_records_its_exit_code_and_reason() -> None:
    cluster = make_cluster()
    cluster.at(3 * 3600)
    cluster.end("job", code=3, reason="disk full (exited, 3/NOTIMPLEMENTED)")
    [last] = cluster.states["job"].history
    assert (last.result, last.exit_code, last.duration) == (JobResult.FAILED, 3, 2.0)
    assert cluster.events[-1] == "ended: job failed on w1 with exit code 3 after 2 s: disk full (exited, 3/NOTIMPLEMENTED)"


def test_run_that_never_starts_fails_with_the_workers_reason() -> None:
    cluster = make_cluster()
    cluster.at(3 * 3600)
    cluster.reports = {"w1": {"job": InstanceReport(state=InstanceState.PULL_FAILED, note="cannot pull it")}}
    cluster.at(3 * 3600 + PREPARE_TIMEOUT + 1)
    assert cluster.results() == ["failed"]
    assert cluster.states["job"].history[0].reason == "it did not start: cannot pull it"


@pytest.mark.parametrize(
    ("report", "limit"),
    [
        (InstanceReport(), START_DEADLINE),
        (
            InstanceReport(state=InstanceState.ENDED, run=JobRunReport(id="an earlier run", ended=True, exit_code=0)),
            START_DEADLINE,
        ),
        (InstanceReport(state=InstanceState.PULL_FAILED), START_DEADLINE),
        (InstanceReport(state=InstanceState.PULLING), PREPARE_TIMEOUT),
    ],
)
def test_a_run_may_start_late_only_while_its_worker_prepares_it(report: InstanceReport, limit: float) -> None:
    cluster = make_cluster()
    cluster.at(3 * 3600)
    cluster.reports = {"w1": {"job": report}}
    cluster.at(3 * 3600 + limit)
    assert cluster.results() == []
    cluster.at(3 * 3600 + limit + 1)
    assert cluster.results() == ["failed"]


@pytest.mark.parametrize(
    ("fields", "start_offset", "limit"),
    [({}, 20, 20 + 3600), ({"timeout": 90}, 20, 20 + 90), ({"timeout": 90}, -DAY, 90), ({"timeout": 90}, DAY, 1800 + 90)],
)
def test_a_run_is_lost_if_its_worker_agent_stops_reporting(
    fields: dict[str, Any], start_offset: float, limit: float
) -> None:
    """The host stays alive in Consul. `start_offset` is on the worker's clock, which may be wrong."""
    cluster = Cluster({"job": replace(spec("job", replace(schedule("0 3 * * *"), **fields)), stop_timeout=10)})
    cluster.settle()
    cluster.at(3 * 3600)
    cluster.end("job", None, ended=False, started_at=cluster.now + start_offset)
    cluster.at(3 * 3600 + limit + 10 + LOST_AFTER)
    assert cluster.results() == []
    cluster.at(3 * 3600 + limit + 10 + LOST_AFTER + 1)
    assert (cluster.results(), cluster.assignments) == (["lost"], {"w1": {}})


def test_manual_run_starts_at_once_unless_a_run_is_active() -> None:
    """The request is cleared even if the run is skipped."""
    cluster = make_cluster()
    for _ in range(2):
        cluster.run_requests = {"job"}
        cluster.at(100)
        assert cluster.run_requests == set()
    assert len(cluster.started) == 1
    assert "manual run of job skipped" in cluster.events[-1]
    cluster.end("job")
    cluster.at(3 * 3600)
    assert len(cluster.started) == 2


def test_new_schedule_does_not_catch_up_on_earlier_times() -> None:
    cluster = make_cluster(catch_up=True)
    cluster.at(3 * 3600 - 1)
    cluster.specs["job"] = spec("job", schedule("0 5 * * *", catch_up=True))
    cluster.at(12 * 3600)
    assert cluster.started == []
    assert cluster.states["job"].next_due == START + 29 * 3600


def test_job_runs_only_on_the_host_of_its_volume() -> None:
    cluster = Cluster(
        {"job": spec("job", schedule("* * * * *"), "data")}, volume_placements={"data": VolumePlacement("w2", None, 1)}
    )
    cluster.settle()
    cluster.at(60)
    cluster.end("job")
    cluster.workers = "w1 w2:dead"
    cluster.at(120)
    cluster.at(120 + START_DEADLINE + 61)
    assert [host for _, host in cluster.started] == ["w2"]
    assert cluster.states["job"].history[0].reason.startswith("is waiting for w2, which has its data")


def test_removed_job_is_stopped_and_its_state_deleted() -> None:
    """A run request for an unknown job is also deleted."""
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    cluster.specs, cluster.run_requests = {}, {"job", "web"}
    cluster.settle()
    assert (cluster.states, cluster.assignments, cluster.run_requests) == ({}, {"w1": {}}, set())


def test_empty_catalog_changes_nothing() -> None:
    """The catalog is empty after a restore, which must not mark an active run as lost."""
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    cluster.workers = ""
    assert cluster.next_step() is None


def test_unknown_time_zone_is_reported_once() -> None:
    cluster = make_cluster()
    cluster.specs["job"] = spec("job", replace(schedule("@daily"), time_zone="Mars/Olympus"))
    cluster.settle()
    cluster.at(2000)
    cluster.at(4000)
    assert "time zone Mars/Olympus not found" in cluster.states["job"].schedule_error
    assert len([event for event in cluster.events if "Mars" in event]) == 1


@pytest.mark.parametrize("value", [None, [], {"run": 5}, {"run": {"id": "x"}, "history": 3}, {"next_due": "soon"}])
def test_corrupt_job_state_is_read_as_empty(value: object) -> None:
    """It retains its index, so that the next write replaces it."""
    entry = {"Key": keys.JOBS.of("job"), "Value": base64.b64encode(json.dumps(value).encode()).decode(), "ModifyIndex": 7}
    assert read_jobs(parse_view([entry])) == ({"job": JobState(index=7)}, frozenset())


def test_job_state_with_an_active_run_round_trips() -> None:
    cluster = make_cluster("* * * * *")
    cluster.at(60)
    operation = cluster.states["job"].write_operation("job")
    entry = {**operation, "ModifyIndex": cluster.states["job"].index}
    assert read_jobs(parse_view([entry, {"Key": keys.JOB_RUN_REQUESTS.of("job"), "Value": "", "ModifyIndex": 9}])) == (
        cluster.states,
        {"job"},
    )


def test_suspended_job_ends_its_run_and_resumes_without_catching_up() -> None:
    cluster = Cluster({"job": spec("job", replace(schedule("* * * * *"), catch_up=True))})
    cluster.at(1)
    cluster.at(60)
    cluster.stops, cluster.run_requests = frozenset({"job"}), {"job"}
    cluster.at(61)
    cluster.at(600)
    cluster.stops = frozenset()
    cluster.at(601)
    assert (cluster.results(), any(cluster.assignments.values())) == (["stopped"], False)
    cluster.at(660)
    assert len(cluster.started) == 2
