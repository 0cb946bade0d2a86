"""Tests that the waits around a reboot time out on lack of progress, not on total duration."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import cycle
from types import SimpleNamespace
from typing import Any

import pytest

from fabfile.common import polling
from fabfile.common.errors import NexusError
from fabfile.operations.hosts.maintenance import rolling

pytestmark = pytest.mark.parametrize("wait", ["spare capacity", "host ready"])
SECONDS_PER_POLL = 100.0


def run_wait(wait: str, states: Iterable[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the wait with a fake clock. Each poll observes the next state; an empty one means ready."""
    remaining, sleeps = iter(states), []
    clock = SimpleNamespace(monotonic=lambda: len(sleeps) * SECONDS_PER_POLL, sleep=sleeps.append)
    monkeypatch.setattr(polling, "time", clock)
    monkeypatch.setattr(rolling, "fetch_blockers", lambda *_: (tuple(next(remaining).split()), ()))
    monkeypatch.setattr(rolling, "_not_ready_reason", lambda *_: next(remaining))
    stub: Any = SimpleNamespace(host=SimpleNamespace(name="w1"), report=print)
    if wait == "spare capacity":
        rolling.wait_for_spare_capacity(stub, "", {})
    else:
        rolling.wait_for_host_ready(stub, stub, stub)


def test_slow_host_that_makes_progress_does_not_time_out(wait: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run_wait(wait, ["a b c d", "b c d", "c d", "d", ""], monkeypatch)


def test_flapping_host_times_out(wait: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NexusError):
        run_wait(wait, cycle(["a b", "b"]), monkeypatch)
