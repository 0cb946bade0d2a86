"""Test that a worker runs each release command once, in a unit like the instance's, and reports the result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.common.consul import parse_view, set_operation
from nexus_agents.protocol import keys
from nexus_agents.protocol.assignments import AssignedRelease, ReleaseAssignment, ReleaseState
from nexus_agents.protocol.codec import to_data
from nexus_agents.protocol.reports import ReleaseReport
from nexus_agents.protocol.spec import ContainerOptions, ServiceSpec, VolumeMount
from nexus_agents.worker import release_units, systemd
from nexus_agents.worker.agent import WorkerAgent
from nexus_agents.worker.images.pulls import LOCAL_IMAGE_MISSING, Pull
from nexus_agents.worker.release_units import ReleaseRun, parse_run, render_release_unit
from nexus_agents.worker.units.one_off import one_off_spec, parse_exec_start
from tests.unit.agents.worker.test_agent import Host, make_assignment
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.agents.worker.test_agent import spec as agent_spec
from tests.unit.agents.worker.units.test_service import HOSTILE, spec, values

MIGRATE = ("bin/rails", "db:migrate", *HOSTILE[:-1])


# The unit


def test_release_unit_is_oneshot_copy_of_instance_unit() -> None:
    """It has the same user and limits but its own timeout, and it does not delay the agent's start."""
    service = spec(command=("/bin/run",), release=("/bin/migrate", *HOSTILE[:-1]), user="app", memory_mb=64, port=80)
    text = render_release_unit(service, "3-1000.000", "w1")
    assert parse_exec_start(text) == ["/bin/migrate", *HOSTILE[:-1]]
    assert (values(text, "Type"), values(text, "Restart")[-1]) == (["oneshot"], "no")
    assert values(text, "TimeoutStartSec") == ["300"]
    assert (values(text, "User"), values(text, "MemoryMax"), values(text, "Before")) == (["app"], ["64M"], [])
    assert values(text, "WorkingDirectory") == ["/run/nexus-svc-web.release"]
    assert (values(text, "StateDirectory"), values(text, "RuntimeDirectory")) == ([], ["nexus-svc-web.release"])
    assert values(text, "X-Nexus-Run") == ["3-1000.000"]
    assert values(render_release_unit(replace(service, release_timeout=90.5), "1", "w1"), "TimeoutStartSec") == ["90.5"]


def test_release_with_volume_runs_as_volume_owner() -> None:
    volume = VolumeMount(source="data", target="/srv")
    text = render_release_unit(spec(release=("/bin/migrate",), volumes=(volume,)), "1", "w1")
    assert (values(text, "User"), values(text, "DynamicUser")) == (["nexus-svc-web"], [])
    assert "/var/lib/nexus-volumes/data:/srv" in values(text, "BindPaths")
    assert "nexus-volumes-web.release.service" in values(text, "Requires")


def test_container_release_gets_arguments_and_publishes_no_port() -> None:
    """The container needs a different name, because the instance keeps running."""
    argv = parse_exec_start(render_release_unit(spec(image="r.test/web:2", command=("serve",), release=MIGRATE), "1", "w1"))
    assert argv[argv.index("r.test/web:2") + 1 :] == list(MIGRATE)
    assert "--publish" not in argv
    assert argv[1:5] == ["/usr/local/lib/nexus/stop-instance.sh", "run", "10", "nexus-svc-web.release"]
    assert argv[argv.index("--name") + 1] == "nexus-svc-web.release"


def test_one_off_command_replaces_configured_entrypoint() -> None:
    service = spec(image="x", command=("serve",), options=ContainerOptions(entrypoint=("/cron.sh", "-v")))
    one_off = one_off_spec(service, "web.release", ["bin/migrate", "up"])
    assert (one_off.options.entrypoint, one_off.command) == (("bin/migrate", "up"), ())


@pytest.mark.parametrize(
    ("unit_state", "state", "reason"),
    [
        ("active success 0 0", ReleaseState.DONE, ""),
        ("activating success 0 0", ReleaseState.RUNNING, ""),
        ("deactivating exit-code 1 0", ReleaseState.RUNNING, ""),
        ("inactive success 0 471", ReleaseState.RUNNING, ""),
        ("inactive success 0 0", ReleaseState.FAILED, release_units.NOT_STARTED_REASON),
        ("failed exit-code 3 0", ReleaseState.FAILED, "exited with code 3"),
        ("failed timeout 0 0", ReleaseState.FAILED, "exceeded its release_timeout"),
        ("failed oom-kill 0 0", ReleaseState.FAILED, "terminated (oom-kill)"),
    ],
)
def test_release_state_is_parsed_from_unit_properties(unit_state: str, state: Any, reason: str) -> None:
    properties = dict(zip(("ActiveState", "Result", "ExecMainStatus", "Job"), unit_state.split(), strict=True))
    assert parse_run("1", properties) == ReleaseRun("1", state, reason, not_started=unit_state == "inactive success 0 0")


