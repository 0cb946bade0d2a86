"""Tests for the wait at the end of a deploy, which fails if a ready instance crashes."""

from __future__ import annotations

import re
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.config.services.parser import parse_services
from fabfile.deploy import release_commands
from fabfile.deploy import wait as deploy_wait
from fabfile.deploy.steps import waiting
from fabfile.deploy.steps.databases import PrepareDatabases
from fabfile.deploy.steps.release_commands import RetryFailures
from fabfile.deploy.steps.step import Run
from fabfile.deploy.wait import wait_for_services
from fabfile.health import wait as health_wait
from fabfile.health.model import ClusterHealth, ConsulStatus
from fabfile.health.problems import ProblemKind
from fabfile.health.services import InstanceHealth, RecentRestarts, RunningRelease, ServiceHealth, ServicesHealth
from fabfile.health.services_parser import parse_services_health
from nexus_agents.protocol import keys
from nexus_agents.protocol.reports import InstanceState, WaitReason
from nexus_agents.protocol.rollouts import FailureCause, Rollout, RolloutFailure, RolloutState
from tests.support.consul.kv_entries import entry
from tests.support.kv_views import kv_view
from tests.support.messages import make_spec
from tests.support.samples.dashboard import SIX_HOSTS
from tests.support.samples.plans import application_plan
from tests.unit.health.test_services import checks, kv, report, spec

SERVICES = parse_services('{"services": {"web": {"command": "a"}, "slow": {"command": "b"}}}', Path("services.yml"))
ALL = {"web", "slow"}


def web(unplanned: int = 0, count: int = 0, current: bool = True) -> InstanceHealth:
    total = count or unplanned
    restarts = RecentRestarts(total, "exit code 3", False, unplanned) if total else None
    return InstanceHealth("w1", InstanceState.RUNNING, True, current, restarts=restarts)


def wait(
    monkeypatch: pytest.MonkeyPatch, readings: list[InstanceHealth], names: set[str] | None = None, new: str = ""
) -> None:
    """Wait while `web` goes through these readings. The service `slow` is ready at the last one."""
    remaining = list(readings)

    def read(_: object) -> ServicesHealth:
        instance = remaining.pop(0)
        slow = InstanceHealth("w2", InstanceState.RUNNING, not remaining, True)
        return ServicesHealth((ServiceHealth("slow", 1, (slow,)), ServiceHealth("web", 1, (instance,))))

    monkeypatch.setattr(health_wait, "POLL_INTERVAL", 0)
    monkeypatch.setattr(health_wait, "fetch_services_health", read)
    wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, names or ALL, [s for s in SERVICES if s.name == new])


def test_wait_ignores_a_service_that_another_command_removes(monkeypatch: pytest.MonkeyPatch) -> None:
    only_web = ServicesHealth((ServiceHealth("web", 1, (web(),)),))
    monkeypatch.setattr(health_wait, "fetch_services_health", Mock(side_effect=[only_web] * 5))
    monkeypatch.setattr(health_wait, "POLL_INTERVAL", 0)
    wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"})


@pytest.mark.parametrize(
    "readings",
    [[web(), web(1), web(1)], [web(4, current=False), web(1)], [web(2), web(1), web(2)]],
    ids=["ready again", "the previous revision crashed more often", "an older crash expired"],
)
def test_crash_during_wait_fails_deploy(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], readings: list[InstanceHealth]
) -> None:
    with pytest.raises(Exit) as raised:
        wait(monkeypatch, readings)
    assert raised.value.code == 1
    [error] = (line for line in capsys.readouterr().err.splitlines() if line.startswith("error: "))
    assert "web on w1" in error
    assert "exit code 3" in error


@pytest.mark.parametrize(
    ("readings", "names"),
    [
        pytest.param([web(1), web(1)], None, id="before the deploy"),
        pytest.param([web(), web(count=2)], None, id="before it was ready"),
        pytest.param([web(current=False), web(1, current=False), web()], None, id="the previous revision"),
        pytest.param([web(), web(1)], {"slow"}, id="another service"),
    ],
)
def test_unrelated_restarts_do_not_fail_deploy(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    readings: list[InstanceHealth],
    names: set[str] | None,
) -> None:
    wait(monkeypatch, readings, names)
    assert "error" not in capsys.readouterr().err


def test_new_service_crash_before_first_poll_fails_deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Exit):
        wait(monkeypatch, [web(1)], new="web")


