"""Faults on the nodes of a replicated database. Each is a context manager that undoes the fault."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from fabfile.config.model.postgres import PROGRAMS
from fabfile.lab.compose import container_name
from tests.e2e.support.lab import eventually
from tests.e2e.support.postgres import SECONDS, Postgres, lab_docker

# The node's own client still reaches its member, so an isolated leader keeps getting writes.
_PARTITION = """table inet test_partition {
  chain input { type filter hook input priority -50; iifname "eth*" drop; }
  chain output { type filter hook output priority -50; oifname "eth*" drop; }
}
"""
_VOLUME = "/var/lib/nexus-volumes/db-data"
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


@contextmanager
def hung(database: Postgres, node: str) -> Iterator[None]:
    """Suspend only the postmaster, so that existing sessions continue."""
    database.lab.eventually(node, "pkill -STOP --oldest --exact postgres")
    try:
        yield
    finally:
        database.lab.run(node, "pkill -CONT --exact postgres", check=False)  # a handover has killed it


@contextmanager
def at_process_limit(database: Postgres, node: str) -> Iterator[None]:
    """Let the node's member start no further process or thread."""
    member = database.lab.run(node, "docker ps --quiet --filter 'name=^nexus-svc-db-[123]$'").strip()
    tasks = f"$(docker top {member} -L -o pid,lwp | tail -n +2 | wc -l)"
    database.lab.run(node, f"docker update --pids-limit {tasks} {member}")
    try:
        yield
    finally:
        database.lab.run(node, f"docker update --pids-limit -1 {member}", check=False)  # a handover has removed it


@contextmanager
def small_disks(database: Postgres) -> Iterator[None]:
    """Keep each member's volume on a tmpfs, which `full_disk` can fill. It does not survive a power-off."""

    def move(step: str) -> None:
        database.lab.inv_ok("service.stop", "db", "--yes")
        for node in database.workers:
            save = f"cp -a {_VOLUME} /var/tmp/db-data && find {_VOLUME} -mindepth 1 -delete"
            database.lab.run(node, f"{save} && {step} && cp -aT /var/tmp/db-data {_VOLUME} && rm -r /var/tmp/db-data")
        database.lab.inv_ok("service.start", "db", timeout=SECONDS)

    move(f"mount -t tmpfs -o size=800m small {_VOLUME}")
    try:
        yield
    finally:
        move(f"umount {_VOLUME} && rm -f {_VOLUME}/../.disk-db-data")


@contextmanager
def full_disk(database: Postgres, node: str, spare: int = 0) -> Iterator[None]:
    """Fill one of the `small_disks`, except for `spare` bytes."""
    fill = f"cat /dev/zero >{_VOLUME}/filler; truncate --size=-{spare} {_VOLUME}/filler"
    database.lab.run(node, f"mountpoint {_VOLUME} && {{ {fill}; }}")
    try:
        yield
    finally:
        database.lab.run(node, f"rm {_VOLUME}/filler")


def allow_handover(database: Postgres) -> None:
    """Forget the last handover, instead of waiting for ten minutes."""
    program = "import member_etcd as e; e._etcd('kv/deleterange', key=e._HANDOVER_KEY)"
    database.in_member(database.leader(), "env", f"PYTHONPATH={PROGRAMS}", "python3", "-Bc", program)


Fault = Callable[[Postgres, str], AbstractContextManager[None]]
HOST_FAULTS: Mapping[str, Fault] = {"power off": Postgres.powered_off, "freeze": frozen, "partition": partitioned}
PROCESS_FAULTS: Mapping[str, Fault] = {
    f"kill {program}": partial(killed, program) for program in ("postgres", "patroni", "etcd", "haproxy")
}
SERVER_FAULTS: Mapping[str, Fault] = {"full disk": full_disk, "hung postmaster": hung}
