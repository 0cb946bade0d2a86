"""Times and ranges of a database's continuous backup, and a small server to restore."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from secrets import token_hex
from typing import Any

import yaml

from nexus_agents.backups.restic import BINARY
from tests.e2e.support.lab import eventually, remove_volumes
from tests.e2e.support.postgres import SECONDS, Postgres


def as_option(moment: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(moment))


def next_second() -> int:
    """Return a whole second that separates all earlier commits from all later ones."""
    moment = int(time.time()) + 1
    eventually(lambda: time.time() > moment, 5)
    return moment


def ranges(database: Postgres, volume: str) -> list[dict[str, Any]]:
    return list(json.loads(database.lab.inv("volume.backups", volume, "--json").stdout)["ranges"])


def wait_for_open_range(database: Postgres, volume: str, after: float = 0) -> None:
    eventually(lambda: any(each["open"] and each["end"] > after for each in ranges(database, volume)), SECONDS)


@dataclass(frozen=True)
class Single:
    """A single server that retains little WAL, and has the table `notes`."""

    database: Postgres
    name: str
    entry: Mapping[str, Any]  # in services.yml

    @property
    def volume(self) -> str:
        return f"{self.name}-data"

    @property
    def repository_host(self) -> str:
        return str(yaml.safe_load(self.database.lab.inventory.read_text())["backups"]["local"]["host"])

    def sql(self, text: str) -> str:
        psql = "bash /usr/local/lib/nexus-postgres/server.sh admin -XqAt -v ON_ERROR_STOP=1"
        return self.database.lab.run("w1", f"docker exec -i nexus-svc-{self.name} {psql}", stdin=text).strip()

    def note(self, value: str) -> int:
        """Add a row, and return a second after it."""
        self.sql(f"INSERT INTO notes VALUES ('{value}')")  # noqa: S608
        return next_second()

    def restore_arguments(self, moment: int) -> tuple[str, ...]:
        return "volume.restore", self.volume, "--at", as_option(moment), "--yes"

    def restore(self, moment: int) -> list[str]:
        """Restore it, wait for its new base, and return the notes."""
        started = time.time()
        print(self.database.lab.inv_ok(*self.restore_arguments(moment), timeout=SECONDS))
        eventually(lambda: any(each["start"] > started for each in ranges(self.database, self.volume)), SECONDS)
        return self.sql("TABLE notes").split()

    def restic(self, arguments: str) -> str:
        variables = self.database.lab.inv("volume.key", self.volume, "--from", "local").stdout.replace("/volume-", "/wal-")
        return self.database.lab.run(self.repository_host, "sh", stdin=f"{variables}{BINARY} --no-cache {arguments}")

    def switch_segments(self, count: int) -> None:
        self.sql("SELECT pg_logical_emit_message(true, 'test', ''); SELECT pg_switch_wal(); CHECKPOINT;" * count)

    def ship(self) -> None:
        self.database.lab.inv_ok("chaos.restore-volume", self.volume, "--dry-run")

    def continuous_health(self) -> dict[str, Any]:
        volumes = json.loads(self.database.lab.inv("volume.list", "--json").stdout)
        return dict(next(v for v in volumes if v["name"] == self.volume)["backup"]["continuous"]["local"])


@contextmanager
def single_server(cluster: Postgres) -> Iterator[Single]:
    """Deploy a `Single` on w1, and wait for its first range. It is removed with its data afterwards."""
    parameters = {"wal_keep_size": "64MB", "min_wal_size": "32MB", "max_wal_size": "32MB"}
    server = Single(
        cluster, f"pg{token_hex(3)}", {"postgres": {"version": 17, "parameters": parameters}, "labels": {"host": "w1"}}
    )
    cluster.deploy(**{server.name: server.entry})
    server.sql("CREATE TABLE notes (value text)")
    wait_for_open_range(cluster, server.volume)
    yield server
    cluster.configure()
    cluster.lab.deploy_accepting_risks()
    copies = cluster.lab.run("w1", "ls /var/lib/nexus-volumes").split()
    remove_volumes(cluster.lab, *sorted((name for name in copies if name.startswith(server.name)), reverse=True))
