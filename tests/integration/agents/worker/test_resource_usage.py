"""Test measuring CPU time through Docker's API and /proc where systemd does not measure it.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import http.server
import json
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from nexus_agents.worker.resource_usage import container_cpu_time, unit_processes
from tests.unit.agents.worker.test_resource_usage import UNIT, write_proc_entry


@pytest.mark.linux
def test_cpu_time_of_real_process_is_read_from_proc(tmp_path: Path) -> None:
    code = "import time; exec('while time.process_time() < 0.5: pass'); print(flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout
            busy.stdout.readline()
            write_proc_entry(tmp_path, busy.pid, f"0::/system.slice/{UNIT}\n", "")
            (tmp_path / str(busy.pid) / "stat").unlink()
            (tmp_path / str(busy.pid) / "stat").symlink_to(f"/proc/{busy.pid}/stat")
            [times] = unit_processes(tmp_path).values()
            assert 0.4e9 < times.own < 0.9e9
        finally:
            busy.kill()


class FakeDockerHandler(http.server.BaseHTTPRequestHandler):
    """A fake Docker stats API with one container."""

    def address_string(self) -> str:
        return "local"

    def log_message(self, *_: object) -> None:
        pass

    def do_GET(self) -> None:
        exists = self.path == "/containers/nexus-svc-boxed/stats?stream=false&one-shot=true"
        body = {"cpu_stats": {"cpu_usage": {"total_usage": 1234}}} if exists else {"message": "No such container"}
        self.send_response(200 if exists else 404)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def docker_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr("nexus_agents.worker.resource_usage.DOCKER_TIMEOUT", 60.0)
    address = str(tmp_path / "docker.sock")
    with socketserver.UnixStreamServer(address, FakeDockerHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield address
        server.shutdown()


def test_container_cpu_time_comes_from_docker(docker_socket: str) -> None:
    """The result is -1 if the container is missing or Docker is unreachable."""
    assert container_cpu_time("nexus-svc-boxed", docker_socket) == 1234
    assert container_cpu_time("nexus-svc-other", docker_socket) == -1
    assert container_cpu_time("nexus-svc-boxed", docker_socket + ".gone") == -1
