"""Back up SQLite under constant writes, with a short stop, and kill what takes part in it."""

from __future__ import annotations

import time

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import RepositoryStatus
from nexus_agents.protocol.codec import decode, try_decode
from nexus_agents.protocol.reports import WorkerReport
from tests.e2e.support.backups import backup_report, run_when, stored_backups
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.volumes import other_worker

QUERY = """
import sqlite3, sys
db = sqlite3.connect(f"file:/var/lib/nexus-volumes/{sys.argv[1]}/db?mode=ro", uri=True, timeout=30)
assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
print(*(at for at, in db.execute("SELECT at FROM rows")))
"""
IS_STOPPED = "find /run/nexus-worker -name files.backup-stop -perm 400 | grep -q ."
KILL_RUN = "systemctl kill --signal=KILL 'nexus-backup-run-files*'"


def rows(lab: Lab, host: str, volume: str) -> set[float]:
    return set(map(float, lab.run(host, f"python3 - {volume}", stdin=QUERY).split()))


def await_backup(lab: Lab, volume: str, after: float) -> None:
    """Wait until the primary has seen a backup in the repository that is newer than the Unix time `after`."""

    def is_confirmed() -> bool:
        text = lab.consul("m1", f"kv get {keys.REPOSITORY_STATUS.of(volume, 'nearby')}", check=False)
        status = try_decode(RepositoryStatus, text)
        return bool(status and status.newest and status.newest.at > after)

    eventually(is_confirmed, 90, lambda: lab.consul("m1", f"kv get -recurse {keys.BACKUPS}"))


@pytest.mark.parametrize("condition", ["pgrep -f 'restic.* -- files$'", IS_STOPPED], ids=["first pass", "stopped"])
def test_killed_backup_leaves_the_service_running_and_no_backup(cluster: Lab, condition: str) -> None:
    lab, host = cluster, service_host(cluster, "stopped")
    before = stored_backups(lab, "files")
    with lab.start_inv("volume.backup", "files", "--yes") as command:
        run_when(lab, host, condition, KILL_RUN)
        assert command.wait(60) != 0
    lab.wait_active(host, "nexus-svc-stopped")
    assert stored_backups(lab, "files") == before
    lab.run(host, "rm -f /run/nexus-worker/files.backup-stop")  # it would satisfy the next condition


def test_backup_survives_kills_of_the_primary_and_the_worker_agent(cluster: Lab) -> None:
    lab, host, started = cluster, service_host(cluster, "stopped"), time.time()
    kill_primary = "systemctl kill --signal=KILL nexus-orchestrator nexus-backup-manager"
    with lab.start_inv("volume.backup", "files", "--yes") as command:
        run_when(lab, host, "pgrep -f 'restic.* -- files$'", "true")
        lab.run("m1", kill_primary)
        run_when(lab, host, IS_STOPPED, "systemctl kill --signal=KILL nexus-worker")
        lab.run("m1", kill_primary, check=False)  # they may not have restarted yet
        assert command.wait(120) == 0, backup_report(lab, host, "files")
    await_backup(lab, "files", started)
    lab.wait_healthy()
    instance = decode(WorkerReport, lab.consul("m1", f"kv get {keys.REPORTS.of(host)}")).services["stopped"]
    assert (instance.failures, instance.recent_restarts) == (0, None)


def test_schedule_follows_a_move(cluster: Lab) -> None:
    started, other = time.time(), other_worker(service_host(cluster, "stopped"))
    cluster.inv_ok("volume.move", "files", other, "--yes")
    await_backup(cluster, "files", started)
    cluster.wait_healthy()


def test_restored_database_has_every_row_from_before_its_backup(cluster: Lab) -> None:
    lab, host, volume = cluster, service_host(cluster, "stopped"), "files"
    snapshot = backup_report(lab, host, volume).results["nearby"].snapshot
    assert snapshot
    written = rows(lab, host, volume)
    lab.inv_ok("volume.restore", volume, "--at", snapshot.id[:8], "--yes")
    committed = sorted(at for at in written if at < snapshot.at)[:-1]  # the last one may have been in progress
    assert committed
    assert rows(lab, host, volume).issuperset(committed)
