"""Test the worker's main loop with a fake systemd that records its calls."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nexus_agents.common import atomic_files
from nexus_agents.common.consul import ConsulError, parse_view, set_operation
from nexus_agents.common.probes import CheckResult
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import Assignment
from nexus_agents.protocol.codec import decode, encode, to_data
from nexus_agents.protocol.reports import InstanceReport, InstanceState, WaitReason, WorkerReport
from nexus_agents.protocol.spec import CheckKind, HealthCheck, NetworkMode, ServiceSpec, VolumeMount
from nexus_agents.worker import agent as worker_agent
from nexus_agents.worker import drain, network, systemd, unit_poll
from nexus_agents.worker.connections import Connection
from nexus_agents.worker.health import checks, publisher
from nexus_agents.worker.lifecycle import DRAIN_TIME, Unit
from tests.support.messages import make_instance_report, make_spec


def spec(name: str = "web", revision: str = "r1", kind: str = "http", **fields: Any) -> ServiceSpec:
    check = HealthCheck(kind=CheckKind(kind), path="/health")
    return replace(make_spec(name, revision=revision, command=("/bin/run",), port=8080, check=check), **fields)


def at_address(octet: int, name: str = "web", **fields: Any) -> ServiceSpec:
    return spec(name, network=NetworkMode.CLUSTER, networks=("default",), address=f"198.19.1.{octet}", **fields)


def make_assignment(epoch: int, *specs: ServiceSpec) -> Assignment:
    return Assignment(epoch=epoch, services={s.instance: s for s in specs})


def kv_entries(value: object, index: int = 7) -> list[dict[str, Any]]:
    """Return `value` as the KV entries that the assignment watch delivers."""
    return [{**set_operation(keys.ASSIGNMENTS.of("w1"), to_data(value)), "ModifyIndex": index}]


class Host:
    """A worker with a fake systemd. `calls` records each verb and service, such as `start web`."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.units: dict[str, Unit] = {}
        self.calls: list[str] = []
        self.now = 1000.0
        self.state_after_stop = "inactive"
        self.directory = directory
        self.consul = Mock()
        self.consul.clone.return_value = self.consul
        monkeypatch.setattr(worker_agent, "now", lambda: self.now)
        monkeypatch.setattr(publisher, "now", lambda: self.now)
        self.results: dict[str, CheckResult | None] = {}  # what each check returns; it fails by default
        self.health_writes: list[Any] = []
        self.health = Mock(  # the Consul client of the health publisher
            get=lambda _: (1, [set_operation(keys.INSTANCE_HEALTH.of("w1"), value) for value in self.health_writes[-1:]]),
            put=Mock(side_effect=lambda _, value: self.health_writes.append(value)),
        )
        monkeypatch.setattr(checks._Runner, "start", lambda runner: self._check(runner))
        self.connections: list[Connection] = []  # of every instance
        monkeypatch.setattr(drain, "read_connections", lambda *_: self.connections)
        monkeypatch.setattr(network, "is_ready", lambda _: True)
        monkeypatch.setattr(unit_poll, "MAX_REFRESH", 0)
        monkeypatch.setattr(systemd, "list_units", self._list_units)
        monkeypatch.setattr(systemd, "remove", lambda names: [self.units.pop(name, None) for name in names])
        for verb in ("start", "stop", "restart", "kill"):
            monkeypatch.setattr(systemd, verb, self._fake(verb))

    def _list_units(self) -> tuple[dict[str, Unit], dict[str, int]]:
        return {name: replace(unit, pid=unit.pid or int(unit.active == "active")) for name, unit in self.units.items()}, {}

    def _check(self, runner: checks._Runner) -> None:
        if runner._is_periodic:
            runner.result = self.results.get(runner._name, CheckResult(False)) or runner.result

    def _fake(self, verb: str) -> Callable[..., dict[str, str]]:
        def call(instances: Any, *_: object) -> dict[str, str]:
            for instance in instances:
                name = instance.instance if verb == "start" else instance
                self.calls.append(f"{verb} {name}")
                if verb == "start":
                    self.units[name] = Unit(instance.revision, "active", address=instance.address)
                elif verb == "stop":
                    self.units[name] = replace(self.units[name], active=self.state_after_stop)
            return {}

        return call

    def agent(self, **passing: bool) -> worker_agent.WorkerAgent:
        """Return a new agent without starting its threads. `passing` sets the results of its checks."""
        self.results |= {name: CheckResult(passed) for name, passed in passing.items()}
        directories = {"state": str(self.directory), "run": str(self.directory)}
        agent = worker_agent.WorkerAgent({"host": "w1", "address": "198.19.1.1", **directories}, self.consul)
        agent._publisher._consul = self.health
        return agent

    def run_for(self, agent: worker_agent.WorkerAgent, seconds: float, interval: float = 1.0) -> None:
        for _ in range(round(seconds / interval)):
            self.now += interval
            for runner in agent._checks._runners.values():
                self._check(runner)
            agent._reconcile()
            with suppress(ConsulError):
                agent._publisher.sync()

    def listed(self) -> dict[str, tuple[str, bool]]:
        """Return the revision and check result of each instance in the stored `HostHealth`."""
        return {name: (entry["revision"], entry["passing"]) for name, entry in self.health_writes[-1]["instances"].items()}

    def store_assignment(self, value: object) -> None:
        (self.directory / "assignments.json").write_text(value if isinstance(value, str) else json.dumps(to_data(value)))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


