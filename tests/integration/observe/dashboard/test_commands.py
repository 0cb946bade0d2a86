"""The `dashboard` command: option errors, and a full run against a real SSH server."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from tests.support.cli_types import RunCli
from tests.support.dashboard_client import DashboardClient
from tests.support.hosts.loopback_sshd import client_key, sshd

HOSTS = """cluster: c
defaults: {{user: root, port: {port}, key: id, known_hosts: known_hosts, ssh_config: none}}
hosts: {{m1: {{ssh: 127.0.0.1, roles: [manager, worker]}}}}
"""


def write_inventory(directory: Path, port: int = 22) -> str:
    client_key(directory)
    (directory / "hosts.yml").write_text(HOSTS.format(port=port))
    return str(directory / "hosts.yml")


@pytest.mark.parametrize("port", ["-1", "65536", "taken"])
def test_invalid_or_busy_port_is_rejected_with_a_hint(run_cli: RunCli, tmp_path: Path, port: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        value = port.replace("taken", str(other.getsockname()[1]))
        code, out, err = run_cli("dashboard", "--port", value, "--inventory", write_inventory(tmp_path))
    location = f"--port: {value}" if port == "taken" else f"--port {value}"
    assert (code, out, location in err, "hint: " in err) == (1, "", True, True)


@pytest.mark.slow
def test_dashboard_serves_on_loopback_until_ctrl_c(tmp_path: Path) -> None:
    """The login link goes to stdout. The host was never deployed."""
    with sshd() as server:
        (tmp_path / "known_hosts").write_text(server.known_hosts_line)
        argv = [
            sys.executable,
            "-I",
            str(RESOURCES_DIR / "fabfile/__main__.py"),
            "dashboard",
            "--no-open",
            "--inventory",
            write_inventory(tmp_path, server.port),
        ]
        with subprocess.Popen(
            argv,
            stdout=-1,
            stderr=-1,
            text=True,
            env={**os.environ, "HOME": str(tmp_path)},
            # A background job ignores SIGINT, and the child would inherit that.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
        ) as process:
            assert process.stdout
            assert process.stderr
            link = process.stdout.readline().strip()
            assert re.fullmatch(r"http://127\.0\.0\.1:86\d\d/open/[\w-]{32}", link)
            client = DashboardClient(link)
            client.log_in()
            deadline = time.monotonic() + 60
            while "Nothing is deployed yet" not in (html := client.page()):
                assert time.monotonic() < deadline, html
                time.sleep(0.2)
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
            err = process.stderr.read()
    assert err.endswith("closed\n")
    assert "Traceback" not in err