@pytest.mark.parametrize(
    ("passing", "has_previous", "suggests_rollback"),
    [(False, True, True), (False, False, False), (True, True, False)],
    ids=["broken version", "first version", "too few hosts"],
)
def test_timeout_names_the_service_and_a_useful_rollback(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    passing: bool,
    has_previous: bool,
    suggests_rollback: bool,
) -> None:
    instance = InstanceHealth("w1", InstanceState.RUNNING, passing, True)
    health = ServicesHealth((ServiceHealth("slow", 1, (web(),)), ServiceHealth("web", 2, (instance,))))
    monkeypatch.setattr(health_wait, "SERVICE_READY_TIMEOUT", -1)
    monkeypatch.setattr(health_wait, "fetch_services_health", lambda _: health)
    monkeypatch.setattr(deploy_wait, "can_roll_back", lambda *_: has_previous)
    with pytest.raises(Exit):
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, ALL)
    output = capsys.readouterr().err
    assert "error: not all services are ready: web\n" in output
    assert "inv service.logs web\n" in output
    assert ("inv service.rollback web\n" in output) is suggests_rollback


@pytest.mark.parametrize(
    "service",
    [
        ServiceHealth("web", 1, (), waiting_reason="cannot start: its volume is held"),
        ServiceHealth(
            "web", 1, (InstanceHealth("w1", InstanceState.WAITING, False, True, wait_reason=WaitReason.MISSING_INPUT),)
        ),
    ],
    ids=["held volume", "missing volume"],
)
def test_service_without_its_data_gets_no_rollback_hint(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], service: ServiceHealth
) -> None:
    monkeypatch.setattr(health_wait, "SERVICE_READY_TIMEOUT", -1)
    monkeypatch.setattr(health_wait, "fetch_services_health", lambda _: ServicesHealth((service,)))
    monkeypatch.setattr(deploy_wait, "can_roll_back", lambda *_: True)
    with pytest.raises(Exit):
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"})
    assert "service.rollback" not in capsys.readouterr().err


def reading(state: str, revision: str, instance: str = "running") -> ServicesHealth:
    """Return the health during an update from r1 to r2, whose only instance has this revision and state."""
    failure = RolloutFailure(cause=FailureCause.CRASHED, host="w1", instance="web.2", detail="ImportError: x\x1b[2J")
    record = Rollout(revision="r2", state=RolloutState(state), previous=spec("r1"), failure=failure)
    desired = {"web": spec("r2"), "slow": replace(spec(low=0), name="slow")}
    entries = kv(desired, {"w1": {"web": spec(revision)}}, {"w1": {"web": report(instance, revision)}})
    return parse_services_health(kv_view([*entries, entry(keys.ROLLOUTS.of("web"), record)]), checks("@w1"))


def follow(monkeypatch: pytest.MonkeyPatch, readings: dict[int, ServicesHealth], updated: str = "web") -> tuple[int, float]:
    """Return the exit code and the end time on a fake clock. `readings` maps a time to the health from then on."""
    pauses = list[float]()
    for module in (health_wait, deploy_wait):
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: sum(pauses), sleep=pauses.append))
    monkeypatch.setattr(
        health_wait, "fetch_services_health", lambda _: readings[max(t for t in readings if t <= sum(pauses))]
    )
    worker = Mock(run=lambda argv, *_, **__: Mock(code=0, stdout=f"output of {argv[-2]} {argv[-1]}\x1b[2J\n".encode()))
    try:
        wait_for_services(
            Mock(cluster=SIX_HOSTS, remotes={"w1": worker}, select=lambda _: []), SERVICES, ALL, updated={updated}
        )
    except Exit as error:
        return error.code, sum(pauses)
    return 0, sum(pauses)


def test_update_is_watched_after_it_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    assert follow(monkeypatch, {0: reading("updating", "r1"), 2: reading("monitoring", "r2")}) == (0, 7)


@pytest.mark.parametrize(
    ("first", "verdict_at"), [(reading("updating", "r2", "looping"), 110), (reading("monitoring", "r2"), 3)]
)
def test_revert_fails_the_command_once_the_previous_version_serves(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], first: ServicesHealth, verdict_at: int
) -> None:
    readings = {0: first, verdict_at: reading("reverted", "r2", "looping"), verdict_at + 40: reading("reverted", "r1")}
    assert follow(monkeypatch, readings) == (1, verdict_at + 40)
    output = capsys.readouterr().err
    assert output.count("error: ") == output.count("| output of web.2 r2") == 1
    assert "(r1) is serving" in output
    assert "\x1b" not in output


@pytest.mark.parametrize("state", ["running", "looping"])
def test_failure_without_revert_shows_the_log(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], state: str
) -> None:
    assert follow(monkeypatch, {0: reading("failed", "r2", state)})[0] == 1
    output = capsys.readouterr().err
    assert "| output of web.2 r2" in output
    assert "restored" not in output


