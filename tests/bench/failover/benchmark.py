"""Inject each kind of fault under constant load and measure how quickly the cluster recovers."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

from fabfile.chaos.runner.load import LoadGenerator, LoadTarget
from fabfile.common.errors import NexusError
from fabfile.config.model.cluster import Cluster
from tests.bench.failover import results as failover_results
from tests.bench.failover.expectations import LEADER, MAIN, SCENARIOS
from tests.bench.failover.primary_scenarios import FAULTS, handover, move_primary, takeover
from tests.bench.failover.results import COMMAND, Run, ScenarioResult, format_seconds
from tests.bench.failover.scenarios import (
    Measurement,
    Scenario,
    hang_service,
    kill_consul,
    kill_service,
    managers_off,
    wait_until_spread,
    worker_off,
)
from tests.bench.harness import document, machine
from tests.bench.harness.measure import Progress
from tests.bench.lab.cluster import LabCluster

HELLO = LoadTarget("127.0.7.6", "hello.lab.test")
RATE = 20.0  # requests per second
LEAD = 1.0  # seconds of load before the fault
STEADY_BEFORE, STEADY_AFTER = 240.0, 180.0  # seconds to wait for a steady state before and after a run
Prepare = Callable[[LabCluster], None]

NOTES = """Each run waits for a steady state (`inv status` healthy, all services ready, every Consul server caught up),
starts the load, injects the fault, reverts it, and waits for a steady state again. The load is 20 GET requests per second
through the load balancer, each on a new TLS connection, from 1 s before the fault until the final steady state. A request
fails unless it gets a complete response with a status below 400 within 15 s.

- Times use the operator's monotonic clock, from just before the fault is injected (`docker kill` of a host alone takes a
  fraction of a second) until a response shows the effect. The benchmark polls every few hundredths of a second, over an
  open SSH connection to a manager that is not the target (the first manager, if all are stopped). "never" means not
  within the timeout, which is usually a minute or more.
- *passing again*: a new process responds, and its check passes. A hung instance may be replaced on another host, and the
  requests that it had accepted fail. *a standby acts*: the lock is held in a newer epoch; one transaction acquires it and
  performs the first action. *rescheduled*: all services are ready, with no instance on the dead host. *no duplicate
  left*: the host has reported since it booted and runs only its assignments.
- After each fault of the primary, the recorded history of fenced actions is checked. The row FAILs on two lock holders,
  an action from an older epoch, or an action after the next election. An orchestrator that is frozen for 12 s resumes;
  a 30 s freeze is ended early by systemd's watchdog (15 s).
- The primary's host is the Raft leader only where the row says so. "partitioned": all packets between it and the other
  managers are dropped for at least 15 s, while workers and SSH can still reach it.
- "original design": the description that this project started from, an `install.sh` run manually on each machine.
- The guarantees for a partition, for `inv host.promote` and for recovery within 60 s after all managers were stopped are
  additions to that design. Zero failed requests are guaranteed only when a worker host dies; otherwise they are just
  counted. "target met": the median is within the target, and no run exceeds the guarantee.
"""


def _scenarios() -> Mapping[str, tuple[Prepare, Scenario]]:
    """Map each scenario's name to its preparation, which runs before the load starts, and the scenario itself."""
    unprepared: dict[str, Scenario] = {
        "kill-service": kill_service,
        "hang-service": hang_service,
        "promote": handover,
        "kill-consul": kill_consul,
        "managers-off": managers_off,
    }
    scenarios: dict[str, tuple[Prepare, Scenario]] = {name: (lambda _: None, run) for name, run in unprepared.items()}
    scenarios["worker-off"] = (wait_until_spread, worker_off)
    for name, fault in FAULTS.items():
        scenarios[name] = (partial(move_primary, to_leader=False), takeover(fault))
        scenarios[name + LEADER] = (partial(move_primary, to_leader=True), takeover(fault))
    return {name: scenarios[name] for name in SCENARIOS}


def measure(
    cluster: Cluster, names: Sequence[str], count: int, path: Path, progress: Progress
) -> tuple[list[str], list[str]]:
    """Run each named scenario `count` times, and write its result to the document at `path` as soon as it finishes.

    Returns:
        The Markdown tables, and the descriptions of the rows that FAIL.

    Raises:
        NexusError: The lab is not running or did not return to a steady state. Earlier results are already written.
    """
    results = failover_results.load(path.read_text(encoding="utf-8") if path.exists() else "")
    with closing(LabCluster(cluster)) as lab:
        lab.check_services()
        progress(f"{COMMAND}: waiting for a steady state")
        lab.wait_until_steady(STEADY_BEFORE)
        version = _release(lab.watcher().version())
        scenarios = _scenarios()
        for name in names:
            progress(f"{COMMAND}: {name}, Consul {version}")
            runs, error = _run_all(lab, *scenarios[name], count, progress)
            results = failover_results.merge(results, ScenarioResult(version, name, machine.size(), tuple(runs)))
            document.write_section(COMMAND, _section(results), path)
            if error:
                raise error
    tables = [failover_results.version_table(results, version), failover_results.versions_table(results)]
    return [table for table in tables if table], failover_results.failing(results, version, names)


def _release(version: str) -> str:
    """Extract `1.8.7` from `1.8.7+dfsg1`."""
    numbers = re.match(r"\d+(\.\d+)*", version)
    return numbers[0] if numbers else version


def _section(results: Sequence[ScenarioResult]) -> list[str]:
    tables = [failover_results.version_table(results, version) for version in dict.fromkeys(r.version for r in results)]
    parts = [failover_results.versions_table(results), *tables, NOTES, failover_results.dump(results)]
    return [part for part in parts if part]


def _run_all(
    lab: LabCluster, prepare: Prepare, scenario: Scenario, count: int, progress: Progress
) -> tuple[list[Run], NexusError | None]:
    """Return the runs, and the error if the cluster did not reach a steady state. That attempt counts as a failed run."""
    runs: list[Run] = []
    for number in range(1, count + 1):
        try:
            lab.wait_until_steady(STEADY_BEFORE)
        except NexusError as error:
            return [*runs, Run({}, faults=(error.message,))], error
        runs.append(_run(lab, prepare, scenario))
        progress(f"  run {number}/{count}  {summary(runs[-1])}")
    return runs, None


def _run(lab: LabCluster, prepare: Prepare, scenario: Scenario) -> Run:
    """Run a scenario once. An abort, or a failure to return to a steady state, is recorded in the result."""
    measurement, errors = Measurement({}), list[str]()
    load = LoadGenerator(HELLO, RATE)
    try:
        prepare(lab)
        with load:
            time.sleep(LEAD)
            measurement = scenario(lab)
            lab.wait_until_steady(STEADY_AFTER)
        errors = [*measurement.errors, *measurement.late_errors()]
    except NexusError as error:
        errors = [*measurement.errors, str(error).splitlines()[0]]
    return Run(measurement.seconds, len(load.failed()), len(load.samples), tuple(errors))


def summary(run: Run) -> str:
    """Format a run and its errors: `0.61 s, noticed 0.05 s; 0 of 240 requests failed`."""
    times = [
        f"{metric} {_seconds(value)}".strip()
        for metric, value in sorted(run.seconds.items(), key=lambda item: item[0] != MAIN)
    ]
    measured = f"{', '.join(times) or 'not measured'}; {run.failed} of {run.sent} requests failed"
    return "; ".join([measured, *run.faults])


def _seconds(value: float | None) -> str:
    return "never" if value is None else f"{format_seconds(value)} s"
