"""Tests for how `host.drain` waits for a host to become empty."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from fabfile.common.refusals import Refusal
from fabfile.health import wait as health_wait
from fabfile.health.maintenance import DrainedHost, RemainingService
from fabfile.health.services import ServicesHealth
from fabfile.operations.hosts import drain
from tests.support.refusals import refused

MOVING, STUCK = (
    RemainingService("web", "until it is ready on w2"),
    RemainingService("db", "its data is on this host", stuck=True),
)


def wait(
    monkeypatch: pytest.MonkeyPatch, states: dict[float, DrainedHost | None], primary: str | None = "m1"
) -> tuple[DrainedHost, float, list[str]]:
    """Run the wait with a fake clock. Return the final state, the elapsed seconds and the messages.

    `states` maps a time in seconds to the drain state that Consul reports from then on.
    """
    now, messages = [0.0], list[str]()

    def sleep(pause: float) -> None:
        now[0] += pause

    def health(_: object) -> ServicesHealth:
        state = states[max(since for since in states if since <= now[0])]
        return ServicesHealth(primary=primary, drained=(state,) if state else ())

    for module in (drain, health_wait):
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: now[0], sleep=sleep))
    monkeypatch.setattr(drain, "fetch_services_health", health)
    monkeypatch.setattr(drain, "undrain_host", lambda *_: messages.append("undrained"))
    return drain.wait_until_empty(Mock(), "w1", messages.append), now[0], messages


def test_drain_waits_while_services_are_moving(monkeypatch: pytest.MonkeyPatch) -> None:
    states = {
        0: DrainedHost("w1"),
        3: DrainedHost("w1", acknowledged=True, remaining=(MOVING,)),
        900: DrainedHost("w1", acknowledged=True),
    }
    final, elapsed, messages = wait(monkeypatch, states)  # type: ignore[arg-type]
    assert (final.is_empty, elapsed, messages) == (True, 900, ["web (until it is ready on w2)"])


def test_drain_does_not_wait_for_stuck_service(monkeypatch: pytest.MonkeyPatch) -> None:
    final, elapsed, _ = wait(monkeypatch, {0: DrainedHost("w1", acknowledged=True, remaining=(STUCK,))})
    assert final.remaining == (STUCK,)
    assert elapsed < 5


@pytest.mark.parametrize("primary", ["m1", None])
def test_unacknowledged_drain_is_refused(primary: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    with refused(Refusal.NO_PRIMARY, naming=primary or "w1"):
        wait(monkeypatch, {0: DrainedHost("w1")}, primary)


def test_drain_wait_is_refused_while_placement_is_paused(monkeypatch: pytest.MonkeyPatch) -> None:
    """No service would move."""
    health = ServicesHealth(drained=(DrainedHost("w1"),), paused={"all": "placement is paused until 12:00"})
    monkeypatch.setattr(drain, "fetch_services_health", lambda _: health)
    with refused(Refusal.PLACEMENT_PAUSED, naming="until 12:00") as caught:
        drain.wait_until_empty(Mock(), "w1", print)
    assert caught.value.hint.startswith("inv resume;")


def test_cancelled_drain_ends_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    with refused(Refusal.CONCURRENT_CHANGE):
        wait(monkeypatch, {0: DrainedHost("w1"), 5: None})
