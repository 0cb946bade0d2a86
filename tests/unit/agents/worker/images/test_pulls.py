"""Test image pulls, which must finish before an instance starts or its old version stops."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nexus_agents.protocol.images import docker_auth_key, image_registry
from nexus_agents.protocol.reports import InstanceState
from nexus_agents.protocol.spec import ServiceSpec
from nexus_agents.worker import agent as worker_agent
from nexus_agents.worker import systemd
from nexus_agents.worker.images import pulls
from nexus_agents.worker.images.pulls import Pull, parse_pull, parse_pull_target, render_pull_unit
from nexus_agents.worker.lifecycle import DRAIN_TIME, Evaluation, InstanceHistory, Unit, evaluate
from tests.unit.agents.worker.test_agent import Host, make_assignment, spec
from tests.unit.agents.worker.test_agent import host as host
from tests.unit.agents.worker.units.test_service import values

NEW = spec(revision="r2", image="r.test/web:2")
OLD_RUNNING = Unit("r1", "active", 0, 1)
ABSENT = Unit(None, "inactive")
PASSED = InstanceHistory(passed=True)
READY, PULLING = Pull("r.test/web:2", "ready"), Pull("r.test/web:2", "pulling")
FAILED = Pull("r.test/web:2", "failed", "manifest unknown")


def evaluate_web(unit: Unit, pull: Pull | None, history: InstanceHistory = PASSED, now: float = 1000.0) -> Evaluation:
    return evaluate("web", NEW, unit, True, history, now, pull)


def verb(evaluation: Evaluation) -> str | None:
    return evaluation.step.verb if evaluation.step else None


# Lifecycle steps


@pytest.mark.parametrize("pull", [None, Pull("r.test/web:1", "ready"), Pull("r.test/web:1", "pulling")])
@pytest.mark.parametrize("unit", [ABSENT, OLD_RUNNING, Unit("r1", "activating"), Unit("r2", "failed")])
def test_image_is_pulled_before_any_other_step(pull: Pull | None, unit: Unit) -> None:
    """The unit's state does not matter, and a pull of another image does not count."""
    evaluation = evaluate_web(unit, pull)
    assert (verb(evaluation), evaluation.state, evaluation.needs_pull) == ("pull", InstanceState.PULLING, True)


@pytest.mark.parametrize("pull", [PULLING, FAILED])
def test_old_version_keeps_running_during_long_pull(pull: Pull) -> None:
    """It is neither drained nor stopped, and it stays registered."""
    history = PASSED
    for second in range(3600):
        evaluation = evaluate_web(OLD_RUNNING, pull, history, 1000.0 + second)
        history = evaluation.history
        assert (evaluation.step, evaluation.listed, evaluation.needs_pull) == (
            None,
            True,
            True,
        )
        assert history.draining_since is None


def test_registration_is_not_retained_without_running_instance() -> None:
    assert not evaluate_web(ABSENT, PULLING).listed
    assert not evaluate_web(Unit("r2", "failed"), PULLING).listed


def test_pull_failure_note_includes_docker_error() -> None:
    evaluation = evaluate_web(ABSENT, FAILED)
    assert evaluation.state == InstanceState.PULL_FAILED
    assert evaluation.note == "cannot pull r.test/web:2, retrying within 10 min: manifest unknown"


def test_ready_image_leads_to_drain_and_start() -> None:
    """The pull is retained until the drain ends. A later start checks for the image again."""
    first = evaluate_web(OLD_RUNNING, READY)
    assert (first.step, first.state, first.needs_pull) == (None, InstanceState.STOPPING, True)
    second = evaluate_web(OLD_RUNNING, READY, first.history, 1000.0 + DRAIN_TIME)
    assert (verb(second), second.needs_pull, second.history.started_at) == ("start", False, 1000.0 + DRAIN_TIME)
    assert verb(evaluate_web(ABSENT, READY)) == "start"


def test_command_starts_without_pull() -> None:
    assert verb(evaluate("web", spec(), ABSENT, None, InstanceHistory(), 1000.0)) == "start"


# The agent


