"""The timing of `Attempts`, on a fake clock."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from fabfile.common import polling
from fabfile.common.polling import Attempts


@pytest.fixture
def elapsed(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Replace the clock with the sum of the returned list, to which each sleep is appended."""
    periods = list[float]()
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: 1000 + sum(periods), sleep=periods.append))
    return periods


def test_last_attempt_follows_the_deadline_and_no_sleep_follows_it(elapsed: list[float]) -> None:
    assert list(Attempts(5, 2)) == [0, 2, 4, 6]
    assert elapsed == [2, 2, 2]


def test_immediate_success_does_not_sleep(elapsed: list[float]) -> None:
    assert any(True for _ in Attempts(5, 2))
    assert elapsed == []


@pytest.mark.parametrize("timeout", [0, 5])
def test_duration_of_an_attempt_counts(elapsed: list[float], timeout: float) -> None:
    for _ in Attempts(timeout, 2):
        elapsed.append(6)
    assert elapsed == [6]


@pytest.mark.parametrize(
    ("states", "last_attempt"),
    [("a" * 99, 3), ("aab" + "b" * 99, 5), ("ab" * 99, 4), (range(99), 2 * polling.MAX_TIMEOUTS + 1)],
    ids=["no progress", "one new state", "alternating", "endless"],
)
@pytest.mark.usefixtures("elapsed")
def test_new_state_restarts_the_timeout(states: str | range, last_attempt: float) -> None:
    attempts, started_at = Attempts(2, 1), []
    for waited, state in zip(attempts, states, strict=False):
        started_at.append(waited)
        attempts.observe(state)
    assert started_at[-1] == last_attempt