def test_start_of_a_release_run_is_on_the_clock_that_counts_suspended_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release_units, "suspended_time", lambda: 30)
    assert parse_run("1", {"ActiveState": "active", "ExecMainStartTimestampMonotonic": "12500000"}).started_at == 42.5


# The agent


class ReleasingHost:
    """A host whose release commands and pulls are completed by the test."""

    def __init__(self, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
        self.host, self.runs, self.pulls, self.calls = host, dict[str, ReleaseRun](), dict[str, Pull](), list[str]()
        monkeypatch.setattr(release_units, "list_runs", lambda: dict(self.runs))
        monkeypatch.setattr(release_units, "start_release", self._start)
        monkeypatch.setattr(release_units, "remove_release", self._end)
        monkeypatch.setattr(systemd, "list_pulls", lambda: dict(self.pulls))
        monkeypatch.setattr(systemd, "start_pulls", lambda specs: list(map(self._pull, specs)))
        monkeypatch.setattr(systemd, "remove_pulls", lambda names: list(map(self.pulls.pop, names)))

    def _start(self, spec: ServiceSpec, run: str, _: str) -> None:
        self.calls.append(f"release {spec.name} {run}")
        self.runs[spec.name] = ReleaseRun(run, ReleaseState.RUNNING)

    def _end(self, service: str) -> None:
        self.calls.append(f"end {service}")
        del self.runs[service]

    def _pull(self, spec: ServiceSpec) -> None:
        self.pulls[spec.name] = Pull(spec.image, "pulling")

    def assign(self, agent: WorkerAgent, **runs: str) -> None:
        """Assign a release run to each service, for example `web="3-1"`."""
        assigned = {name: AssignedRelease(run_id=run, spec=self.spec(name)) for name, run in runs.items()}
        value = to_data(ReleaseAssignment(epoch=3, releases=assigned))
        agent._releases.on_assignments(
            parse_view([{**set_operation(keys.RELEASE_ASSIGNMENTS.of("w1"), value), "ModifyIndex": 1}])
        )

    def spec(self, name: str) -> ServiceSpec:
        return agent_spec(name, "r2", release=("migrate",), image="r.test/web:2" if name == "boxed" else None)


@pytest.fixture
def releasing(host: Host, monkeypatch: pytest.MonkeyPatch) -> ReleasingHost:
    return ReleasingHost(host, monkeypatch)


def reported(agent: WorkerAgent) -> Any:
    return agent._reporter._report.releases


def test_release_runs_once_and_is_reported_until_unassigned(releasing: ReleasingHost) -> None:
    """This holds across an agent restart, and on a host that has never had a service assignment."""
    agent = releasing.host.agent()
    releasing.assign(agent, web="3-1")
    releasing.host.run_for(agent, 3)
    agent = releasing.host.agent()
    releasing.assign(agent, web="3-1")
    releasing.host.run_for(agent, 3)
    assert releasing.calls == ["release web 3-1"]
    assert reported(agent) == {"web": ReleaseReport(run_id="3-1", state=ReleaseState.RUNNING, reason="")}
    releasing.runs["web"] = ReleaseRun("3-1", ReleaseState.FAILED, "exited with code 1")
    releasing.host.run_for(agent, 2)
    assert reported(agent) == {"web": ReleaseReport(run_id="3-1", state=ReleaseState.FAILED, reason="exited with code 1")}
    releasing.assign(agent)
    releasing.host.run_for(agent, 2)
    releasing.assign(agent, web="3-1")  # a stale response
    releasing.host.run_for(agent, 2)
    assert releasing.calls == ["release web 3-1", "end web"]
    releasing.assign(agent, web="3-2")
    releasing.host.run_for(agent, 2)
    assert releasing.calls == ["release web 3-1", "end web", "release web 3-2"]


def test_running_release_is_not_removed_before_first_assignment(releasing: ReleasingHost) -> None:
    """A release command keeps running while Consul is unreachable."""
    releasing.runs["web"] = ReleaseRun("3-1", ReleaseState.RUNNING)
    releasing.host.store_assignment(make_assignment(3))
    agent = releasing.host.agent()
    releasing.host.run_for(agent, 5)
    assert releasing.calls == []


def test_release_waits_for_its_own_image_pull(releasing: ReleasingHost) -> None:
    """The pull is separate from the instance's. A failed pull is reported and retried."""
    releasing.host.store_assignment(make_assignment(3))
    agent = releasing.host.agent()
    releasing.assign(agent, boxed="3-1")
    releasing.host.run_for(agent, 2)
    assert (releasing.calls, releasing.pulls.keys()) == ([], {"boxed.release"})
    releasing.pulls["boxed.release"] = Pull("r.test/web:2", "failed", "manifest unknown")
    releasing.host.run_for(agent, 1)
    reason = "cannot pull r.test/web:2: manifest unknown"
    assert reported(agent) == {"boxed": ReleaseReport(run_id="3-1", state=ReleaseState.PULL_FAILED, reason=reason)}
    releasing.pulls["boxed.release"] = Pull("r.test/web:2", "ready")
    releasing.host.run_for(agent, 1)
    assert (releasing.calls, releasing.pulls) == (["release boxed 3-1"], {})


def test_release_starts_as_soon_as_its_image_is_fetched(releasing: ReleasingHost, monkeypatch: pytest.MonkeyPatch) -> None:
    releasing.host.store_assignment(make_assignment(3))
    agent = releasing.host.agent()
    releasing.assign(agent, boxed="3-1")
    releasing.pulls["boxed.release"] = Pull("r.test/web:2", "failed", LOCAL_IMAGE_MISSING)
    releasing.host.run_for(agent, 2)
    assert releasing.calls == []
    monkeypatch.setattr("nexus_agents.common.docker_api.inspect", lambda *_: {"Id": "sha256:1"})
    monkeypatch.setattr("nexus_agents.worker.images.present.RUNTIME_DIR", str(releasing.host.directory))
    releasing.host.run_for(agent, 1)
    assert releasing.calls == ["release boxed 3-1"]


def test_release_waits_for_its_secrets(releasing: ReleasingHost, tmp_path: Path) -> None:
    agent = releasing.host.agent()
    value = AssignedRelease(run_id="3-1", spec=replace(releasing.spec("web"), secrets_digest="d"))
    assigned = to_data(ReleaseAssignment(epoch=3, releases={"web": value}))
    agent._releases.on_assignments(
        parse_view([{**set_operation(keys.RELEASE_ASSIGNMENTS.of("w1"), assigned), "ModifyIndex": 1}])
    )
    releasing.host.run_for(agent, 2)
    assert reported(agent)["web"].state == ReleaseState.WAITING
    assert releasing.calls == []


@pytest.mark.parametrize(
    "value", [1, [], *({"epoch": 3, "releases": bad} for bad in (1, {"web": 1}, {"web": {"run_id": "1"}}))]
)
def test_malformed_release_assignment_is_ignored(value: Any, releasing: ReleasingHost) -> None:
    agent = releasing.host.agent()
    releasing.assign(agent, web="3-1")
    releasing.host.run_for(agent, 1)
    agent._releases.on_assignments(
        parse_view([{**set_operation(keys.RELEASE_ASSIGNMENTS.of("w1"), value), "ModifyIndex": 2}])
    )
    releasing.host.run_for(agent, 1)
    assert releasing.calls == ["release web 3-1"]


def test_release_image_is_pulled_and_runs_with_its_defaults(
    releasing: ReleasingHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The service's user, working directory and entrypoint belong to a different image."""
    service = spec(
        image="r.test/web:2",
        release=("up",),
        user="app",
        memory_mb=64,
        release_image="r.test/migrate:1",
        working_dir="/app",
        options=ContainerOptions(entrypoint=("/serve",)),
    )
    units: list[str] = []
    monkeypatch.setattr(releasing, "spec", lambda _: service)
    monkeypatch.setattr(release_units, "start_release", lambda *args: units.append(render_release_unit(*args)))
    agent = releasing.host.agent()
    releasing.assign(agent, web="3-1")
    agent._releases.reconcile({})
    assert releasing.pulls == {"web.release": Pull("r.test/migrate:1", "pulling")}
    agent._releases.reconcile({"web.release": Pull("r.test/migrate:1", "ready")})
    [argv] = map(parse_exec_start, units)
    assert argv[-2:] == ["r.test/migrate:1", "up"]
    assert {"--user", "--workdir", "--entrypoint", "--memory"} & set(argv) == {"--memory"}


def test_unreadable_release_keeps_running_and_does_not_block_others(releasing: ReleasingHost) -> None:
    releasing.runs["web"] = ReleaseRun("3-1", ReleaseState.RUNNING)
    agent = releasing.host.agent()
    releases = {
        "web": {"run_id": "3-1", "spec": {"env": 1}},
        "api": to_data(AssignedRelease(run_id="3-2", spec=releasing.spec("api"))),
        "new": {"run_id": "3-3", "spec": {"env": 1}},
    }
    agent._releases.on_assignments(
        parse_view(
            [{**set_operation(keys.RELEASE_ASSIGNMENTS.of("w1"), {"epoch": 3, "releases": releases}), "ModifyIndex": 1}]
        )
    )
    releasing.host.run_for(agent, 2)
    assert releasing.calls == ["release api 3-2"]
    states = {report.run_id: report.state for report in reported(agent).values()}
    assert states == {"3-1": ReleaseState.RUNNING, "3-2": ReleaseState.RUNNING, "3-3": ReleaseState.WAITING}
