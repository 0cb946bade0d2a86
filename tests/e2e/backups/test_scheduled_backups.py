"""Back up SQLite under constant writes, with a dump and with a short stop, and kill what takes part in it."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from nexus_agents.protocol import keys
from nexus_agents.protocol.backups import BackupReport, FailureReason, RepositoryStatus
from nexus_agents.protocol.codec import decode, try_decode
from nexus_agents.protocol.reports import WorkerReport
from tests.e2e.support.backups import set_secret, write_project
from tests.e2e.support.lab import Lab, eventually, service_host

PROGRAM = """
import os, socket, sqlite3, sys, time
db = sqlite3.connect("/srv/data/db", timeout=30, isolation_level=None)
if sys.argv[1] == "dump":
    assert "RESTIC_PASSWORD" not in os.environ and os.getuid()
    db.backup(sqlite3.connect("/tmp/copy"))
    sys.stdout.buffer.write(open("/tmp/copy", "rb").read())
    sys.exit("bad password " + os.environ["PASSWORD"] if os.path.exists("/srv/data/fail") else 0)
if sys.argv[1] == "load":
    with open("/tmp/copy", "wb") as file:
        file.write(sys.stdin.buffer.read())
    sys.exit(sqlite3.connect("/tmp/copy").backup(db))
db.execute("CREATE TABLE IF NOT EXISTS rows (at)")
listener = socket.create_server(("", 7000), backlog=4096)
while True:
    db.execute("INSERT INTO rows VALUES (?)", [time.time()])
    time.sleep(0.1)
