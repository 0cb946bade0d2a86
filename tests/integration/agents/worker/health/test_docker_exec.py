"""Test `exec` health checks in containers, against a fake Docker API that runs real processes."""

from __future__ import annotations

import http.client
import http.server
import json
import os
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nexus_agents.worker.health import docker_exec, exec_checks
from nexus_agents.worker.health.checks import HealthChecks
from nexus_agents.worker.health.docker_exec import EXIT_KILLED, DockerError, exec_in_container
from nexus_agents.worker.lifecycle import Unit
from tests.support.local_servers import wait
from tests.unit.agents.worker.health.test_process_check import exec_check_spec, is_gone

NAME = "nexus-svc-web"


class FakeDocker(socketserver.ThreadingUnixStreamServer):
    """The exec endpoints of Docker's API. `id` is the container ID, which a kill looks for in the process's cgroup."""

    daemon_threads, id = True, ":"

    def __init__(self, address: str) -> None:
        super().__init__(address, Handler)
        self.argv: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None


class Handler(http.server.BaseHTTPRequestHandler):
    server: FakeDocker  # type: ignore[assignment]

    def address_string(self) -> str:
        return "unix"

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == f"/containers/{NAME}/exec":
            self.server.argv = body["Cmd"]
            self.respond(201, {"Id": "e1"})
        elif self.path == "/exec/e1/start":
            self.attach()
        else:
            self.respond(404, {"message": f"No such container: {self.path.split('/')[2]}"})

    def do_GET(self) -> None:
        assert self.path == "/exec/e1/json"
        process = self.server.process
        assert process
        code = process.poll()
        state = {"Running": code is None, "ExitCode": code, "Pid": process.pid, "ContainerID": self.server.id}
        self.respond(200, state)

    def respond(self, status: int, value: Any) -> None:
        content = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def attach(self) -> None:
        """Stream the process's output in Docker's frames, then close the connection to signal its end."""
        argv, pipe = self.server.argv, subprocess.PIPE
        self.server.process = process = subprocess.Popen(argv, stdout=pipe, stderr=subprocess.STDOUT, start_new_session=True)
        assert process.stdout
        # Reply after the start, because the client may inspect the process as soon as it has the reply.
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n")
        try:
            while part := os.read(process.stdout.fileno(), 7):
                self.wfile.write(b"\x01\0\0\0" + len(part).to_bytes(4, "big") + part)
        except OSError:
            return  # the client has disconnected
        self.close_connection = True


@pytest.fixture
def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDocker]:
    monkeypatch.setattr(docker_exec, "DOCKER_TIMEOUT", 60.0)
    with FakeDocker(str(tmp_path / "docker.sock")) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def address(docker: FakeDocker) -> str:
    return str(docker.server_address)


@pytest.fixture
def systemd_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a fake systemd-run that skips its options and runs the command directly."""
    program = tmp_path / "systemd-run"
    program.write_text('#!/bin/sh\nwhile case $1 in --*) true;; *) false;; esac; do shift; done\nexec "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo out; echo err >&2; exit 2", (2, "out\nerr\n")),
        ("exit 0", (0, "")),
        ("head -c 5000 /dev/zero | tr '\\0' x; echo end", (0, "x" * 996 + "end\n")),
    ],
)
def test_exec_returns_exit_code_and_output_tail(docker: FakeDocker, script: str, expected: tuple[int, str]) -> None:
    assert exec_in_container(NAME, ["/bin/sh", "-c", script], 60, address(docker)) == expected


@pytest.mark.linux
@pytest.mark.usefixtures("systemd_run")
def test_timeout_kills_command_and_its_children(docker: FakeDocker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The output up to the timeout is returned."""
    read, elapsed = http.client.HTTPResponse.read, list[float]()

    def expire_after_output(response: http.client.HTTPResponse, size: int | None = None) -> bytes:
        data = read(response, size)
        if data.endswith(b"\n"):
            elapsed.append(59.99)  # the next read times out
        return data

    monkeypatch.setattr(http.client.HTTPResponse, "read", expire_after_output)
    monkeypatch.setattr(docker_exec, "now", lambda: sum(elapsed))
    monkeypatch.setattr(docker_exec, "sleep", elapsed.append)
    script = f"sleep 300 & echo $! >'{tmp_path}/pid'; echo waiting; wait"
    assert exec_in_container(NAME, ["/bin/sh", "-c", script], 60, address(docker)) == (EXIT_KILLED, "waiting\n")
    assert sum(elapsed) == pytest.approx(60, abs=0.1)
    assert docker.process
    assert docker.process.wait(30) == -9
    assert is_gone(int((tmp_path / "pid").read_text()))


@pytest.mark.linux
@pytest.mark.usefixtures("systemd_run")
def test_process_outside_container_is_not_killed(docker: FakeDocker) -> None:
    """The PID may have been reused, in which case its cgroup does not contain the container ID."""
    docker.id = "0123456789abcdef"
    assert exec_in_container(NAME, ["/bin/sleep", "60"], 0.2, address(docker))[0] == EXIT_KILLED
    assert docker.process
    assert docker.process.poll() is None
    docker.process.kill()


def test_api_and_connection_errors_raise_docker_error(docker: FakeDocker) -> None:
    with pytest.raises(DockerError, match=r"^No such container: nexus-svc-other$"):
        exec_in_container("nexus-svc-other", ["true"], 1, address(docker))
    with pytest.raises(DockerError, match="Docker is not responding"):
        exec_in_container(NAME, ["true"], 1, address(docker) + ".gone")


def test_each_container_is_checked_in_its_own_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hanging check delays no other. A Docker error is a failure and is retried. Threads end with their services."""
    unblock, started = threading.Event(), threading.Event()

    def run(container: str, command: tuple[str, ...], timeout: float) -> tuple[int, str]:
        if container == "nexus-svc-slow":
            unblock.wait()
        if not started.is_set():
            raise DockerError("No such container")
        return 0, ""

    monkeypatch.setattr(exec_checks, "exec_in_container", run)
    monkeypatch.setattr("nexus_agents.worker.health.checks.RETRY_INTERVAL", 0.01)
    checks = HealthChecks(tmp_path / "checks.json", "127.0.0.1", lambda: None)
    fast, slow = exec_check_spec("true", image="x"), exec_check_spec("true", image="x", name="slow")
    before = set(threading.enumerate())
    checks.sync({"web": fast, "slow": slow}, {s.name: Unit(s.revision, "active", pid=1) for s in (fast, slow)})
    threads = [t for t in threading.enumerate() if t.name.startswith("check ") and t not in before]
    try:
        wait(lambda: checks.output("web") == "No such container")
        started.set()
        wait(lambda: checks.is_passing("web", fast.revision))
        assert checks.pending() == {"slow"}
    finally:
        checks.sync({}, {})
        unblock.set()
    for thread in threads:
        thread.join(60)
    assert [t.is_alive() for t in threads] == [False, False]