# Assignments


def test_assignment_is_stored_and_applied(host: Host) -> None:
    """It is written to a private file before any step, and a restarted agent loads it from there."""
    agent = host.agent()
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, spec()))))
    file = host.directory / "assignments.json"
    assert json.loads(file.read_text()) == {**to_data(make_assignment(3, spec())), "index": 7}
    assert file.stat().st_mode & 0o777 == 0o600
    host.run_for(agent, 1)
    assert host.calls == ["start web"]
    host.units.clear()
    host.run_for(host.agent(), 1)
    assert host.calls == ["start web"] * 2


@pytest.mark.parametrize(("index", "accepted"), [(6, False), (7, True), (8, True)])
def test_older_assignment_of_same_epoch_is_ignored(index: int, accepted: bool, host: Host) -> None:
    """A partitioned manager may serve a stale assignment. It must stop nothing, even after an agent restart."""
    host.agent()._on_assignments(parse_view(kv_entries(make_assignment(3, spec("a"), spec("b")))))
    agent = host.agent()
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, spec("a")), index)))
    assert set(agent._assignments.services) == ({"a"} if accepted else {"a", "b"})
    agent._on_assignments(
        parse_view(kv_entries(make_assignment(4, spec("c")), 1))
    )  # a new primary after a restored snapshot
    assert set(agent._assignments.services) == {"c"}


@pytest.mark.parametrize(("epoch", "accepted"), [(1, False), (2, False), (3, True), (4, True)])
def test_assignment_of_older_epoch_is_ignored(epoch: int, accepted: bool, host: Host) -> None:
    """A former primary's assignment has no effect, even after an agent restart."""
    host.agent()._on_assignments(parse_view(kv_entries(make_assignment(3, spec()))))
    agent = host.agent()
    agent._on_assignments(parse_view(kv_entries(make_assignment(epoch, spec("other")))))
    assert set(agent._assignments.services) == {"other" if accepted else "web"}
    assert set(host.agent()._assignments.services) == {"other" if accepted else "web"}


@pytest.mark.parametrize(
    "value", [None, [], kv_entries(None), [{"Key": "k", "Value": None}], [{"Key": "k", "Value": "bm8ganNvbg=="}]]
)
def test_missing_or_corrupt_assignment_stops_nothing(value: Any, host: Host) -> None:
    host.store_assignment(make_assignment(3, spec()))
    host.units["web"] = Unit("r1", "active")
    agent = host.agent(web=True)
    agent._on_assignments(parse_view(value))
    host.run_for(agent, 5)
    assert host.calls == []


@pytest.mark.parametrize("stored", [None, "", "{", "[]", "null", '"x"', "{}", '{"epoch": 3}', '{"services": {}}'])
def test_missing_or_corrupt_assignment_file_stops_nothing(stored: str | None, host: Host) -> None:
    """Services keep running and stay registered until a new assignment arrives."""
    if stored is not None:
        host.store_assignment(stored)
    host.units["web"] = Unit("r1", "active")
    agent = host.agent(web=True)
    host.run_for(agent, 5)
    assert host.calls == []
    assert host.listed() == {"web": ("r1", True)}