class PullingHost:
    """A host whose pulls are completed by the test. `host.calls` records them as `pull web`."""

    def __init__(self, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
        self.host, self.pulls = host, dict[str, Pull]()
        monkeypatch.setattr(systemd, "list_pulls", lambda: dict(self.pulls))
        monkeypatch.setattr(systemd, "start_pulls", lambda specs: list(map(self._start, specs)))
        monkeypatch.setattr(systemd, "remove_pulls", lambda names: list(map(self._end, names)))

    def _start(self, spec: ServiceSpec) -> None:
        self.host.calls.append(f"pull {spec.name}")
        self.pulls[spec.name] = Pull(spec.image, "pulling")

    def _end(self, name: str) -> None:
        self.host.calls.append(f"end pull {name}")
        del self.pulls[name]


@pytest.fixture
def pulling(host: Host, monkeypatch: pytest.MonkeyPatch) -> PullingHost:
    host.store_assignment(make_assignment(3, NEW))
    return PullingHost(host, monkeypatch)


def test_long_pull_survives_agent_restart_and_ends_in_start(pulling: PullingHost) -> None:
    """The restarted agent finds the existing pull and does not start another."""
    pulling.host.units["web"] = OLD_RUNNING
    agent = pulling.host.agent(web=True)
    pulling.host.run_for(agent, 600)
    assert pulling.host.listed() == {"web": (OLD_RUNNING.revision, True)}
    assert agent._reporter._report.services["web"].state is InstanceState.PULLING
    agent = pulling.host.agent(web=True)
    pulling.host.run_for(agent, 5)
    assert pulling.host.calls == ["pull web"]
    pulling.pulls["web"] = READY
    pulling.host.run_for(agent, DRAIN_TIME + 2)
    assert pulling.host.calls == ["pull web", "start web", "end pull web"]
    assert pulling.host.listed() == {"web": (NEW.revision, True)}


def test_report_includes_pull_progress(pulling: PullingHost) -> None:
    pulling.pulls["web"] = replace(PULLING, pulled_layers=2, total_layers=3)
    agent = pulling.host.agent()
    pulling.host.run_for(agent, 1)
    report = agent._reporter._report.services["web"]
    assert (report.state, report.pulled_layers, report.total_layers) == (InstanceState.PULLING, 2, 3)


def test_removing_service_removes_its_pull(pulling: PullingHost) -> None:
    agent = pulling.host.agent()
    pulling.host.run_for(agent, 2)
    agent._assignments = worker_agent.StoredAssignment(epoch=3, services={}, index=8)
    pulling.host.run_for(agent, 1)
    assert pulling.host.calls == ["pull web", "end pull web"]


# The unit


def test_pull_unit_has_timeout_and_retry_delay() -> None:
    text = render_pull_unit(NEW)
    assert parse_pull_target(text) == "r.test/web:2"
    assert values(text, "TimeoutStartSec") == ["30min"]
    assert (values(text, "Restart"), values(text, "RestartSec")) == (["on-failure"], ["15s"])
    assert (values(text, "Type"), values(text, "RemainAfterExit")) == (["oneshot"], ["yes"])


@pytest.mark.parametrize("image", ["nginx", "me/app:1", "docker.io/me/app"])
def test_docker_hub_uses_index_url_as_auth_key(image: str) -> None:
    """The Docker client uses this key in its config file."""
    assert pulls.registry_key(image) == docker_auth_key(image_registry(image)) == "https://index.docker.io/v1/"


# Pull state from systemd


@pytest.mark.parametrize(
    ("unit_state", "pull"),
    [
        ("active exited success", READY),
        ("activating start success", PULLING),
        (
            "activating auto-restart exit-code",
            Pull("r.test/web:2", "failed", "Error response from daemon: manifest unknown"),
        ),
        ("activating auto-restart timeout", Pull("r.test/web:2", "failed", "timed out after 30 minutes")),
        ("inactive dead success", None),
        ("failed failed resources", None),
    ],
)
def test_pull_state_is_parsed_from_unit_properties(unit_state: str, pull: Pull | None) -> None:
    properties = dict(zip(("ActiveState", "SubState", "Result"), unit_state.split(), strict=True))
    output = "Using default tag\nError response from daemon: manifest unknown\n\n"
    assert parse_pull("r.test/web:2", properties, output) == pull


@pytest.mark.parametrize(("job", "pull"), [("412", PULLING), ("", None), ("0", None)])
def test_pull_waiting_for_docker_to_start_is_in_progress(job: str, pull: Pull | None) -> None:
    assert parse_pull("r.test/web:2", {"ActiveState": "inactive", "SubState": "dead", "Job": job}, "") == pull


def test_pulled_layers_are_counted() -> None:
    """The input is what Docker prints when its output is not a terminal."""
    output = (
        "2: Pulling from web\na1: Already exists\nb2: Pulling fs layer\nc3: Pulling fs layer\nc3: Verifying Checksum\n"
        "c3: Download complete\nc3: Pull complete\n"
    )
    pull = parse_pull("r.test/web:2", {"ActiveState": "activating", "SubState": "start"}, "", output)
    assert pull == Pull("r.test/web:2", "pulling", pulled_layers=2, total_layers=3)
    assert evaluate_web(ABSENT, pull).note == "pulling r.test/web:2: 2 of 3 layers"
