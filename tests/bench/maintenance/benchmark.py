"""Measure how long host maintenance and snapshot restores take, and how many requests fail meanwhile."""

from __future__ import annotations

from collections.abc import Callable

from fabfile.common.errors import NexusError, RefusedError
from fabfile.common.formatting import pluralize
from fabfile.common.refusals import Refusal
from fabfile.config.model.cluster import Cluster, Host
from fabfile.lab.compose import SPARE
from tests.bench.harness import machine
from tests.bench.harness.measure import Progress
from tests.bench.harness.tools import WORK
from tests.bench.maintenance.lab import ADDRESSES, EXTRA_WORKER, MaintenanceLab, check_services_unknown, host_key_options
from tests.bench.maintenance.report import (
    ADD_MANAGER,
    DRAIN,
    NOTES,
    REINSTALLED,
    REMOVE,
    REMOVE_MANAGER,
    REPLACE,
    RESTORE,
    RESTORE_NEW,
    UNDRAIN,
    Operation,
    OperationRun,
    results_table,
)


def require_spare(cluster: Cluster) -> None:
    """Raise RefusedError if the spare node is already part of the cluster."""
    if taken := next((h.name for h in cluster.hosts if h.ssh == ADDRESSES[SPARE]), ""):
        raise RefusedError(
            Refusal.ALREADY_MEMBER, f"the lab's spare node is {taken} of {cluster.name}", f"inv host.remove {taken}"
        )


def measure(cluster: Cluster, count: int, progress: Progress) -> list[str]:
    """Run `count` rounds, restore the cluster, and return the parts of the Markdown section.

    Raises:
        NexusError: A command failed, or the cluster did not reach a steady state in time.
    """
    lab = MaintenanceLab(cluster, WORK / "maintenance")
    runs: dict[Operation, list[OperationRun]] = {}

    def record(operation: Operation, run: OperationRun) -> None:
        runs.setdefault(operation, []).append(run)
        progress(
            f"  {operation.command}, {operation.subject}: {run.seconds:.1f} s; {run.failed} of {run.sent} requests failed"
        )

    def timed(operation: Operation, *arguments: str) -> None:
        record(operation, lab.under_load(lambda: lab.inv(operation.command, *arguments).wall))

    version, worker = lab.prepare()
    try:
        for number in range(1, count + 1):
            progress(f"bench.maintenance: round {number}/{count}")
            _measure_workers(lab, worker, timed)
            _measure_managers(lab, timed)
            record(RESTORE_NEW, _measure_disaster_recovery(lab))
    except NexusError as error:
        progress(f"  {error}")  # the cleanup may fail for the same reason and hide this error
        raise
    finally:
        lab.restore_hosts()
    return [f"{machine.size()}. Consul {version}. {pluralize(count, 'round')}.\n", results_table(runs), NOTES]


def _measure_workers(lab: MaintenanceLab, worker: Host, timed: Callable[..., None]) -> None:
    lab.occupy(worker.name)
    timed(DRAIN, worker.name, "--yes")
    timed(UNDRAIN, worker.name)
    lab.inv("host.add", ADDRESSES[SPARE], "--roles", "worker", "--name", EXTRA_WORKER, *host_key_options(SPARE))
    lab.occupy(EXTRA_WORKER)
    timed(REMOVE, EXTRA_WORKER, "--yes")
    for node in (SPARE, worker.name):
        lab.occupy(worker.name)
        timed(REPLACE, worker.name, ADDRESSES[node], *host_key_options(node))


def _measure_managers(lab: MaintenanceLab, timed: Callable[..., None]) -> None:
    lab.wait_until_steady()
    manager = lab.wipe_manager()
    timed(REINSTALLED, manager, *host_key_options(manager))
    lab.wait_until_steady()
    timed(REMOVE_MANAGER, manager, "--yes")
    timed(ADD_MANAGER, ADDRESSES[manager], "--roles", "manager", "--name", manager, *host_key_options(manager))
    lab.wait_until_steady()
    timed(RESTORE, lab.save_snapshot(), "--yes")


def _measure_disaster_recovery(lab: MaintenanceLab) -> OperationRun:
    """Wipe all managers, and time the recovery from the state directory and a snapshot."""
    lab.wait_until_steady()
    lab.move_data_to_workers()
    snapshot = lab.save_snapshot()
    lab.wipe_managers()

    def restore() -> float:
        return (
            lab.inv("deploy", "--hosts", "all", "--yes", check=check_services_unknown).wall
            + lab.inv("snapshot.restore", snapshot, "--yes").wall
        )

    result = lab.under_load(restore)
    lab.inv("deploy", "--hosts", "all", "--yes")
    return result
