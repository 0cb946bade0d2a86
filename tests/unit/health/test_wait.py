"""Waiting for services to converge: timeouts, early failure and progress messages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.errors import HostError
from fabfile.health import wait
from fabfile.health.network import NetworkHealth
from fabfile.health.services import InstanceHealth, ServiceHealth, ServicesHealth
from fabfile.health.wait import wait_until_converged
from nexus_agents.protocol.reports import InstanceState, WaitReason
from tests.support.samples.database_health import database_health


def health(state: str) -> ServicesHealth:
    passing, waiting_reason = state == "running", "is waiting for w1, which has its data" if state == "away" else ""
    instance, releasing = (
        InstanceHealth(
            "w1", InstanceState.UNKNOWN if state in ("releasing", "away") else InstanceState(state), passing, True
        ),
        "w2" if state == "releasing" else "",
    )
    return ServicesHealth(
        (ServiceHealth("web", 1, (instance,), waiting_reason=waiting_reason, release_command_host=releasing),)
    )


def run_wait(
    monkeypatch: pytest.MonkeyPatch, states: Mapping[float, str | ServicesHealth], seconds: float = 60
) -> tuple[bool, float, list[str]]:
    """Wait on a fake clock and return the result, the elapsed seconds and the progress messages.

    `states` maps a time in seconds to the instance's state from then on.
    """
    now, messages = [0.0], list[str]()

    def sleep(pause: float) -> None:
        now[0] += pause

    monkeypatch.setattr(wait, "time", Mock(monotonic=lambda: now[0], sleep=sleep))

    def fetch(_: object) -> ServicesHealth:
        state = states[max(s for s in states if s <= now[0])]
        if state == "no leader":
            raise HostError("m1", "no cluster leader")
        return health(state) if isinstance(state, str) else state

    monkeypatch.setattr(wait, "fetch_services_health", fetch)
    session = Mock(path=Path())
    return wait_until_converged(session, None, seconds, messages.append, lambda _: True), now[0], messages


def test_image_pull_does_not_count_toward_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    converged, elapsed, messages = run_wait(monkeypatch, {0: "starting", 50: "pulling", 1000: "starting", 1055: "running"})
    assert (converged, elapsed) == (True, 1055)
    assert messages == ["web 0/1", "web 0/1 (pulling image on w1)", "web 0/1", "web 1/1"]


def test_long_progress_names_only_pending_services() -> None:
    services = [*health("running").services * 8, ServiceHealth("db", 1, health("starting").services[0].instances)]
    assert wait._summarize_progress(services) == "8 of 9 ready, db 0/1"


def test_progress_omits_dependencies_that_are_ready() -> None:
    services = [*health("running").services, ServiceHealth("queue", 1, (), awaits=("web", "db"))]
    assert wait._summarize_progress(services) == "web 1/1, queue 0/1 (waiting for db)"


def test_progress_shows_pulled_layers() -> None:
    web = ServiceHealth(
        "web",
        2,
        (
            InstanceHealth("w1", InstanceState.PULLING, False, True, layers=(3, 7)),
            InstanceHealth("w2", InstanceState.PULLING, False, True, "pulling r.test:5000/web:2"),
        ),
    )
    assert wait._describe_progress(web) == "web 0/2 (pulling image on w1 (3 of 7 layers), w2)"


def test_release_command_does_not_count_toward_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker enforces its own timeout on the command."""
    converged, elapsed, messages = run_wait(monkeypatch, {0: "releasing", 1000: "starting", 1055: "running"})
    assert (converged, elapsed) == (True, 1055)
    assert messages[0] == "web 0/1 (release command running on w2)"


def test_instance_that_never_starts_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    converged, elapsed, _ = run_wait(monkeypatch, {0: "pulling", 1000: "starting"})
    assert (converged, round(elapsed)) == (False, 1060)


