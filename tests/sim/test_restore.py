"""Simulation runs in which the operator restores a snapshot twice, in addition to the random faults."""

from __future__ import annotations

import pytest

from . import simulation
from .batch import Simulate
from .faults import Fault

SEEDS = range(4)


def faults(seed: int, kind: str) -> list[Fault]:
    """Return the seed's faults plus an early snapshot and two later restores of the given kind."""
    generated = [fault for fault in simulation.faults_for_seed(seed) if fault.kind != "stale-server"]
    planned = [Fault(20, "snapshot", "any"), Fault(90, kind, "any"), Fault(170, kind, "any")]
    return sorted([*generated, *planned], key=lambda f: f.at)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_restore_violates_no_invariant(seed: int, simulate: Simulate) -> None:
    """No epoch is reused, no stale assignment is applied, volumes stay in place, and all services recover."""
    result = simulate(simulation.run, seed, faults(seed, "restore-snapshot"))
    assert not result.violations, result.text()[-6000:]
    assert "restores a snapshot" in result.text()


@pytest.mark.slow
def test_raw_restore_under_running_orchestrators_violates_invariants(simulate: Simulate) -> None:
    """A raw restore reuses epochs and repeats jobs. That is why the command stops the orchestrators and merges keys."""
    seeds = sorted(SEEDS, key=lambda seed: seed != 2)  # seed 2 is known to expose it
    assert any(simulate(simulation.run, seed, faults(seed, "restore")).violations for seed in seeds)
