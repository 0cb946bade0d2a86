"""Serve the connections that the account's shell passes on, as root.

systemd starts this process for the first connection. It forks for each one, so that a call does not wait for Python's
imports, and it exits when it is idle or the agents have been replaced.
"""

from __future__ import annotations

import fcntl
import os
import select
import shlex
import socket
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..common import runtime
from ..common.consul import Consul, ConsulError
from ..protocol import keys
from ..protocol.access import AUTHORIZED_KEYS, EXIT_REFUSED, KeyList, Refused
from ..protocol.codec import short_text
from . import journal
from .caller import Caller, identify
from .calls import find_rule

_LISTENER_DESCRIPTOR = 3  # SD_LISTEN_FDS_START
_SLOTS_DIRECTORY = Path("/run/nexus-gate")
_MAX_REQUEST_BYTES = 1 << 17
_MAX_CALLS_PER_KEY = 24  # sshd allows 10 sessions on each connection
_IDLE_SECONDS = 600
_CONSUL_TIMEOUT = 10.0  # seconds; includes a Raft election
_RECHECK_SECONDS = 5.0  # between two checks that the key of a running call is still valid
_STOP_SECONDS = 5.0  # between SIGTERM and SIGKILL
_START_MARKER = "nexus-begin"  # the client's first command prints it, to tell a call's output from that of the login


def main(settings: Mapping[str, Any], token: str) -> int:
    """Serve systemd's socket. `settings` has the name of the `host`."""
    os.set_inheritable(_LISTENER_DESCRIPTOR, False)
    os.chdir("/")
    listener, children = socket.socket(fileno=_LISTENER_DESCRIPTOR), set[int]()
    consul, program = Consul(token, timeout=_CONSUL_TIMEOUT), os.stat(sys.argv[0]).st_ino
    while True:
        is_ready = select.select([listener], [], [], _IDLE_SECONDS)[0]
        children -= {child for child in children if os.waitpid(child, os.WNOHANG)[0]}
        if os.stat(sys.argv[0]).st_ino != program or not (is_ready or children):
            return 0  # systemd starts the installed agents for a connection that is waiting
        if is_ready:
            with listener.accept()[0] as connection:
                children.add(_fork(_serve, listener, connection, settings["host"], consul))


def _fork(work: Callable[..., int], *arguments: object) -> int:
    """Run `work` in a child process that exits with its result, and return the child's process ID."""
    if child := os.fork():
        return child
    code = 1
    try:
        code = work(*arguments)
        sys.stdout.flush()
    except BrokenPipeError:
        pass
    except Exception:
        journal.write("nexus-gate", traceback.format_exc())  # it could quote data that is not for the key
        sys.stderr.write("the gate has failed; an operator can see why: journalctl --identifier nexus-gate\n")
    finally:
        os._exit(code)


def _serve(listener: socket.socket, connection: socket.socket, host: str, consul: Consul) -> int:
    """Serve one call on the streams that the shell has sent, and send its exit code."""
    listener.close()
    connection.settimeout(_STOP_SECONDS)
    request, descriptors, _, _ = socket.recv_fds(connection, _MAX_REQUEST_BYTES, 3)
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    login, _, command = request.decode("utf-8", "replace").partition("\0")
    if command.startswith(prefix := f"echo {_START_MARKER}; "):
        command = command.removeprefix(prefix)
        print(_START_MARKER, flush=True)
    code = _reporting_refusals(login, lambda: _run(identify(login, host, consul.clone()), command, connection))
    connection.send(bytes([code]))
    return 0


def _reporting_refusals(login: str, work: Callable[[], int]) -> int:
    try:
        return work()
    except Refused as refusal:
        reason = " ".join(short_text(str(refusal)).split())
        journal.write("nexus-gate", f"refused {login.partition(' ')[0][:64]}: {reason}")
        print(reason, file=sys.stderr, flush=True)
        return EXIT_REFUSED


def _run(caller: Caller, command: str, connection: socket.socket) -> int:
    """Run a call in its own process group, and return its exit code. Raises Refused."""
    try:
        argv = shlex.split(command)
    except ValueError:
        argv = []
    rule = find_rule(argv)
    _take_slot(caller)

    def work() -> int:
        connection.close()
        os.setsid()
        caller_of_child = Caller(caller.key, caller.host, caller.consul.clone(), caller.grants)
        return _reporting_refusals(caller.key.login, lambda: rule.run(caller_of_child, argv))

    child = _fork(work)
    ended, deadline = os.pidfd_open(child), runtime.now() + rule.total_timeout
    # The connection becomes readable when the shell is killed, as after a removal.
    while not (ready := select.select([ended, connection.fileno()], [], [], _RECHECK_SECONDS)[0]):
        if runtime.now() > deadline or _is_removed(caller):
            break
    if ended in ready:
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        return code if code >= 0 else 128 - code
    with suppress(ProcessLookupError):
        os.killpg(child, runtime.SIGTERM)
        select.select([ended], [], [], _STOP_SECONDS)
        os.killpg(child, runtime.SIGKILL)
    raise Refused("the call has timed out" if runtime.now() > deadline else "this deploy key has been removed")


def _take_slot(caller: Caller) -> None:
    """Hold one of the key's slots until this process exits. Raises Refused if all are taken."""
    _SLOTS_DIRECTORY.mkdir(mode=0o700, exist_ok=True)
    for number in range(_MAX_CALLS_PER_KEY):
        descriptor = os.open(_SLOTS_DIRECTORY / f"{caller.key.name}.{number}", os.O_RDWR | os.O_CREAT, 0o600)
        with suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(descriptor)
    raise Refused(f"a deploy key may make {_MAX_CALLS_PER_KEY} calls at a time on each host")


def _is_removed(caller: Caller) -> bool:
    """Return whether this host or Consul no longer lists the key. An election does not end a running call."""
    try:
        if caller.key.authorized_line not in Path(AUTHORIZED_KEYS).read_text(encoding="utf-8"):
            return True
        return caller.key.login not in (key.login for key in (caller.consul.read(keys.DEPLOY_KEYS) or KeyList()).keys)
    except FileNotFoundError:
        return True
    except ConsulError:
        return False
