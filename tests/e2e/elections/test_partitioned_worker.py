"""Recovery from partitions of a worker."""

from __future__ import annotations

import time

import pytest

from tests.e2e.chaos.test_undo_timers import partition_host, problems
from tests.e2e.support.lab import Lab, eventually

DURATIONS = (10, 25)  # seconds: just after the worker declares the first node dead, and long after


@pytest.mark.parametrize("direction", ["in", "out", "both"])
def test_cluster_recovers_from_each_partition_of_a_worker(lab: Lab, direction: str) -> None:
    """The cluster is healthy after every partition. Ideally, the primary never changes.

    After 9 s without replies, the worker's Consul agent declares the other nodes dead, one at a time. A declaration that
    is sent just after the partition ends is accepted, and if it names the primary, Consul ends the primary's session. That
    depends on chance, so the number of elections is not asserted.
    """
    for duration in DURATIONS:
        partition_host(lab, direction, duration)
        time.sleep(12)  # an election may not happen, so allow time for gossip, the lock delay and the election
        eventually(lambda: bool(lab.status()["healthy"]), describe=lambda: problems(lab))
