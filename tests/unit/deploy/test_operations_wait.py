"""Tests for the wait at the end of a deploy, which fails if a ready instance crashes."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from invoke.exceptions import Exit

from fabfile.config.services.parser import parse_services
from fabfile.deploy import wait as deploy_wait
from fabfile.deploy.wait import wait_for_services
from fabfile.health import wait as health_wait
from fabfile.health.services import InstanceHealth, RecentRestarts, ServiceHealth, ServicesHealth
from nexus_agents.protocol.reports import InstanceState
from tests.support.samples.dashboard import SIX_HOSTS

SERVICES = parse_services('{"services": {"web": {"command": "a"}, "slow": {"command": "b"}}}', Path("services.yml"))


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
    wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES, names, [s for s in SERVICES if s.name == new])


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
        wait_for_services(Mock(cluster=SIX_HOSTS, remotes={}), SERVICES)
    output = capsys.readouterr().err
    assert "error: not all services are ready: web\n" in output
    assert "inv service.logs web\n" in output
    assert ("inv service.rollback web\n" in output) is suggests_rollback