def test_failed_first_version_shows_the_log(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    slow, crashing = reading("failed", "r2", "looping").services
    assert follow(monkeypatch, {0: ServicesHealth((slow, replace(crashing, rollout=None)))}, updated="")[0] == 1
    assert "| output of web r2" in capsys.readouterr().err


def test_reverted_service_is_ready_for_other_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    health = reading("reverted", "r1")
    assert follow(monkeypatch, {0: health}, updated="slow") == (0, 0)
    status = ClusterHealth(SIX_HOSTS, ConsulStatus(services_health=health), ())
    assert [note.kind for note in status.typed_notes] == [ProblemKind.ROLLOUT_FAILED]
    assert not [problem for problem in status.typed_problems if "name" in problem.values]
    rollout = health.services[1].json()["rollout"]
    assert (rollout["state"], rollout["previous_revision"], rollout["failure"]["cause"]) == ("reverted", "r1", "crashed")


def test_postponed_version_fails_only_the_commands_that_deploy_it(monkeypatch: pytest.MonkeyPatch) -> None:
    postponed = ServiceHealth("web", 1, (web(),), postponed_reason="is waiting: slow was reverted")
    readings = {0: ServicesHealth((ServiceHealth("slow", 0, ()), postponed))}
    assert (follow(monkeypatch, readings, updated=""), follow(monkeypatch, readings)) == ((0, 0), (1, 0))
    with pytest.raises(Exit):
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"}, allow_postponed=False)


@pytest.mark.parametrize(("image", "warns"), [("app:2", True), ("other:2", False)])
def test_revert_names_the_services_that_keep_the_same_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], image: str, warns: bool
) -> None:
    services = parse_services(f"services:\n  web: {{image: 'app:2'}}\n  slow: {{image: '{image}'}}", Path("services.yml"))
    monkeypatch.setattr(health_wait, "fetch_services_health", lambda _: reading("reverted", "r1"))
    monkeypatch.setattr(deploy_wait, "can_roll_back", lambda *_: True)
    with pytest.raises(Exit):
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), services, ALL, updated={"web", "slow"})
    output = capsys.readouterr().err
    assert ("warning: slow" in output, "inv service.rollback slow" in output) == (warns, warns)
    assert "`release`" not in output


@pytest.mark.parametrize("same_version", [True, False])
def test_only_the_same_release_command_is_reported_as_retried(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], same_version: bool
) -> None:
    failed = [release_commands.FailedReleaseCommand("web", "w1", "exited with code 1", "r1", 7)]
    monkeypatch.setattr(release_commands, "fetch_failed_release_commands", lambda *_: failed)
    monkeypatch.setattr(release_commands, "KvStore", Mock())
    deployed, services = (
        parse_services(f"services: {{web: {{command: {command}, release: b}}}}", Path("services.yml"))
        for command in ("a", "a" if same_version else "new")
    )
    plan = application_plan(services, before=application_plan(deployed).after)
    RetryFailures(("web",)).apply(Mock(plan=plan))
    assert ("retrying" in capsys.readouterr().err) is same_version


def test_time_limit_starts_after_the_old_instance_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    readings = {0: reading("updating", "r1", "stopping"), 300: reading("updating", "r2", "starting")}
    assert follow(monkeypatch, readings | {400: reading("monitoring", "r2")})[0] == 0
    assert follow(monkeypatch, readings | {500: reading("monitoring", "r2")})[0] == 1


@pytest.mark.parametrize(("volume", "warns"), [("data:/data", True), ("/srv/a:/data", True), ("/srv/a:/data:ro", False)])
def test_revert_names_the_volume_that_is_no_longer_mounted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], volume: str, warns: bool
) -> None:
    services = parse_services(f"services: {{web: {{image: app, volumes: ['{volume}']}}}}", Path("services.yml"))
    monkeypatch.setattr(health_wait, "fetch_services_health", lambda _: reading("reverted", "r1"))
    with pytest.raises(Exit):
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), services, {"web"}, updated={"web"})
    assert ("/data" in capsys.readouterr().err) is warns


@pytest.mark.parametrize("check", ["", "check: {http: /up}", "check: {tcp: true}"])
def test_suggested_check_is_valid_and_keeps_its_kind(check: str) -> None:
    template = "services:\n  web:\n    command: a\n    port: 8000\n    domain: a.example.org\n    "
    (before,) = parse_services(template + check, Path("services.yml"))
    (hint,) = deploy_wait.start_hints(before, 503)
    (after,) = parse_services(template + hint.partition("set ")[2], Path("services.yml"))
    assert (after.check, after.route_check) == (replace(before.check, start_period=300), before.route_check)
    assert not list(deploy_wait.start_hints(before, 500))


