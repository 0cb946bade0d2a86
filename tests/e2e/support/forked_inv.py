"""Run `inv` in a fork of a process that has already imported the toolkit.

This saves half a second on each of several hundred calls. The fork has the same arguments, environment, working
directory, entry point and exit sequence as `./inv`. Tests that kill the process start a new interpreter
instead. Tests call `run`; run as a module, this file is the fork server.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, NoReturn

from fabfile.cli import start

ROOT = Path(__file__).resolve().parents[3]
MAX_REQUEST = 1 << 17  # bytes: the arguments and the environment
_start_lock = threading.Lock()
_server: list[socket.socket] = []


def run(
    arguments: Sequence[str], env: Mapping[str, str], directory: Path, timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run `inv` and capture its output. Raises subprocess.TimeoutExpired, with the output so far, on timeout."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        local_end, remote_end = socket.socketpair()
        with local_end:
            with remote_end:
                request = json.dumps([list(arguments), dict(env), str(directory)]).encode()
                socket.send_fds(_server_socket(), [request], [out.fileno(), err.fileno(), remote_end.fileno()])
            pid = _receive_int(local_end)
            local_end.settimeout(timeout)
            try:
                code = _receive_int(local_end)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)
                raise subprocess.TimeoutExpired(list(arguments), timeout, _read_all(out), _read_all(err)) from None
        return subprocess.CompletedProcess(list(arguments), code, _read_all(out).decode(), _read_all(err).decode())


def _read_all(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


def _receive_int(connection: socket.socket) -> int:
    data = connection.recv(4, socket.MSG_WAITALL)
    if len(data) < 4:
        raise ConnectionError("the fork server has exited")
    return int.from_bytes(data, "big", signed=True)


def _server_socket() -> socket.socket:
    """Return the connection to the fork server. The first call starts the server, which exits with this process."""
    with _start_lock:
        if not _server:
            local_end, remote_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with remote_end:
                argv = [sys.executable, "-m", "tests.e2e.support.forked_inv", str(remote_end.fileno())]
                subprocess.Popen(argv, cwd=ROOT, pass_fds=[remote_end.fileno()])
            _server.append(local_end)
        return _server[0]


def _serve(requests: socket.socket) -> None:
    for module in pkgutil.walk_packages([str(ROOT / "fabfile")], "fabfile."):
        importlib.import_module(module.name)
    gc.freeze()  # otherwise, garbage collection in a fork touches the shared objects and copies their pages
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the request handlers automatically
    while True:
        request, fds, _, _ = socket.recv_fds(requests, MAX_REQUEST, 3)
        if not request:
            return
        if os.fork() == 0:
            requests.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            arguments, env, directory = json.loads(request)
            _handle(arguments, env, directory, fds)
        for fd in fds:
            os.close(fd)


def _handle(arguments: list[str], env: dict[str, str], directory: str, fds: list[int]) -> NoReturn:
    """Run `inv` in a second fork. Send its PID to the client, and then its exit code."""
    child = os.fork()
    if child == 0:
        _run_inv(arguments, env, directory, fds)
    with socket.socket(fileno=fds[2]) as connection, suppress(BrokenPipeError):
        connection.sendall(child.to_bytes(4, "big"))
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        connection.sendall(code.to_bytes(4, "big", signed=True))
    os._exit(0)


def _run_inv(arguments: list[str], env: dict[str, str], directory: str, fds: list[int]) -> NoReturn:
    os.environ.clear()
    os.environ.update(env)
    os.chdir(directory)
    for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), *fds[:2])):
        os.dup2(fd, number)
    for fd in fds:
        os.close(fd)
    sys.argv = [str(ROOT / "fabfile/__main__.py"), *arguments]  # commands use argv[0] to start other commands
    start.main("inv")
    sys.exit(0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
