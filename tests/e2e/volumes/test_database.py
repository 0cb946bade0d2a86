"""PostgreSQL on a volume, under constant writes: kills, moves and restores must not lose an acknowledged write."""

from __future__ import annotations

import json
import re
from pathlib import Path

from fabfile.chaos.runner.load import LoadTarget
from tests.e2e.support.backups import VOLUME
from tests.e2e.support.drills import run_drill
from tests.e2e.support.lab import Lab, eventually, service_host
from tests.e2e.support.volumes import other_worker, volumes
from tests.support.counter_clients import Writers, stored_numbers

COUNTER = LoadTarget("127.0.7.6", "counter.lab.test")


def lost(writers: Writers) -> set[int]:
    """Return the acknowledged writes that are not in the database."""
    return writers.acknowledged.keys() - stored_numbers(COUNTER)


def test_killed_database_keeps_acknowledged_writes(cluster: Lab) -> None:
    """The container is killed during writes. The application finds it again by name, and writes resume."""
    data_host = service_host(cluster, "db")
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        cluster.run(data_host, "docker kill nexus-svc-db")
        writers.await_more(100, 120)
    assert lost(writers) == set()
    eventually(lambda: service_host(cluster, "db") == data_host)


def test_volume_move_under_load_loses_no_write(cluster: Lab) -> None:
    """Writes resume on the new host, and the command reports how long the service was stopped."""
    target = other_worker(service_host(cluster, "db"))
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        output = cluster.inv_ok("volume.move", VOLUME, target, "--yes", timeout=400)
        writers.await_more(100, 120)
    downtime = re.search(r"db was stopped for ([0-9.]+) s", output)
    assert downtime is not None, output
    assert float(downtime[1]) > 0
    assert lost(writers) == set()
    assert service_host(cluster, "db") == target


def test_restore_returns_to_the_state_at_the_start_of_the_dump(cluster: Lab, tmp_path: Path) -> None:
    """The dump is taken during writes. The restore keeps every earlier write and discards the later ones."""
    backup_file = str(tmp_path / "ledger.gz")
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        before = set(writers.acknowledged)
        output = cluster.inv_ok("volume.backup", VOLUME, backup_file, "--yes")
        assert "by the backup command of db" in output
        writers.await_more(20, 120)
    with Writers(COUNTER) as later:
        later.await_more(20, 120)
    assert lost(later) == set()
    cluster.inv_ok("volume.restore", VOLUME, backup_file, "--yes", timeout=400)
    assert lost(writers) & before == set()
    assert stored_numbers(COUNTER).isdisjoint(later.acknowledged)


def test_lose_volume_host_drill_passes_and_loses_no_write(cluster: Lab) -> None:
    """The plan names the services that will be down. They return with their data within the guaranteed time."""
    data_host = service_host(cluster, "db")
    stateful = {name for (_, host), volume in volumes(cluster).items() if host == data_host for name in volume["services"]}
    options = ("--target", "service:db", "--mode", "power-off", "--force", "other services on the host may go down")
    plan = json.loads(cluster.inv_ok("chaos.lose-volume-host", *options, "--dry-run", "--json"))
    assert (set(plan["stopped_services"]), plan["hosts"]) == (stateful, [data_host])
    with Writers(COUNTER) as writers:
        writers.await_more(50, 120)
        record = run_drill(cluster, "lose-volume-host", *options)
        writers.await_more(50, 120)
    assert record["verdict"] == "PASS", record["message"]
    assert lost(writers) == set()
    eventually(lambda: service_host(cluster, "db") == data_host)  # only instances whose last check passed are listed
