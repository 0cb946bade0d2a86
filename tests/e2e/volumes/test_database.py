"""PostgreSQL on a volume, under constant writes: kills, moves and restores must not lose an acknowledged write."""

from __future__ import annotations

import itertools
import json
import re
import secrets
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from fabfile.chaos.runner.load import LoadTarget
from fabfile.lab import demo_services
from tests.e2e.support import database_image
from tests.e2e.support.drills import power_off, run_drill
from tests.e2e.support.lab import Lab, eventually, service_host, service_lines
from tests.e2e.support.volumes import try_remove, volumes
from tests.support import counter
from tests.support.counter_clients import Writers, stored_numbers

VOLUME = "ledger"
COUNTER = LoadTarget("127.0.7.6", "counter.lab.test")
KILLS = 20


def service_entries(image: str) -> str:
    """Return the services.yml entries of the database and of the web application that writes to it."""
    definitions = {
        "db": {
            "image": image,
            "port": 5432,
            "volumes": [f"{VOLUME}:/var/lib/postgresql"],
            "secret_files": ["DB_PASSWORD"],
            "env": {"PASSWORD_FILE": "/run/secrets/DB_PASSWORD"},
            "check": {"exec": ["pg_isready", "-U", "postgres"]},
            "stop_signal": "SIGINT",  # on SIGTERM, PostgreSQL waits for all clients to disconnect
            "backup": ["pg_dump", "-U", "postgres", "postgres"],
            "restore": ["psql", "-U", "postgres", "-q", "-v", "ON_ERROR_STOP=1", "postgres"],
        },
        "counter": {
            "command": ["python3", "-I", "/etc/lab/counter.py"],
            "files": ["counter.py:/etc/lab/counter.py"],
            "port": 8096,
            "check": "/health",
            "replicas": 2,
            "domain": COUNTER.domain,
            "secret_files": ["DB_PASSWORD"],
        },
    }
    return service_lines(definitions)


@dataclass
class Ledger:
    """The deployed database and the application that writes to it."""

    lab: Lab

    @property
    def host(self) -> str:
        return service_host(self.lab, "db")

    def lost(self, writers: Writers) -> set[int]:
        """Return the acknowledged writes that are not in the database."""
        return writers.acknowledged.keys() - stored_numbers(COUNTER)

    def move_off_managers(self) -> str:
        """Move the volume off m1 and return its host, so that a power-off does not also take down a manager."""
        if self.host == "m1":
            self.lab.inv_ok("volume.move", VOLUME, "w1", "--yes", timeout=400)
        return self.host


@pytest.fixture(scope="module")
def ledger(services_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ledger]:
    if not database_image.can_build():
        pytest.skip("building the database image requires root on Debian or Ubuntu")
    image = database_image.ensure_database_image(print)
    lab, directory = services_lab, services_lab.inventory.parent
    password = tmp_path_factory.mktemp("password") / "value"
    password.write_text(secrets.token_hex(16))
    lab.inv_ok("secrets.set", "DB_PASSWORD", "--file", str(password))
    shutil.copy(counter.__file__, directory / "counter.py")
    before = (directory / "services.yml").read_text()
    (directory / "services.yml").write_text(before + service_entries(image))
    try:
        lab.deploy()
        yield Ledger(lab)
    finally:
        (directory / "services.yml").write_text(before)
        lab.inv_ok("secrets.unset", "DB_PASSWORD")
        lab.deploy_accepting_risks()
        for name, host in volumes(lab):
            if name.startswith(VOLUME):  # its service may still be stopping
                eventually(lambda name=name, host=host: try_remove(lab, name, host))  # type: ignore[misc]


def test_killed_database_keeps_acknowledged_writes(ledger: Ledger) -> None:
    """The container is killed during writes. The application finds it again by name, and writes resume."""
    data_host = ledger.host
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        ledger.lab.run(data_host, "docker kill nexus-svc-db")
        writers.await_more(100, 120)
    assert ledger.lost(writers) == set()
    eventually(lambda: ledger.host == data_host)


def kill_container(ledger: Ledger, data_host: str) -> None:
    ledger.lab.run(data_host, "docker kill nexus-svc-db")


