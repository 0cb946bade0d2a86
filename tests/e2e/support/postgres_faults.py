"""Faults on the nodes of a replicated database. Each is a context manager that undoes the fault."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from fabfile.lab.compose import container_name
from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres, lab_docker

# The node's own client still reaches its member, so an isolated leader keeps getting writes.
_PARTITION = """table inet test_partition {
  chain input { type filter hook input priority -50; iifname "eth*" drop; }
  chain output { type filter hook output priority -50; oifname "eth*" drop; }
}
"""
_PROCESSES = "for id in $(docker ps --quiet --filter name=^nexus-svc-db); do docker top $id -o pid,comm | tail -n +2; done"


def processes(database: Postgres, node: str) -> dict[str, list[str]]:
    """Return the process IDs in the node's member and proxy, by program name."""
    found: dict[str, list[str]] = {}
    for line in database.lab.run(node, _PROCESSES).splitlines():
        pid, name, *_ = line.split()
        found.setdefault(name, []).append(pid)
    return found


@contextmanager
def frozen(database: Postgres, *nodes: str) -> Iterator[None]:
    lab_docker().run("pause", *map(container_name, nodes))
    try:
        yield
    finally:
        lab_docker().run("unpause", *map(container_name, nodes))


@contextmanager
def partitioned(database: Postgres, node: str) -> Iterator[None]:
    database.lab.run(node, "nft -f -", stdin=_PARTITION)
    try:
        yield
    finally:
        database.lab.run(node, "nft delete table inet test_partition")


@contextmanager
def killed(program: str, database: Postgres, node: str) -> Iterator[None]:
    """Kill all processes of the program, once it runs. The cluster must restart it."""
    pids: list[str] = []

    def is_running() -> bool:
        pids[:] = processes(database, node)[program]
        return True

    eventually(is_running, SECONDS, lambda: processes(database, node))
    database.lab.run(node, f"kill -KILL {' '.join(pids)}", check=False)  # a session may just have ended
    yield


Fault = Callable[[Postgres, str], AbstractContextManager[None]]
HOST_FAULTS: Mapping[str, Fault] = {"power off": Postgres.powered_off, "freeze": frozen, "partition": partitioned}
PROCESS_FAULTS: Mapping[str, Fault] = {
    f"kill {program}": partial(killed, program) for program in ("postgres", "patroni", "etcd", "haproxy")
}