@pytest.mark.parametrize("kind", ["image", "command"])
@pytest.mark.parametrize("reason", ["exceeded its release_timeout", "exited with code 1"])
def test_release_timeout_of_a_container_names_the_entrypoint(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], kind: str, reason: str
) -> None:
    services = parse_services(f"services: {{web: {{{kind}: a, release: migrate}}}}", Path("services.yml"))
    failure = release_commands.FailedReleaseCommand("web", "w1", reason, "r1", 1)
    monkeypatch.setattr(release_commands, "fetch_failed_release_commands", lambda _: (failure,))
    release_commands.show_failed_release_commands(Mock(remotes={}), list(services))
    assert ("ENTRYPOINT" in capsys.readouterr().err) == (kind == "image" and "timeout" in reason)


def test_wait_explains_an_earlier_release_command_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    earlier = RunningRelease("w2", time.time() - 60, time.time() + 250, is_current=False)
    blocked = ServicesHealth((ServiceHealth("web", 1, (web(current=False),), running_release=earlier),))
    readings = [blocked] * 3 + [ServicesHealth((ServiceHealth("web", 1, (web(),)),))]
    monkeypatch.setattr(health_wait, "fetch_services_health", Mock(side_effect=readings))
    monkeypatch.setattr(health_wait, "POLL_INTERVAL", 0)
    wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"})
    messages = capsys.readouterr().err
    assert messages.count("web is waiting for an earlier release command on w2, which times out in about 4 min") == 1
    assert "inv host.exec w2 -- systemctl stop nexus-release-web.service" in messages


@pytest.mark.parametrize(("rollout_seconds", "message"), [(2, "watching it for 3 s"), (6, "")])
def test_watch_counts_from_the_first_healthy_instance(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], rollout_seconds: int, message: str
) -> None:
    record, clock = Rollout(revision="r2", state=RolloutState.UPDATING, previous=make_spec()), [0.0]

    def read(_: object) -> ServicesHealth:
        instances = (web(), web(current=clock[0] >= rollout_seconds))
        return ServicesHealth((ServiceHealth("web", 2, instances, rollout=record),))

    monkeypatch.setattr(health_wait, "fetch_services_health", read)
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(time, "sleep", lambda seconds: clock.append(clock.pop() + seconds))
    wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"}, updated={"web"})
    assert clock[0] == max(rollout_seconds, deploy_wait.WATCH_PERIOD)
    assert re.findall(r"watching.*", capsys.readouterr().err) == ([message] if message else [])


@pytest.mark.parametrize("fails", [False, True])
def test_work_during_the_watch_takes_no_extra_time_and_hides_no_failure(
    monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    clock, started_at = [0.0], []

    def read(_: object) -> ServicesHealth:
        state = RolloutState.FAILED if fails and clock[0] > 4 else RolloutState.UPDATING
        record = Rollout(revision="r2", state=state, previous=make_spec())
        return ServicesHealth((ServiceHealth("web", 2, (web(), web(current=clock[0] >= 2)), rollout=record),))

    def work(health: ServicesHealth, deadline: float) -> None:
        assert health.services[0].is_converged
        started_at.append(clock[0])
        time.sleep(deadline - clock[0])

    monkeypatch.setattr(health_wait, "fetch_services_health", read)
    monkeypatch.setattr(deploy_wait, "can_roll_back", lambda *_: False)
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    monkeypatch.setattr(time, "sleep", lambda seconds: clock.append(clock.pop() + seconds))
    with pytest.raises(Exit) if fails else nullcontext():
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, {"web"}, updated={"web"}, during_watch=work)
    assert started_at == [3.5]
    assert fails or clock[0] == deploy_wait.WATCH_PERIOD


@pytest.mark.parametrize("password_changes", [(), ("db",)])
def test_pruning_during_the_watch_neither_ends_the_wait_nor_delays_a_new_password(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, password_changes: tuple[str, ...]
) -> None:
    def wait_until_long_after_the_watch(*_: object, during_watch: Mock, **_options: object) -> None:
        during_watch(ServicesHealth(), 0.0)

    monkeypatch.setattr(waiting, "wait_for_services", wait_until_long_after_the_watch)
    monkeypatch.setattr(waiting, "prune", prune := Mock(side_effect=HostError("m1", "no leader")))
    session = Mock(cluster=replace(SIX_HOSTS, state=tmp_path))
    run = Run(session=session, deploy=Mock(), plan=MagicMock(), progress=Mock(), prunes_early=True)
    PrepareDatabases(password_changes=password_changes).apply(run)
    waiting.AwaitServices().apply(run)
    assert (prune.called, run.readings.read_at) == (not password_changes, 0.0)
