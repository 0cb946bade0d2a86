"""Mutation tests: the simulation detects each deliberate bug within a few runs."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor

import pytest

from fabfile.health.guarantees import GUARANTEES

from . import batch, simulation
from .batch import Simulate
from .invariants import CHECKERS
from .mutants import MUTANTS, Mutant, apply_mutant
from .simulation import RunResult

MAX_RUNS = 12
# The seed known to expose each mutant (default: 0). It is tried first; an outdated entry only makes the test slower.
FIRST_SEED = {
    "fence checks only the session": 1,
    "lost session is not recreated": 2,
    "30-second lease": 1,
    "assignment epoch is not checked": 2,
    "worker does not store its assignments": 2,
    "last good input is not saved": 2,
    "Caddy restart is not detected": 2,
}


# One mutant for each distinct run with handwritten faults.
SCHEDULES = {(m.faults, m.workers, m.balancer, m.pairs, FIRST_SEED.get(m.name, 0)): m for m in MUTANTS if m.faults}


def run_for(mutant: Mutant, seed: int) -> RunResult:
    """Execute a run with the cluster and the faults that the mutant needs."""
    return simulation.run(seed, mutant.faults or None, workers=mutant.workers, balancer=mutant.balancer, pairs=mutant.pairs)


def first_failing_run(mutant: Mutant) -> RunResult | None:
    """Return the first run that violates an invariant with the mutant applied, or None."""
    seeds = sorted(range(MAX_RUNS), key=lambda seed: seed != FIRST_SEED.get(mutant.name, 0))
    with apply_mutant(mutant):
        for seed in seeds:
            result = run_for(mutant, seed)
            if result.violations:
                return result
    return None


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda m: m.name)
def test_mutant_is_detected(mutant: Mutant, interpreter: ProcessPoolExecutor) -> None:
    """One of the first runs violates an invariant that the mutant is expected to violate."""
    result = interpreter.submit(first_failing_run, mutant).result(batch.RUN_TIMEOUT)
    assert result is not None, "no run detected the mutant"
    assert result.violations[0][0] in mutant.invariants, f"{result.violations}\n{result.text()}"


@pytest.mark.slow
@pytest.mark.parametrize("mutant", SCHEDULES.values(), ids=lambda m: m.name)
def test_mutant_fault_schedule_passes_without_mutant(mutant: Mutant, simulate: Simulate) -> None:
    """The violation is caused by the mutant, not by its handwritten faults."""
    seed = FIRST_SEED.get(mutant.name, 0)
    assert simulate(run_for, mutant, seed).violations == []


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda m: m.name)
def test_mutant_applies(mutant: Mutant) -> None:
    """The source text that the mutant replaces still exists."""
    with apply_mutant(mutant):
        pass


def test_every_guarantee_lists_its_checkers_and_mutants() -> None:
    """Each guarantee names exactly its checkers and the mutants that violate it, and has at least one mutant."""
    assert {p.id: p.invariants for p in GUARANTEES.values()} == {
        guarantee_id: tuple(dict.fromkeys(checker.__name__ for _, checker in checkers))
        for guarantee_id, checkers in CHECKERS.items()
    }
    for guarantee in GUARANTEES.values():
        assert sorted(guarantee.mutants) == sorted(m.name for m in MUTANTS if guarantee.id in m.invariants) != [], (
            guarantee.id
        )
