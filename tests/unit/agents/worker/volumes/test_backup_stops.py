"""Test how the worker stops services for a backup."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from nexus_agents.protocol.reports import InstanceState, WaitReason
from nexus_agents.protocol.spec import VolumeMount
from nexus_agents.worker.lifecycle import BACKUP_DRAIN_TIMEOUT, Drain, InstanceHistory, Unit, stop_for_backup
from nexus_agents.worker.volumes.backup_stops import BackupStops, StopRequest, StopState
from nexus_agents.worker.volumes.guards import VolumeHistory
from tests.support.platforms import skip_unless_linux
from tests.unit.agents.worker.test_agent import Host, make_assignment, spec

DATA = (VolumeMount(source="data", target="/data"),)
DB, JOB = spec("db", volumes=DATA), spec("job", volumes=DATA).for_run("1")
READER = spec("reader", volumes=(VolumeMount(source="data", target="/data", read_only=True),))
RUNNING = Unit("r1", "active", pid=1)


@pytest.fixture
def stop(tmp_path: Path) -> Iterator[StopRequest]:
    skip_unless_linux()
    with closing(StopRequest(tmp_path, "data", 3600)) as request:
        yield request


@pytest.mark.parametrize("ending", ["killed", "hung"])
def test_writers_stay_stopped_only_while_the_backup_is_alive(
    ending: str, stop: StopRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(tmp_path, monkeypatch)
    monkeypatch.setattr(VolumeHistory, "start_blocker", lambda *_: "")
    host.units = dict.fromkeys(("db", "reader", "web"), RUNNING)
    host.store_assignment(make_assignment(1, DB, READER, spec()))
    host.state_after_stop = "deactivating"
    host.run_for(host.agent(db=True, reader=True, web=True), 10)
    assert (host.calls, stop.state, set(host.listed())) == (["stop db"], StopState.STOPPING, {"reader", "web"})

    host.units["db"] = Unit("r1", "inactive")
    restarted = host.agent()
    host.run_for(restarted, 1)
    report = restarted._reporter.last_report()
    assert report
    assert (host.calls, stop.state, report.services["db"].wait_reason) == (["stop db"], StopState.STOPPED, WaitReason.BACKUP)

    if ending == "killed":
        fcntl.flock(stop._file, fcntl.LOCK_UN)
    else:
        stop.renew(0)
    host.run_for(restarted, 2)
    report = restarted._reporter.last_report()
    assert report
    db = report.services["db"]
    assert host.calls == ["stop db", "start db"]
    assert (db.state, db.failures, db.recent_restarts) == (InstanceState.RUNNING, 0, None)


@pytest.mark.parametrize(
    ("units", "can_resume", "has_unassigned", "accepted"),
    [
        pytest.param({"job": Unit(JOB.revision, "active")}, True, False, True, id="finished job"),
        pytest.param({"job": Unit(JOB.revision, "activating", pid=2)}, True, False, False, id="running job"),
        pytest.param({"db": Unit("r0", "active", pid=1)}, True, False, False, id="older version"),
        pytest.param({}, False, False, False, id="starting"),
        pytest.param({}, True, True, False, id="renamed service"),
    ],
)
def test_nothing_stops_until_every_writer_can(
    units: dict[str, Unit], can_resume: bool, has_unassigned: bool, accepted: bool, stop: StopRequest, tmp_path: Path
) -> None:
    stops = BackupStops(tmp_path)
    stops.update({"db": DB, "job": JOB}, {"db": RUNNING, **units}, lambda _: can_resume, lambda _: has_unassigned)
    assert (bool(stops.note(DB)), stop.state) == (accepted, StopState.STOPPING if accepted else StopState.REQUESTED)


@pytest.mark.parametrize(("elapsed", "stops"), [(BACKUP_DRAIN_TIMEOUT - 0.1, False), (BACKUP_DRAIN_TIMEOUT, True)])
def test_stop_waits_for_a_request_but_not_for_a_stream(elapsed: float, stops: bool) -> None:
    history, drain = InstanceHistory(passed=True, draining_since=0), Drain(timeout=3600, open_requests=lambda _: 1)
    assert bool(stop_for_backup("db", RUNNING, history, elapsed, drain=drain, note="backup").step) == stops


def test_outage_ends_when_the_writers_are_healthy_after_the_stop(stop: StopRequest, tmp_path: Path) -> None:
    def state_with(*healthy: str) -> StopState:
        BackupStops(tmp_path).confirm_resumed({"db": DB, "job": JOB, "reader": READER}, lambda name: name in healthy)
        return stop.state

    assert state_with("db") is StopState.REQUESTED
    stop.renew(0)
    assert (state_with("reader"), state_with("db")) == (StopState.REQUESTED, StopState.RESUMED)
