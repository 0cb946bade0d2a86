"""Identify the holders of locks, and read the hosts' lock files. The cluster lock and application locks share this."""

from __future__ import annotations

import os
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from nexus_agents.protocol import calls
from nexus_agents.protocol.locks import LockHolder

from ...common.errors import HostError, parsing_host_data
from ...common.formatting import Reporter, format_local_time
from ...common.operator_name import operator_name
from ...common.scripts import load_shell_script
from ..facts.model import Facts, LockFact
from ..facts.probe import parse_lock
from ..ssh.fleet import for_each_host
from ..ssh.host_call import call_for_lines
from ..ssh.remote import Remote, unguarded

POLL_INTERVAL = 0.5  # seconds between two looks at a busy lock
BUSY_HINT = "run the command again when that one has finished; if it hangs: inv unlock"
_SCRIPT_TIMEOUT = 15.0  # seconds; leaves time for another attempt before the lock expires


@dataclass(frozen=True, slots=True)
class LockReply:
    """The output of lock.sh.

    Attributes:
        previous_id: If the caller has the lock, the ID of the holder before it, or "" if there was none. Otherwise None.
        held: The lock that was shown, or that prevented the caller from taking it.
    """

    previous_id: str | None
    held: LockFact | None


class _MajorityRepliedError(Exception):
    """Ends the wait for the remaining hosts."""


def new_lock_holder(operation: str) -> LockHolder:
    """Describe this process as a lock holder, with a new random ID."""
    return LockHolder(secrets.token_hex(6), operator_name(), " ".join(operation.split()), f"{_machine_id()}:{os.getpid()}")


def run_lock_script(remote: Remote, *args: str) -> LockReply:
    """Run a verb of lock.sh on the host. Raises HostError."""
    with unguarded():
        result = remote.run_script(load_shell_script("lock"), "", *args, timeout=_SCRIPT_TIMEOUT, repeat=True)
    return _parse_reply(remote, result.stdout.decode("utf-8", "replace").splitlines())


def _show_lock(remote: Remote) -> LockReply:
    with unguarded():
        return _parse_reply(remote, call_for_lines(remote, calls.SHOW_LOCK, None))


def _parse_reply(remote: Remote, output: Sequence[str]) -> LockReply:
    lines = [line.partition(" ") for line in output]
    fields = {key: value for key, _, value in (rest.partition(" ") for word, _, rest in lines if word == "held")}
    with parsing_host_data(remote.host.name, "the lock file", "on the host: cat /run/nexus/lock"):
        held = parse_lock(fields) if fields else None
    return LockReply(next((rest for word, _, rest in lines if word == "taken"), None), held)


def find_blocking_lock(facts: Mapping[str, Facts]) -> tuple[str, LockFact] | None:
    """Return a host on which another process held the cluster lock during the probe, and that lock."""
    for name, fact in facts.items():
        if fact.lock and fact.lock.expires > fact.now and is_other_process(fact.lock.origin):
            return name, fact.lock
    return None


def fetch_blocking_lock(remotes: Sequence[Remote]) -> LockFact | None:
    """Return the cluster lock if another process holds it. Raises HostError unless a majority of the hosts replies."""
    replies: list[LockReply] = []

    def collect(_: Remote, reply: LockReply | HostError) -> None:
        if isinstance(reply, LockReply):
            replies.append(reply)
        if 2 * len(replies) > len(remotes):  # a dead host would take until the connection times out
            raise _MajorityRepliedError

    with suppress(_MajorityRepliedError):
        if errors := for_each_host(remotes, _show_lock, collect)[1]:
            raise errors[0]
    return next((reply.held for reply in replies if reply.held and is_other_process(reply.held.origin)), None)


def wait_for_cluster_lock(remotes: Sequence[Remote], report: Reporter) -> None:
    """Wait until no other process holds the cluster lock on these hosts, and report each holder once. Raises HostError."""
    reported = None
    while lock := fetch_blocking_lock(remotes):
        if lock.id != reported:
            report(f"waiting: {describe_cluster_lock(lock)}")
        reported = lock.id
        time.sleep(POLL_INTERVAL)


def describe_cluster_lock(lock: LockFact) -> str:
    """Name the lock's owner, start time and command."""
    return f"{lock.owner} has held the cluster lock since {format_local_time(lock.since, '%H:%M:%S')}: {lock.operation}"


def is_other_process(origin: str) -> bool:
    """Return whether a lock's origin is another process that may be running.

    A process on this machine that no longer exists is not, so a killed command can be run again without waiting.
    """
    machine, _, pid = origin.rpartition(":")
    if machine != _machine_id() or not re.fullmatch(r"[1-9][0-9]{0,8}", pid):
        return True
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return int(pid) != os.getpid()


def _machine_id() -> str:
    return f"{socket.gethostname()}:{_boot_id()}"


@cache
def _boot_id() -> str:
    """Return an ID that no other machine or container has. Host names are not unique."""
    with suppress(OSError, subprocess.SubprocessError):
        if sys.platform == "darwin":
            argv = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
            return subprocess.check_output(argv, stderr=subprocess.DEVNULL, text=True, timeout=5).strip()
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}-{Path('/proc/self/ns/pid').stat().st_ino}"
    return secrets.token_hex(16)  # no other process is then known to have ended
