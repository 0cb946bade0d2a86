"""Execute one simulation run and collect invariant violations."""

from __future__ import annotations

import gc
import random
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nexus_agents.protocol.leadership import EventKind

from . import nemesis
from .cluster import Cluster
from .faults import Fault
from .invariants import CHECKERS, History
from .services import BALANCER, FITTING, TIGHT, TOO_LARGE, Pair, non_managers

FAULT_PHASE_DURATION = 240.0  # seconds with faults
SHORT_SEED, SHORT_DURATION = 3, 60.0  # the default test tier runs this seed, so it has fewer seconds with faults
STANDBY_SEEDS = 1_000_000  # the first seed of the runs with standby volumes
SHORT_STANDBY_SEED, SHORT_STANDBY_DURATION = 1_000_012, 70.0  # also in the default tier; it has a takeover
RECOVERY_DURATION = 62.0  # seconds after the last fault
UPGRADE_AT = 16.0  # seconds after the last fault, in runs with a load balancer
DRAIN_AT, DRAIN_DURATION = 30.0, 12.0  # seconds after the last fault, and duration, in runs with workers
TEMP_ROOT = "/dev/shm" if Path("/dev/shm").is_dir() else None


@dataclass(slots=True)
class RunResult:
    """The result of a run. `violations` holds (invariant ID, message) pairs, which also appear in the timeline."""

    seed: int
    faults: Sequence[Fault]
    seconds: float = 0.0
    injected: int = 0
    elections: int = 0
    writes: int = 0
    takeovers: int = 0
    acknowledged: int = 0
    steps: int = 0
    violations: list[tuple[str, str]] = field(default_factory=list)
    timeline: list[tuple[float, str, str]] = field(default_factory=list)

    def text(self) -> str:
        """Format the timeline, one event per line."""
        return "\n".join(f"{at:9.3f}  {source:<16} {text}" for at, source, text in self.timeline)


@contextmanager
def _temp_dir() -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="nexus-sim-", dir=TEMP_ROOT))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def faults_for_seed(
    seed: int, workers: bool = True, length: float = FAULT_PHASE_DURATION, balancer: bool = False
) -> list[Fault]:
    return nemesis.generate_faults(random.Random(f"faults of {seed}"), length, non_managers(workers, balancer))


def run_seed(seed: int) -> RunResult:
    """Execute the run for a seed, which also selects the cluster's shape.

    Every third run has workers, and every twelfth also has a load balancer, which makes it about 50% slower. The other
    runs test only the lock and are more than twice as fast. The runs from STANDBY_SEEDS on have standby volumes.
    """
    if seed >= STANDBY_SEEDS:
        length = SHORT_STANDBY_DURATION if seed == SHORT_STANDBY_SEED else FAULT_PHASE_DURATION
        faults = nemesis.generate_standby_faults(random.Random(f"faults of {seed}"), length)
        return run(seed, faults, pairs=(FITTING, TIGHT, FITTING, TOO_LARGE)[seed % 4])
    length = SHORT_DURATION if seed == SHORT_SEED else FAULT_PHASE_DURATION
    return run(seed, workers=seed % 3 == 0, length=length, balancer=seed % 12 == 3)


def run(
    seed: int,
    faults: Sequence[Fault] | None = None,
    workers: bool = True,
    length: float = FAULT_PHASE_DURATION,
    balancer: bool = False,
    pairs: Sequence[Pair] = (),
) -> RunResult:
    """Execute one run. If `faults` is given, it replaces the schedule generated from the seed."""
    faults = faults_for_seed(seed, workers, length, balancer) if faults is None else faults
    result = RunResult(seed, faults)
    checkers: dict[str, list[tuple[str, Any]]] = {}
    for invariant, entries in CHECKERS.items():
        for event, checker in entries:
            checkers.setdefault(event, []).append((invariant, checker))

    def observe(event: str, detail: Any) -> None:
        for invariant, checker in checkers.get(event, ()):
            if (message := checker(history, detail)) is not None:
                result.violations.append((invariant, message))
                cluster.log("VIOLATION", f"{invariant}: {message}")

    gc.disable()  # a run allocates many small objects but almost no reference cycles
    with _temp_dir() as directory:
        cluster = Cluster(seed, directory, workers, observe, balancer=balancer, pairs=pairs)
        history = History(cluster)
        try:
            _simulate(cluster, history, faults, result, length)
            if not result.violations:
                observe("end", None)
        finally:
            cluster.scheduler.stop_all(cluster.machines())
            gc.enable()
    result.seconds, result.steps, result.timeline = cluster.scheduler.now, cluster.scheduler.steps, cluster.timeline
    result.injected, result.writes = cluster.faults, len(history.writes)
    result.elections = sum(a["kind"] == "elected" for a in history.writes)
    result.takeovers = sum(a["kind"] == EventKind.PROMOTED for a in history.writes)
    result.acknowledged = sum(map(len, cluster.acknowledged.values()))
    for at, process, error in cluster.scheduler.crashes:
        result.violations.append(("P0", f"{process} crashed at {at:.3f}: {error!r}"))
    return result


def _simulate(cluster: Cluster, history: History, faults: Sequence[Fault], result: RunResult, length: float) -> None:
    scheduler = cluster.scheduler
    last = max((f.at + f.duration for f in faults), default=10.0)
    for fault in faults:
        scheduler.after(fault.at, lambda f=fault: nemesis.inject(cluster, f))  # type: ignore[misc]
    at = 15.0
    while at < last:
        scheduler.after(at, cluster.operator.publish)
        at += scheduler.rng.uniform(10.0, 60.0)
    while scheduler.now < last and not result.violations:
        scheduler.run(min(last, scheduler.now + 5.0))
    cluster.traps.clear()
    cluster.network.response_loss_rate = 0.0
    history.faults_end_at = max(scheduler.now, last, *(p.paused_until for h in cluster.hosts.values() for p in h.processes))
    cluster.log("recovery", "the last fault has ended")
    if BALANCER in cluster.hosts:  # an undisturbed upgrade, during which no request may reach a stopped instance
        scheduler.after(history.faults_end_at - scheduler.now + UPGRADE_AT, cluster.operator.publish)
    if workers := [host for host in cluster.hosts.values() if "worker" in host.agents]:
        scheduler.after(
            history.faults_end_at - scheduler.now + DRAIN_AT,
            lambda: cluster.operator.drain(max(workers, key=lambda host: ("job" in host.units, host.name)), DRAIN_DURATION),
        )
    while scheduler.now < history.faults_end_at + RECOVERY_DURATION and not result.violations:
        scheduler.run(scheduler.now + 5.0)