@pytest.mark.parametrize("state", ["looping", "pull-failed", "waiting", "away"])
def test_stuck_instance_ends_wait_early(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    converged, elapsed, _ = run_wait(monkeypatch, {0: "starting", 10: state})
    assert not converged
    assert elapsed < 17


def test_wait_tolerates_election_but_not_lasting_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    converged, elapsed, _ = run_wait(monkeypatch, {0: "starting", 5: "no leader", 15: "starting", 20: "running"})
    assert (converged, elapsed) == (True, 20)
    with pytest.raises(HostError, match="no cluster leader"):
        run_wait(monkeypatch, {0: "starting", 5: "no leader"})


def test_abandoned_version_ends_wait_with_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    """No instance is crashing any more, and the instance count looks healthy."""
    web = ServiceHealth(
        "web", 1, (InstanceHealth("w1", InstanceState.RUNNING, True, False),), (("w2", "No module named 'x'"),)
    )
    monkeypatch.setitem(globals(), "health", lambda _: ServicesHealth((web,)))
    converged, elapsed, messages = run_wait(monkeypatch, {0: ""})
    assert (converged, elapsed < 10) == (False, True)
    assert messages == [
        "web 0/1 updated",
        "web on w2: No module named 'x'",
        "web: the previous version is still running on w1",
    ]


def test_instance_waiting_for_volume_in_use_is_not_stuck() -> None:
    """A renamed service waits for the volume until the old service has stopped."""
    reasons = (WaitReason.VOLUME_IN_USE, WaitReason.MISSING_INPUT)
    waiting = [InstanceHealth("w1", InstanceState.WAITING, False, True, wait_reason=reason) for reason in reasons]
    assert [instance.stuck for instance in waiting] == [False, True]


@pytest.mark.parametrize(
    ("ready", "converges"), [([0, 1, 2, 3, 4], True), ([0, 1, 0, 1, 4], False)], ids=["slow", "flapping"]
)
def test_timeout_restarts_when_another_instance_becomes_ready(
    monkeypatch: pytest.MonkeyPatch, ready: list[int], converges: bool
) -> None:
    """The readings are 50 s apart, and the timeout is 60 s."""
    now = [0]

    def sleep(_: float) -> None:
        now[0] += 50

    def fetch(_: object) -> ServicesHealth:
        instances = tuple(InstanceHealth(f"w{n}", InstanceState.RUNNING, n < ready[now[0] // 50], True) for n in range(4))
        return ServicesHealth((ServiceHealth("web", 4, instances),))

    monkeypatch.setattr(wait, "time", Mock(monotonic=lambda: now[0], sleep=sleep))
    monkeypatch.setattr(wait, "fetch_services_health", fetch)
    assert wait_until_converged(Mock(), None, 60, lambda _: None, lambda _: True) is converges


def test_failing_check_is_shown_while_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    def reading(output: str) -> ServicesHealth:
        instance = InstanceHealth("w1", InstanceState.RUNNING, not output, True, check_output=output)
        return ServicesHealth((ServiceHealth("web", 1, (instance,)),))

    monkeypatch.setitem(globals(), "health", reading)
    assert run_wait(monkeypatch, {0: "refused", 3: ""})[2] == ["web 0/1", "web 1/1"]
    assert run_wait(monkeypatch, {0: "refused", 6: "brief", 7: "refused", 25: "503", 55: ""})[2] == [
        "web 0/1",
        "web on w1 is not healthy yet: refused",
        "web on w1 is not healthy yet: 503",
        "web 1/1",
    ]


LACKS_VERSION = InstanceHealth("w1", InstanceState.WAITING, False, True, wait_reason=WaitReason.MISSING_VERSION)


@pytest.mark.parametrize(
    "service",
    [
        ServiceHealth("web", 1, (LACKS_VERSION,)),
        ServiceHealth("web", 1, (), waiting_reason="no source", release_command_host="w1"),
    ],
    ids=["instance", "release command"],
)
@pytest.mark.parametrize(("host", "seconds", "converges"), [("w1", 300, True), ("w2", 300, False), ("w1", 2000, False)])
def test_fetch_of_the_version_is_awaited_but_not_forever(
    monkeypatch: pytest.MonkeyPatch, service: ServiceHealth, host: str, seconds: float, converges: bool
) -> None:
    fetching, fetched = ServicesHealth((service,), fetching=frozenset({host})), ServicesHealth((service,))
    assert run_wait(monkeypatch, {0: fetching, seconds: fetched, seconds + 30: "running"})[0] is converges


def test_progress_counts_no_instances_of_a_static_site() -> None:
    assert wait._describe_progress(ServiceHealth("site", 0, (), is_static=True)) == "site (static)"


def wait_for_database(monkeypatch: pytest.MonkeyPatch, states: Mapping[float, str]) -> tuple[bool, float, list[str]]:
    monkeypatch.setattr(wait, "POLL_INTERVAL", 4)
    return run_wait(monkeypatch, {at: replace(database_health(s), network=NetworkHealth()) for at, s in states.items()})


def test_waiting_members_are_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    states = {0.0: "waiting waiting waiting", 500: "ready ready waiting", 1000: "ready ready ready"}
    converged, elapsed, messages = wait_for_database(monkeypatch, states)
    assert converged
    assert elapsed >= 1000
    assert [message.split()[0] for message in messages if "copying the data" in message] == ["db-1", "db-2", "db-3"]


def test_members_update_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    states = {0.0: "waiting old old", 200: "ready waiting old", 400: "ready ready waiting", 600: "ready ready ready"}
    assert wait_for_database(monkeypatch, states)[0]


def test_member_that_reports_nothing_new_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    converged, elapsed, _ = wait_for_database(monkeypatch, {0: "ready ready waiting"})
    assert not converged
    assert elapsed > wait.MEMBER_TIMEOUT


@pytest.mark.parametrize("state", ["dead", "vacant", "drained"])
def test_member_without_a_host_is_not_awaited(monkeypatch: pytest.MonkeyPatch, state: str) -> None:
    assert wait_for_database(monkeypatch, {0: f"ready waiting {state}", 300: f"ready ready {state}"})[0]


@pytest.mark.parametrize(
    ("states", "cause"),
    [("looping waiting waiting", "exit code 1"), ("waiting dead vacant", "db-2 (host-down)")],
)
def test_blocked_database_ends_the_wait_with_the_cause(monkeypatch: pytest.MonkeyPatch, states: str, cause: str) -> None:
    converged, elapsed, messages = wait_for_database(monkeypatch, {0: states})
    assert (converged, elapsed < 17) == (False, True)
    assert any(cause in message for message in messages)


def test_waiting_for_a_database_includes_its_members() -> None:
    assert [s.name for s in wait.awaited_services(database_health("ready waiting dead"), {"db"})] == ["db", "db-1", "db-2"]
    assert wait.awaited_services(database_health(), {"web"}) == []
