"""Execute many simulation runs in parallel."""

from __future__ import annotations

import ctypes
import itertools
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from typing import Any

from fabfile.common.resources import RESOURCES_DIR
from tests.support.platforms import IS_LINUX

from . import simulation
from .simulation import RunResult

MIN_RUNS = 6  # however slow the machine is
RUN_TIMEOUT = 300.0  # seconds; a run takes up to ten, so exceeding this means an infinite loop in the agents
_PR_SET_PDEATHSIG = 1  # from <linux/prctl.h>

Simulate = Callable[..., Any]  # the `simulate` fixture


@dataclass(slots=True)
class Totals:
    """Statistics summed over simulation runs."""

    runs: int = 0
    seconds: float = 0.0  # simulated
    elapsed: float = 0.0  # wall-clock seconds
    elections: int = 0
    takeovers: int = 0
    acknowledged: int = 0  # writes to standby volumes
    faults: int = 0
    writes: int = 0

    def add(self, result: RunResult) -> None:
        self.runs += 1
        self.seconds += result.seconds
        self.elections += result.elections
        self.takeovers += result.takeovers
        self.acknowledged += result.acknowledged
        self.faults += result.injected
        self.writes += result.writes

    def __str__(self) -> str:
        speed = f", {self.seconds / self.elapsed:.0f}x real time" if self.elapsed else ""
        return (
            f"{self.seconds / 3600:.1f} hours in {self.runs} runs{speed}; {self.elections} elections, "
            f"{self.takeovers} takeovers, {self.writes} writes, {self.faults} faults"
        )


@contextmanager
def interpreters(processes: int) -> Iterator[ProcessPoolExecutor]:
    """Start a process pool with hash randomization off. Otherwise set order varies and a seed is not reproducible."""
    previous = os.environ.get("PYTHONHASHSEED")
    os.environ["PYTHONHASHSEED"] = "0"
    try:
        pool = ProcessPoolExecutor(processes, get_context("spawn"), _end_with_parent)
        try:
            yield pool
        finally:
            workers = list(pool._processes.values())
            pool.shutdown(wait=False, cancel_futures=True)
            for worker in workers:
                worker.kill()  # a worker stuck in an endless run would block the exit
    finally:
        if previous is None:
            del os.environ["PYTHONHASHSEED"]
        else:
            os.environ["PYTHONHASHSEED"] = previous


def _end_with_parent() -> None:
    """Have the kernel kill this worker when the test process dies."""
    if IS_LINUX:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def run_batch(seconds: float, processes: int) -> Iterator[RunResult]:
    """Run the seeds of `_seeds` for `seconds` of wall-clock time. Only failed runs include their timeline."""
    deadline, seeds = time.monotonic() + seconds, _seeds()
    with interpreters(processes) as pool:
        running = {pool.submit(_run_and_trim, next(seeds)) for _ in range(max(MIN_RUNS, 2 * processes))}
        while running:
            done, running = wait(running, RUN_TIMEOUT, FIRST_COMPLETED)
            assert done, f"no simulation run finished in {RUN_TIMEOUT:.0f} s"
            if time.monotonic() < deadline:
                running |= {pool.submit(_run_and_trim, next(seeds)) for _ in done}
            yield from (future.result() for future in done)


def _seeds() -> Iterator[int]:
    """Yield 0, 1, 2, ..., and after every third one the next seed with standby volumes."""
    for seed in itertools.count():
        yield seed
        if seed % 3 == 2:
            yield simulation.STANDBY_SEEDS + seed // 3


def _run_and_trim(seed: int) -> RunResult:
    result = simulation.run_seed(seed)
    if not result.violations:
        result.timeline, result.faults = [], ()
    return result


def git_commit() -> str:
    """Return the commit under test, which is needed to replay a failure."""
    argv = ["git", "describe", "--always", "--dirty"]
    result = subprocess.run(argv, cwd=RESOURCES_DIR, capture_output=True, text=True, check=False)
    return result.stdout.strip() or "unknown"


def format_failure(result: RunResult) -> str:
    """Format a failed run: the replay command, the violations, the faults and the end of the timeline."""
    faults = "\n".join(f"  {f!r}," for f in result.faults)
    violations = "\n".join(f"{invariant}: {message}" for invariant, message in result.violations)
    head = f"seed {result.seed} at commit {git_commit()}; to replay it: ./inv test --seed {result.seed}"
    return "\n".join((head, violations, "faults:", faults, *result.text().splitlines()[-60:]))
