"""Acquire and release the cluster lock, which allows one deploy or drill at a time.

The lock is a file on every reachable manager and on every host being changed, so it works before Consul is installed and
while Consul is down. Each file is written under flock, so only one process can acquire it. A process that cannot acquire
all of the files releases those that it has.
"""

from __future__ import annotations

import os
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from threading import Event, Thread

from ..common.errors import HostError, LockBusyError, parsing_host_data
from ..common.formatting import format_local_time
from ..common.operator_name import operator_name
from ..common.scripts import load_shell_script
from ..facts.model import LockFact
from ..facts.probe import parse_lock
from ..ssh.fleet import for_each_host
from ..ssh.remote import Remote

LOCK_TTL = 1800  # seconds until a lock expires, by the host's clock
_RENEW_INTERVAL = 600.0  # seconds
# If two processes race for the lock, the one that got the first manager waits this many seconds for the other to back off.
_CONTENTION_TIMEOUT = 3

_released_ids: set[str] = set()  # locks that this process released; a host that was unreachable may still have one


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The holder of the lock, as shown to other processes that try to acquire it.

    Attributes:
        id: A random ID for this acquisition.
        owner: `user@machine`.
        operation: The command that holds the lock.
        origin: The machine name, boot ID and process ID, for `is_lock_stale`.
    """

    id: str
    owner: str
    operation: str
    origin: str


def new_lock_holder(operation: str) -> LockHolder:
    """Describe this process as a lock holder, with a new random ID."""
    owner = operator_name()
    return LockHolder(secrets.token_hex(6), owner, " ".join(operation.split()), f"{_machine_id()}:{os.getpid()}")


@contextmanager
def cluster_lock(managers: Sequence[Remote], operation: str) -> Iterator[LockHolder]:
    """Hold the lock on these hosts while the block runs. Raises LockBusyError if another process holds it."""
    holder = new_lock_holder(operation)
    acquire_lock(managers, holder)
    try:
        yield holder
    finally:
        release_lock(managers, holder.id)


@contextmanager
def renewing_cluster_lock(managers: Sequence[Remote], operation: str) -> Iterator[LockHolder]:
    """Hold the lock like `cluster_lock`, and renew it in the background so that the block can run for hours."""
    with cluster_lock(managers, operation) as holder:
        stop = Event()

        def renew_periodically() -> None:
            while not stop.wait(_RENEW_INTERVAL):
                renew_lock(managers, holder)

        renewer = Thread(target=renew_periodically, daemon=True)
        renewer.start()
        try:
            yield holder
        finally:
            stop.set()
            renewer.join()  # a late renewal would acquire the lock again after its release


def acquire_lock(managers: Sequence[Remote], holder: LockHolder) -> None:
    """Acquire the lock on all hosts, or extend it if `holder` already has it. Stale locks are released first.

    On failure, the lock is released on the hosts where it was acquired.

    Raises:
        LockBusyError: Another process holds the lock.
        HostError: A host is unreachable.
    """
    deadline = time.monotonic() + _CONTENTION_TIMEOUT
    args = ("take", holder.id, str(LOCK_TTL), holder.origin, holder.owner, holder.operation)
    while True:
        locks, errors = for_each_host(managers, lambda r: _run_lock_script(r, *args))
        foreign = {name: lock for name, lock in locks.items() if lock and lock.id != holder.id}
        if not foreign and not errors:
            return
        stale = [lock.id for lock in foreign.values() if is_lock_stale(lock)]
        if stale and len(stale) == len(foreign):
            for lock_id in set(stale):
                release_lock(managers, lock_id)
            continue
        first = managers[0].host.name
        if errors or first in foreign or time.monotonic() > deadline:
            release_lock(managers, holder.id)
            raise errors[0] if errors else lock_busy_error(next(iter(foreign.values())))
        time.sleep(0.3)


def renew_lock(managers: Sequence[Remote], holder: LockHolder) -> LockFact | None:
    """Reset the lock's TTL, skipping unreachable hosts.

    Returns:
        None if `holder` still has the lock. Otherwise the lock that replaced it after it expired, for example while this
        machine was suspended.
    """
    args = ("take", holder.id, str(LOCK_TTL), holder.origin, holder.owner, holder.operation)
    locks, _ = for_each_host(managers, lambda r: _run_lock_script(r, *args))
    return next((lock for lock in locks.values() if lock and lock.id != holder.id), None)


def release_lock(managers: Sequence[Remote], lock_id: str) -> list[HostError]:
    """Release the lock, and return the errors of the hosts that are unreachable.

    Those hosts keep the lock until it expires, but this process treats it as stale.
    """
    _released_ids.add(lock_id)
    return for_each_host(managers, lambda r: _run_lock_script(r, "release", lock_id))[1]


def lock_busy_error(lock: LockFact) -> LockBusyError:
    """Build the error that reports the lock's owner, operation, start time and expiry."""
    since, until = format_local_time(lock.since, "%H:%M:%S"), format_local_time(lock.expires, "%H:%M")
    return LockBusyError(
        f"{lock.owner} has held the cluster lock since {since}: {lock.operation}",
        f"wait for it to finish; if it is no longer running: inv unlock (the lock expires at {until})",
    )


def is_lock_stale(lock: LockFact) -> bool:
    """Return True only if the lock is certainly abandoned.

    That is the case if this process released it, or if it was acquired on this machine, since the last boot, by a process
    that no longer exists.
    """
    if lock.id in _released_ids:
        return True
    machine, _, pid = lock.origin.rpartition(":")
    if machine != _machine_id() or not re.fullmatch(r"[1-9][0-9]{0,8}", pid):
        return False
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return True
    except PermissionError:
        return False
    return False


def _machine_id() -> str:
    return f"{socket.gethostname()}:{_boot_id()}"


@cache
def _boot_id() -> str:
    """Return an ID that no other machine has. Host names are not unique: many laptops are called MacBook-Pro.local."""
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            argv = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
            return subprocess.check_output(argv, stderr=subprocess.DEVNULL, text=True, timeout=5).strip()
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return secrets.token_hex(16)  # no other process's lock is then considered stale


def _run_lock_script(remote: Remote, *args: str) -> LockFact | None:
    """Run lock.sh on the host, and return the lock that it reports, if any."""
    result = remote.run_script(load_shell_script("lock"), "", *args, repeat=True)  # both operations are idempotent
    lines = result.stdout.decode("utf-8", "replace").splitlines()
    pairs = [line[5:].partition(" ") for line in lines if line.startswith("held ")]
    with parsing_host_data(remote.host.name, "the lock file", "on the host: cat /var/lib/nexus/lock"):
        return parse_lock({key: value for key, _, value in pairs}) if pairs else None
