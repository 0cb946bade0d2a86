"""A cluster with a replicated database, and clients that record which rows it has acknowledged."""

from __future__ import annotations

import json
import shlex
import subprocess
import threading
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from fabfile.config.model.postgres import SERVER
from fabfile.config.services.keys.image import database_data_directory
from fabfile.lab import compose, engine, nodes
from fabfile.lab.engine import Engine
from fabfile.lab.power import LabPowerSwitch
from nexus_agents.protocol.calls import MEMBER_STATUS
from tests.e2e.support.lab import Lab, eventually, service_hosts, service_lines
from tests.e2e.support.postgres_image import IS_OFFICIAL, TAGS, VERSION, build_substitute, provide_substitute

WORKERS = ("m1", "w1", "w2")
DB = {"postgres": VERSION, "replicas": 3}
CLIENT = {
    "image": TAGS[0],
    "command": ["sleep", "infinity"],
    "database": "db",
    "replicas": "all",
    "tmpfs": [str(database_data_directory(TAGS[0]))],
}
SECONDS = 300  # for a failover or a copy
_MEMBER = "$(docker ps --quiet --filter 'name=^nexus-svc-db-[123]$')"
_CLIENT = "$(docker ps --quiet --filter name=^nexus-svc-client | head -n 1)"
# psql prints a row only after its commit. The loop ends when the test closes stdin.
_WRITE_LOOP = """
while :; do echo "$1" | PGCONNECT_TIMEOUT=2 psql -XqAt "$DATABASE_URL"; sleep 0.2; done &
read -r _; kill 0
"""


def lab_docker() -> Engine:
    docker = engine.find_engine(nodes.STATE_DIRECTORY)
    assert docker
    return docker


@dataclass(frozen=True)
class Postgres:
    """The database `db` and a `client` on each worker. Members are identified by node, and inspected without the toolkit."""

    lab: Lab
    workers: tuple[str, ...] = WORKERS

    @property
    def power(self) -> LabPowerSwitch:
        return LabPowerSwitch(lab_docker())

    def provide_images(self) -> None:
        if IS_OFFICIAL:
            return
        docker = lab_docker()
        build_substitute(docker)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: provide_substitute(docker, node), self.workers))

    def configure(self, **services: Mapping[str, Any] | None) -> None:
        """Write services.yml with these entries added, replaced or, with None, removed."""
        entries = {name: entry for name, entry in {"db": DB, "client": CLIENT, **services}.items() if entry is not None}
        self.lab.inventory.with_name("services.yml").write_text(f"services:\n{service_lines(entries)}")

    def deploy(self, *options: str, **services: Mapping[str, Any] | None) -> str:
        """`configure`, and run `service.deploy`, which must succeed. Returns its output."""
        self.configure(**services)
        return self.lab.inv_ok("service.deploy", "--yes", *options, timeout=3 * SECONDS)

    def in_member(self, node: str, *argv: str, stdin: str = "") -> str:
        """Run a command in the node's member, and return stdout."""
        return _exec(node, f"docker exec -i {_MEMBER} {shlex.join(argv)}", stdin)

    def members(self) -> dict[str, dict[str, Any]]:
        """Return the status of each member that responds."""
        found = {}
        for node in self.workers:
            with suppress(AssertionError):
                found[node] = json.loads(self.in_member(node, *MEMBER_STATUS))
        return found

    def leader(self) -> str:
        """Wait for a writable leader, and return its node."""
        found: list[str] = []

        def has_leader() -> bool:
            found[:] = [node for node, status in self.members().items() if status["is_writable"]]
            return len(found) == 1

        eventually(has_leader, SECONDS, self.members)
        return found[0]

    def wait_ready(self, count: int = 3) -> None:
        eventually(lambda: sum(status["is_ready"] for status in self.members().values()) == count, SECONDS, self.members)

    def wait_converged(self) -> None:
        """Wait until the members are ready, and the cluster reports every proxy and client as passing."""
        self.wait_ready()
        names, workers = ("db", "client"), set(self.workers)
        eventually(lambda: all(set(service_hosts(self.lab, name)) == workers for name in names), SECONDS, self.lab.status)

    def nodes_by_role(self) -> list[str]:
        """Return the nodes of the leader, the synchronous standby and the other standby."""
        self.wait_ready()
        leader = self.leader()
        synchronous = self.admin_sql("SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'")
        names = {node: self.in_member(node, "printenv", "NEXUS_SERVICE").strip() for node in self.workers}
        return sorted(self.workers, key=lambda node: (node != leader, names[node] != synchronous))

    def sql(self, text: str, node: str = "") -> str:
        """Run SQL as the owner through db:5432, from a client that can connect, or only from that of `node`."""
        psql = shlex.quote('PGCONNECT_TIMEOUT=3 psql -XqAt -v ON_ERROR_STOP=1 "$DATABASE_URL"')
        command, candidates = f"docker exec -i {_CLIENT} sh -c {psql}", [node] if node else [*self.workers]

        def connects() -> bool:
            candidates.append(candidates.pop(0))
            return bool(_exec(candidates[0], command, "SELECT 1"))

        eventually(connects, SECONDS, self.members)
        return _exec(candidates[0], command, text).strip()

    def admin_sql(self, text: str) -> str:
        """Run SQL as the superuser on the leader."""
        return self.in_member(self.leader(), *SERVER, "admin", "-XqAt", "-v", "ON_ERROR_STOP=1", stdin=text).strip()

    @contextmanager
    def powered_off(self, *hosts: str) -> Iterator[None]:
        try:
            for host in hosts:
                self.power.power_off(host)
            yield
        finally:
            for host in hosts:
                self.power.power_on(host)