def kill_process(ledger: Ledger, data_host: str) -> None:
    """Kill the postmaster. The container may exit before `docker exec` returns, so the exit code is ignored."""
    kill = "kill -KILL $(head -n 1 /var/lib/postgresql/data/postmaster.pid)"
    ledger.lab.run(data_host, f"docker exec nexus-svc-db sh -c '{kill}'", check=False)


def cut_power(ledger: Ledger, data_host: str) -> None:
    """Power off the host until the cluster reports that the service is waiting for it."""
    expected, restore = f"db is waiting for {data_host}, which has its data", power_off(ledger.lab, data_host)
    try:
        eventually(lambda: expected in ledger.lab.inv("service.list").stderr)
    finally:
        restore()


def test_twenty_kills_lose_no_acknowledged_write(ledger: Ledger) -> None:
    """Kill the container, the process and the host in turn. The service waits for its host and never runs elsewhere."""
    lab, data_host = ledger.lab, ledger.move_off_managers()
    with Writers(COUNTER) as writers:
        for kill in itertools.islice(itertools.cycle((kill_container, kill_process, kill_container, cut_power)), KILLS):
            writers.await_more(50, 120)
            eventually(lambda: ledger.host == data_host)  # exits with no passing check in between count as a crash loop
            kill(ledger, data_host)
        writers.await_more(50, 120)
    assert ledger.lost(writers) == set()
    assert lab.inv_ok("events", "--lines", "0").count(f"db is waiting for {data_host}, which has its data") >= KILLS // 4
    assert [host for name, host in volumes(lab) if name == VOLUME] == [data_host]
    eventually(lambda: demo_services.ensure_demo_image([data_host]) is None)  # type: ignore[func-returns-value]
    lab.wait_healthy()


def test_volume_move_under_load_loses_no_write(ledger: Ledger) -> None:
    """Writes resume on the new host, and the command reports how long the service was stopped."""
    target = "w2" if ledger.host != "w2" else "w1"
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        output = ledger.lab.inv_ok("volume.move", VOLUME, target, "--yes", timeout=400)
        writers.await_more(100, 120)
    downtime = re.search(r"db was stopped for ([0-9.]+) s", output)
    assert downtime is not None, output
    assert float(downtime[1]) > 0
    assert ledger.lost(writers) == set()
    assert ledger.host == target


def test_restore_returns_to_the_state_at_the_start_of_the_dump(ledger: Ledger, tmp_path: Path) -> None:
    """The dump is taken during writes. The restore keeps every earlier write and discards the later ones."""
    backup_file = str(tmp_path / "ledger.gz")
    with Writers(COUNTER) as writers:
        writers.await_more(100, 120)
        before = set(writers.acknowledged)
        output = ledger.lab.inv_ok("volume.backup", VOLUME, backup_file, "--yes")
        assert "by the backup command of db" in output
        writers.await_more(20, 120)
    with Writers(COUNTER) as later:
        later.await_more(20, 120)
    assert ledger.lost(later) == set()
    ledger.lab.inv_ok("volume.restore", VOLUME, backup_file, "--yes", timeout=400)
    assert ledger.lost(writers) & before == set()
    assert stored_numbers(COUNTER).isdisjoint(later.acknowledged)


@pytest.mark.parametrize("mode", ["partition", "power-off"])
def test_lose_volume_host_drill_passes_and_loses_no_write(ledger: Ledger, mode: str) -> None:
    """The plan names the service that will be down. It returns with its data within the guaranteed time."""
    data_host = ledger.move_off_managers()
    eventually(lambda: ledger.lab.inv("service.list").returncode == 0)
    # Other single-instance services may run on the same host, which requires --force.
    options = ("--target", "service:db", "--mode", mode, "--force", "other services on the host may go down")
    plan = json.loads(ledger.lab.inv_ok("chaos.lose-volume-host", *options, "--dry-run", "--json"))
    assert (plan["stopped_services"], plan["hosts"]) == (["db"], [data_host])
    with Writers(COUNTER) as writers:
        writers.await_more(50, 120)
        record = run_drill(ledger.lab, "lose-volume-host", *options)
        writers.await_more(50, 120)
    assert record["verdict"] == "PASS", record["message"]
    assert ledger.lost(writers) == set()
    eventually(lambda: ledger.host == data_host)  # only instances whose last check passed are listed
