"""A fake clock for the alert agent, so that tests step through minutes of its work without waiting."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from nexus_agents.alerts import agent, dispatcher, evaluator, host_facts
from tests.support.local_servers import TIMEOUT

STEP = 0.1  # seconds


class Clock:
    """Replaces the agent's monotonic and wall clocks. It advances only when a test advances it."""

    def __init__(self) -> None:
        self._steps, self._start = 0, time.time()

    def now(self) -> float:
        return self._start + self._steps * STEP

    def advance(self, seconds: float) -> None:
        self._steps += round(seconds / STEP)

    def run(self, seconds: float, tick: Callable[[], object]) -> None:
        """Call `tick` once per step for `seconds`."""
        for _ in range(round(seconds / STEP)):
            tick()
            self.advance(STEP)

    def until(self, condition: Callable[[], object], tick: Callable[[], object]) -> None:
        """Call `tick` once per step until `condition` is true. Fail after `TIMEOUT` seconds on this clock."""
        deadline = self.now() + TIMEOUT
        while not condition():
            assert self.now() < deadline, f"condition not met within {TIMEOUT:g} s"
            self.run(STEP, tick)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    fake = Clock()
    for module in (agent, dispatcher, evaluator):
        monkeypatch.setattr(module, "now", fake.now)
    for module in (agent, dispatcher, evaluator, host_facts):
        monkeypatch.setattr(module, "wall_time", fake.now)
    return fake
