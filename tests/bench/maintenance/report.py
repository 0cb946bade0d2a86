"""The operations that bench.maintenance measures, their target times, and its table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.bench.harness.report import format_number, table
from tests.bench.harness.stats import spread


@dataclass(frozen=True, slots=True)
class Operation:
    """An `inv` command, what it is applied to, and its target time in seconds, if it has one."""

    command: str
    subject: str
    target: float | None = None


@dataclass(frozen=True, slots=True)
class OperationRun:
    """One run: the duration of the whole command, and the requests sent meanwhile."""

    seconds: float
    failed: int
    sent: int


DRAIN = Operation("host.drain", "a worker", 10)
UNDRAIN = Operation("host.undrain", "the same worker")
REMOVE = Operation("host.remove", "a worker")
REMOVE_MANAGER = Operation("host.remove", "a manager")
ADD_MANAGER = Operation("host.add", "the same manager")
REPLACE = Operation("host.replace", "a worker, with another machine", 15)
REINSTALLED = Operation("host.replace", "a wiped manager, at the same address", 30)
RESTORE = Operation("snapshot.restore", "a running cluster", 60)
RESTORE_NEW = Operation("deploy, then snapshot.restore", "new managers, after all were wiped", 60)
_COLUMNS = ("command", "applied to", "s (min–max)", "target s", "failed of sent")

NOTES = """Times are for the whole command, as seen from the shell. A service with two instances receives 10 requests per
second through the load balancer, from 1 s before the command until 3 s after it.

- Each worker that is drained, removed or replaced runs an instance of that service, which first starts on another host.
- *a worker, with another machine*: replaced with the lab's spare node, then with the original node. Both runs count.
- *a wiped manager*: as if it had a new disk. The command starts once Consul has detected the failure.
- *snapshot.restore*: restores a snapshot that was just taken. The command ends when there is a primary again and all
  services are ready.
- *new managers*: the runbook's worst case. The time covers both commands. Services on the workers keep running.
- *failed*: no complete response with a status below 400 within 15 s. A target applies to the median.
"""


def results_table(runs: Mapping[Operation, Sequence[OperationRun]]) -> str:
    """Render a table with one row per operation."""
    rows = []
    for operation, results in runs.items():
        stats, limit = spread([r.seconds for r in results]), operation.target
        seconds = f"{format_number(stats.median)} ({format_number(stats.low)}–{format_number(stats.high)})"
        target = "" if limit is None else f"{limit:.0f}, {'met' if stats.median <= limit else 'MISSED'}"
        lost = f"{sum(r.failed for r in results)} of {sum(r.sent for r in results)}"
        rows.append([f"inv {operation.command}", operation.subject, seconds, target, lost])
    return table(_COLUMNS, rows)
