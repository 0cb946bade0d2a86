"""Run a command in a container through Docker's API."""

from __future__ import annotations

import contextlib
import http.client
import json
import subprocess
from collections.abc import Sequence
from typing import Any

from ...common.docker_api import DOCKER_SOCKET
from ...common.runtime import now, sleep
from ...common.unix_http import UnixConnection

MAX_OUTPUT = 1000  # bytes retained from the end of the output
DOCKER_TIMEOUT = 3.0  # seconds, for requests that do not wait for the command
EXIT_KILLED = 137  # the exit code after SIGKILL
# The agent cannot signal another user's process, so systemd runs this script. The command leads its own process group.
# Finding the container ID in its cgroup proves that the PID has not been reused.
_KILL_SCRIPT = 'grep -q "$2" "/proc/$1/cgroup" && { kill -s KILL -- "-$1" || kill -s KILL "$1"; }'


class DockerError(Exception):
    """Docker is not responding or rejected the request."""


def exec_in_container(
    container: str, command: Sequence[str], timeout: float, socket: str = DOCKER_SOCKET
) -> tuple[int, str]:
    """Run `command`, and return its exit code and the end of its output. It is killed after `timeout` seconds.

    Raises:
        DockerError: Docker is not responding or cannot run the command.
    """
    deadline = now() + timeout
    body = {"AttachStdout": True, "AttachStderr": True, "Cmd": list(command)}
    exec_id = str(_request_json(socket, "POST", f"/containers/{container}/exec", body)["Id"])
    output = _start_and_read(socket, exec_id, deadline)
    while (state := _request_json(socket, "GET", f"/exec/{exec_id}/json")).get("Running") and now() < deadline:
        sleep(0.05)  # Docker records the exit shortly after the output ends
    if state.get("Running"):
        _kill(int(state["Pid"]), str(state["ContainerID"]))
        return EXIT_KILLED, output
    code = state.get("ExitCode")
    return (code if isinstance(code, int) else 1), output


def _request_json(socket: str, method: str, path: str, body: Any = None) -> dict[str, Any]:
    connection = UnixConnection(socket, DOCKER_TIMEOUT)
    try:
        response = _request(connection, method, path, body)
        return dict(json.loads(response.read()))
    except (OSError, http.client.HTTPException, ValueError, TypeError) as error:
        raise DockerError(f"Docker is not responding: {error}") from error
    finally:
        connection.close()


def _request(connection: UnixConnection, method: str, path: str, body: Any) -> http.client.HTTPResponse:
    connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status >= 400:
        text = response.read().decode(errors="replace")
        with contextlib.suppress(ValueError, LookupError, TypeError):
            text = str(json.loads(text)["message"])
        raise DockerError(text)
    return response


def _start_and_read(socket: str, exec_id: str, deadline: float) -> str:
    """Start the exec instance, and read its output until EOF or the deadline.

    Docker multiplexes stdout and stderr as frames. The last four bytes of each 8-byte header are the payload length.
    """
    connection, output = UnixConnection(socket, DOCKER_TIMEOUT), b""
    try:
        connection.connect()
        sock = connection.sock
        response = _request(connection, "POST", f"/exec/{exec_id}/start", {"Detach": False, "Tty": False})
        while (remaining := deadline - now()) > 0:
            sock.settimeout(remaining)
            if len(header := response.read(8)) < 8:
                break
            output = (output + response.read(int.from_bytes(header[4:], "big")))[-MAX_OUTPUT:]
    except TimeoutError:
        pass
    except (OSError, http.client.HTTPException) as error:
        raise DockerError(f"Docker is not responding: {error}") from error
    finally:
        connection.close()
    return output.decode(errors="replace")


def _kill(pid: int, container: str) -> None:
    argv = ["systemd-run", "--quiet", "--collect", "--no-block", "/bin/sh", "-c", _KILL_SCRIPT, "kill", str(pid), container]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(argv, capture_output=True, check=False, timeout=10)