def _node_argv(node: str, command: str) -> list[str]:
    """Unlike `Lab.run`, this fails at once on a frozen node."""
    return ["docker", "exec", "-i", compose.container_name(node), "sh", "-c", command]


def _exec(node: str, command: str, stdin: str) -> str:
    argv = _node_argv(node, command)
    result = subprocess.run(
        argv, env=lab_docker().env, input=stdin, text=True, capture_output=True, timeout=SECONDS, check=False
    )
    assert result.returncode == 0, f"{node}: {command}: {result.stdout}{result.stderr}"
    return result.stdout


class Writer:
    """A context in which the clients on `hosts`, by default all, each insert ten rows per second through db:5432.

    Attributes:
        acknowledged: The monotonic time of each acknowledgement, by row.
    """

    def __init__(self, database: Postgres, hosts: Iterable[str] = ()) -> None:
        self.acknowledged: dict[str, float] = {}
        self._database, self.table = database, f"rows_{uuid.uuid4().hex[:8]}"
        self._threads = [threading.Thread(target=self._write, args=[h], daemon=True) for h in hosts or database.workers]
        self._processes: list[subprocess.Popen[str]] = []
        self._stopped = threading.Event()

    def __enter__(self) -> Writer:
        # A sequence would issue the numbers of lost rows again.
        self._database.sql(f"CREATE TABLE {self.table} (id uuid PRIMARY KEY DEFAULT gen_random_uuid())")
        for thread in self._threads:
            thread.start()
        self.wait_for_rows()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            for process in self._processes:
                assert process.stdin
                process.stdin.close()
            thread.join(5)

    def _write(self, node: str) -> None:
        insert = f"INSERT INTO {self.table} DEFAULT VALUES RETURNING id \\watch 0.1"  # noqa: S608
        argv = _node_argv(node, f"docker exec -i {_CLIENT} {shlex.join(['bash', '-c', _WRITE_LOOP, '-', insert])}")
        pipe, env = subprocess.PIPE, lab_docker().env
        while not self._stopped.is_set():
            with subprocess.Popen(argv, env=env, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True) as process:
                self._processes.append(process)
                for line in process.stdout or ():
                    with suppress(ValueError):
                        self.acknowledged[str(uuid.UUID(line.strip()))] = time.monotonic()
            self._stopped.wait(1)

    def wait_for_rows(self, count: int = 10) -> None:
        """Wait until `count` more rows are acknowledged."""
        goal = len(self.acknowledged) + count
        eventually(lambda: len(self.acknowledged) >= goal, SECONDS, self._database.members)

    def longest_pause(self, since: float = 0) -> float:
        """Return the most seconds without an acknowledgement, among the pauses that ended after the monotonic `since`."""
        return max(after - before for before, after in pairwise(sorted(self.acknowledged.values())) if after > since)

    def missing(self) -> set[str]:
        """Return the acknowledged rows that the database does not have."""
        return set(self.acknowledged) - set(self._database.sql(f"TABLE {self.table}").split())