def test_assignment_is_applied_when_disk_is_full(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = host.agent()
    monkeypatch.setattr(worker_agent, "write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, spec()))))
    host.run_for(agent, 1)
    assert host.calls == ["start web"]


@pytest.mark.parametrize("value", [{}, {"epoch": 3}, {"services": {}}, {"epoch": "x", "services": {}}])
def test_malformed_assignment_does_not_end_watch(value: object, host: Host) -> None:
    """An exception would end the watch permanently."""
    agent = host.agent()
    agent._on_assignments(parse_view(kv_entries(value)))
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, spec()))))
    host.run_for(agent, 1)
    assert host.calls == ["start web"]


def test_instance_with_unreadable_spec_is_left_unchanged(host: Host) -> None:
    """Other services are not affected, and a restarted agent does not stop it either."""
    data = to_data(make_assignment(3, spec(), spec("api")))
    data["services"]["web"]["check"]["kind"] = "grpc"
    host.units["web"] = Unit("r0", "active")
    first = host.agent(web=True)
    first._on_assignments(parse_view(kv_entries(data)))
    for agent in (first, host.agent(web=True)):
        host.run_for(agent, DRAIN_TIME + 3)
        assert host.calls == ["start api"]
        assert host.listed() == {"api": ("r1", False), "web": ("r0", True)}
        assert (report(agent)["web"].revision, report(agent)["web"].wait_reason) == ("r0", WaitReason.UNREADABLE_SPEC)


# Reconciliation


def test_restarts_before_agent_start_are_not_crashes(host: Host) -> None:
    host.store_assignment(make_assignment(3, spec()))
    host.units["web"] = Unit("r1", "active", 60, 1)
    host.run_for(host.agent(web=True), 60)
    host.run_for(host.agent(), 30)
    assert host.calls == []


def test_running_service_restarts_with_newly_added_volume(host: Host) -> None:
    """The running version has no volume, so it is no evidence that the volume has data."""
    volume = VolumeMount(source="data", target="/data")
    host.store_assignment(make_assignment(3, spec(revision="r2", volumes=(volume,))))
    host.units["web"] = Unit("r1", "active")
    host.consul.get.return_value = (0, None)
    agent = host.agent(web=True)
    for _ in range(9):
        host.run_for(agent, 1)
        agent._volumes.sync()
    assert host.calls == ["start web"]
    assert [call.args[0] for call in host.consul.put.call_args_list] == []


def test_slow_stop_runs_once_and_delays_no_other_service(host: Host) -> None:
    host.store_assignment(make_assignment(3, spec()))
    host.units["old"], host.state_after_stop = Unit("r1", "active"), "deactivating"
    agent = host.agent()
    host.run_for(agent, 6)
    assert host.calls == ["start web", "stop old"]
    assert report(agent)["old"].state is InstanceState.STOPPING
    host.units["old"] = Unit("r1", "inactive")
    host.run_for(agent, 2)
    assert host.calls == ["start web", "stop old"]
    assert report(agent).keys() == host.units.keys() == {"web"}


def test_restarted_agent_drains_before_replacing_instance(host: Host) -> None:
    """The check states are not known yet, so a running instance may be serving requests."""
    host.store_assignment(make_assignment(3, spec(revision="r2")))
    host.units["web"] = Unit("r1", "active")
    agent = host.agent()
    host.run_for(agent, 0.1, 0.1)
    assert host.calls == []
    host.run_for(agent, DRAIN_TIME + 1)
    assert host.calls == ["start web"]


def report(agent: worker_agent.WorkerAgent) -> dict[str, InstanceReport]:
    return dict(agent._reporter._report.services)


# The report


def test_report_has_the_documented_fields(host: Host) -> None:
    host.store_assignment(make_assignment(7, spec(), spec("api")))
    host.units["web"] = Unit("r1", "active", 2)
    agent = host.agent(web=True)
    host.run_for(agent, 1)
    sent = agent._reporter._report
    assert sent.epoch == 7
    assert {n: (s.revision, s.state, s.restarts) for n, s in sent.services.items()} == {
        "web": ("r1", InstanceState.RUNNING, 2),
        "api": (None, InstanceState.STARTING, 0),
    }
    assert decode(WorkerReport, encode(sent)) == sent
    documented = {"revision", "state", "cpu", "restarts", "failures", "note"}
    assert all(s.keys() == documented | {"passing"} for s in to_data(sent)["services"].values())