"""
QUERY = """
import sqlite3, sys
db = sqlite3.connect(f"file:/var/lib/nexus-volumes/{sys.argv[1]}/db?mode=ro", uri=True, timeout=30)
assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
print(*(at for at, in db.execute("SELECT at FROM rows")))
"""
RUN = ["python3", "/etc/lab/program.py"]
IS_STOPPED = "find /run/nexus-worker -name files.backup-stop -perm 400 | grep -q ."
KILL_RUN = "systemctl kill --signal=KILL 'nexus-backup-run-files*'"


def service(volume: str, every: str) -> dict[str, Any]:
    return {
        "command": [*RUN, "serve"],
        "files": ["program.py:/etc/lab/program.py"],
        "port": 7000,
        "volumes": [{"source": volume, "target": "/srv/data", "backup": {"every": every, "keep": "7d"}}],
    }


def rows(lab: Lab, host: str, volume: str) -> set[float]:
    return set(map(float, lab.run(host, f"python3 - {volume}", stdin=QUERY).split()))


def report(lab: Lab, host: str, volume: str) -> BackupReport:
    return decode(BackupReport, lab.consul("m1", f"kv get {keys.backup_report_key(host, volume)}"))


def await_backup(lab: Lab, volume: str, after: float) -> None:
    """Wait until the primary has seen a backup in the repository that is newer than the Unix time `after`."""

    def is_confirmed() -> bool:
        text = lab.consul("m1", f"kv get {keys.repository_status_key(volume, 'nearby')}", check=False)
        status = try_decode(RepositoryStatus, text)
        return bool(status and status.newest and status.newest.at > after)

    eventually(is_confirmed, 90, lambda: lab.consul("m1", f"kv get -recurse {keys.BACKUPS}"))


def backups(lab: Lab, volume: str) -> list[str]:
    return [backup["id"] for backup in json.loads(lab.inv("volume.backups", volume, "--json").stdout)["backups"]]


def when(lab: Lab, host: str, condition: str, action: str) -> None:
    lab.run(host, "timeout 60 sh", stdin=f"until {condition}; do sleep 0.05; done; {action}")


@pytest.fixture(scope="module")
def cluster(fresh_lab: Lab) -> Lab:
    lab, roles = fresh_lab, {"m1": ["manager"], "w1": ["worker"], "w2": ["worker"]}
    lab.inventory.with_name("program.py").write_text(PROGRAM)
    dumped = {**service("dumps", "15s"), "backup": [*RUN, "dump"], "restore": [*RUN, "load"], "secrets": ["PASSWORD"]}
    services = {"dumped": dumped, "stopped": service("files", "1d")}
    write_project(lab, roles=roles, backups={"nearby": {"host": "m1"}}, services=services)
    set_secret(lab, "PASSWORD", "correct-horse")
    lab.deploy()
    for volume in ("dumps", "files"):
        await_backup(lab, volume, 0)
    return lab


def test_schedule_continues_after_a_killed_run_and_a_failed_dump(cluster: Lab) -> None:
    lab, host = cluster, service_host(cluster, "dumped")
    when(lab, host, "pgrep -x restic", "systemctl kill --signal=KILL nexus-backup-run-dumps nexus-backup-scheduler")
    lab.run(host, "touch /var/lib/nexus-volumes/dumps/fail")
    before = backups(lab, "dumps")

    def has_failed() -> bool:
        failure = report(lab, host, "dumps").results["nearby"].failure
        return bool(failure and failure.reason is FailureReason.DUMP_FAILED and "bad password ***" in failure.detail)

    eventually(has_failed, 90, lambda: report(lab, host, "dumps"))
    assert backups(lab, "dumps") == before
    lab.run(host, "rm /var/lib/nexus-volumes/dumps/fail")
    await_backup(lab, "dumps", time.time())


@pytest.mark.parametrize(
    "condition",
    ["pgrep -f 'restic.* -- files$'", "test -e /run/nexus-worker/files.backup-stop", IS_STOPPED],
    ids=["first pass", "stop requested", "stopped"],
)
def test_killed_backup_leaves_the_service_running_and_no_backup(cluster: Lab, condition: str) -> None:
    lab, host = cluster, service_host(cluster, "stopped")
    before = backups(lab, "files")
    with lab.start_inv("volume.backup", "files", "--yes") as command:
        when(lab, host, condition, KILL_RUN)
        assert command.wait(60) != 0
    lab.wait_active(host, "nexus-svc-stopped")
    assert backups(lab, "files") == before
    lab.run(host, "rm -f /run/nexus-worker/files.backup-stop")  # it would satisfy the next condition


def test_backup_survives_kills_of_the_primary_and_the_worker_agent(cluster: Lab) -> None:
    lab, host, started = cluster, service_host(cluster, "stopped"), time.time()
    kill_primary = "systemctl kill --signal=KILL nexus-orchestrator nexus-backup-manager"
    with lab.start_inv("volume.backup", "files", "--yes") as command:
        when(lab, host, "pgrep -f 'restic.* -- files$'", "true")
        lab.run("m1", kill_primary)
        when(lab, host, IS_STOPPED, "systemctl kill --signal=KILL nexus-worker")
        lab.run("m1", kill_primary, check=False)  # they may not have restarted yet
        assert command.wait(120) == 0, report(lab, host, "files")
    await_backup(lab, "files", started)
    lab.wait_healthy()
    instance = decode(WorkerReport, lab.consul("m1", f"kv get {keys.report_key(host)}")).services["stopped"]
    assert (instance.failures, instance.recent_restarts) == (0, None)


def test_schedule_follows_a_move(cluster: Lab) -> None:
    started, other = time.time(), "w2" if service_host(cluster, "stopped") == "w1" else "w1"
    cluster.inv_ok("volume.move", "files", other, "--yes")
    await_backup(cluster, "files", started)
    cluster.wait_healthy()


@pytest.mark.parametrize(("name", "volume"), [("stopped", "files"), ("dumped", "dumps")])
def test_restored_database_has_every_row_from_before_its_backup(cluster: Lab, name: str, volume: str) -> None:
    lab, host = cluster, service_host(cluster, name)
    snapshot = report(lab, host, volume).results["nearby"].snapshot
    assert snapshot
    written = rows(lab, host, volume)
    lab.inv_ok("volume.restore", volume, "--at", snapshot.id[:8], "--yes")
    committed = sorted(at for at in written if at < snapshot.at)[:-1]  # the last one may have been in progress
    assert committed
    assert rows(lab, host, volume).issuperset(committed)
