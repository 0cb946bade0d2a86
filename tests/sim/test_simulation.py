"""Check the guarantees by running the agents on simulated hosts, clocks and Consul servers under random faults."""

from __future__ import annotations

import math
import os
import time

import pytest

from . import batch, simulation
from .batch import Simulate, Totals

# The default run: two clusters of managers only, one with workers and a load balancer, and one with standby volumes.
SEEDS = (1, 2, 3, simulation.SHORT_STANDBY_SEED)


def test_invariants_hold(request: pytest.FixtureRequest, totals: Totals, simulate: Simulate) -> None:
    """No invariant is violated for `SEEDS`, or for consecutive seeds until the --sim-seconds or --hours limit."""
    if (seed := request.config.getoption("--seed", None)) is not None:
        with batch.interpreters(1) as pool:
            replayed = pool.submit(simulation.run_seed, seed).result()
        print(replayed.text())
        assert replayed.violations == []
        return
    hours = request.config.getoption("--hours", None)
    if seconds := math.inf if hours else request.config.getoption("--sim-seconds", None):
        runs = batch.run_batch(seconds, os.cpu_count() or 1)
    else:
        runs = (simulate(simulation.run_seed, seed) for seed in SEEDS)
    started = time.monotonic()
    for result in runs:
        totals.add(result)
        totals.elapsed = time.monotonic() - started
        assert not result.violations, batch.format_failure(result)
        if hours and totals.seconds >= hours * 3600:
            break
    assert totals.elections > totals.runs
    assert seconds or totals.takeovers, "SHORT_STANDBY_SEED no longer has a takeover"
    assert seconds or totals.acknowledged, "no write has passed the barrier"


def short_timeline(seed: int) -> str:
    return simulation.run(seed, workers=seed == 3, length=40.0, balancer=seed == 3).text()


@pytest.mark.slow
def test_seed_is_reproducible(simulate: Simulate) -> None:
    """A seed produces an identical timeline, regardless of earlier runs and in another process."""
    with batch.interpreters(1) as pool:
        texts = [
            {seed: simulate(short_timeline, seed) for seed in (3, 1)},
            {seed: pool.submit(short_timeline, seed).result(batch.RUN_TIMEOUT) for seed in (1, 3)},
        ]
    assert texts[0] == texts[1]
    assert texts[0][1] != texts[0][3]
    assert len(texts[0][3].splitlines()) > 50