def test_idle_worker_without_assignment_reports_job_support(host: Host) -> None:
    """Its first assignment may be a job. If a unit is running, an empty report would be wrong, so none is sent."""
    agent = host.agent()
    host.units["web"] = Unit("r1", "active")
    host.run_for(agent, 1)
    assert agent._reporter._report is None
    host.units.clear()
    host.run_for(agent, 1)
    assert agent._reporter._report == WorkerReport(index=0)


def test_report_includes_output_of_failing_check(host: Host) -> None:
    """The output is dropped once the check passes."""
    host.store_assignment(make_assignment(7, spec()))
    agent = host.agent(web=False)
    host.results["web"] = CheckResult(False, "HTTP GET http://10.0.0.2:8080/health: 400 Bad Request")
    host.run_for(agent, 3)
    instance = report(agent)["web"]
    assert (instance.state, instance.note) == (
        InstanceState.STARTING,
        "check output: HTTP GET http://10.0.0.2:8080/health: 400 Bad Request",
    )
    assert (instance.passing, instance.check_output) == (False, host.results["web"].output)
    host.results["web"] = CheckResult(True)
    host.run_for(agent, 1)
    assert report(agent)["web"].note == ""


def test_changed_check_host_updates_check_without_restart(host: Host) -> None:
    host.store_assignment(make_assignment(3, spec()))
    host.units["web"] = Unit("r1", "active")
    agent = host.agent(web=True)
    host.run_for(agent, 3)
    agent._on_assignments(parse_view(kv_entries(make_assignment(3, spec(check_host="web.test")), 9)))
    host.run_for(agent, 3)
    assert host.calls == []
    assert agent._checks._runners["web"].check.target.host == "web.test"
    assert len(host.health_writes) == 1


def test_report_is_due_when_state_or_revision_changes(host: Host) -> None:
    """CPU usage and notes may change every second, so they do not trigger a report."""
    agent = host.agent()
    service = make_instance_report(cpu=1.0)
    due = []
    for change in (
        {},
        {},
        {"cpu": 9.0},
        {"note": "x"},
        {"state": InstanceState.STARTING},
        {"revision": "r2"},
        {"passing": False},
    ):
        service = replace(service, **change)
        agent._reporter.update(WorkerReport(epoch=1, services={"web": service}))
        due.append(agent._reporter._due.is_set())
        agent._reporter._due.clear()
    assert due == [True, False, False, False, True, True, True]


def fake_systemctl(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> Path:
    """Put a fake systemctl that runs `script` first on PATH. Return the new unit directory."""
    tools, units = directory / "bin", directory / "units"
    tools.mkdir()
    units.mkdir()
    program = tools / "systemctl"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    monkeypatch.setattr(systemd, "UNIT_DIR", str(units))
    return units


def test_atomic_write_ignores_umask_and_leftover_temp_file(tmp_path: Path) -> None:
    path = tmp_path / "a.env"
    (tmp_path / "a.env.new").write_text("half")
    (tmp_path / "a.env.new").chmod(0o644)
    before = os.umask(0o000)
    try:
        atomic_files.write_atomically(str(path), "A=ü\n", 0o600)
    finally:
        os.umask(before)
    assert path.read_text(encoding="utf-8") == "A=ü\n"
    assert path.stat().st_mode & 0o777 == 0o600
    assert [p.name for p in tmp_path.iterdir()] == ["a.env"]


def test_atomic_write_syncs_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could leave an empty file."""
    calls = Mock()
    for name in ("fsync", "replace"):
        real = getattr(os, name)
        monkeypatch.setattr(os, name, getattr(calls, name))
        getattr(calls, name).side_effect = real
    atomic_files.write_atomically(str(tmp_path / "assignments.json"), "{}", 0o600)
    assert [call[0] for call in calls.mock_calls][:2] == ["fsync", "replace"]
