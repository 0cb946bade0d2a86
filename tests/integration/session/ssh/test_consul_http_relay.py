"""Test that Consul's API is reached through its Unix socket."""

from __future__ import annotations

import http.client
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from fabfile.common.errors import HostError
from fabfile.session.consul_client.tunnels import forward_consul_port
from fabfile.session.ssh import consul_http, sudo
from fabfile.session.ssh import remote as ssh_remote
from fabfile.session.ssh.consul_http import MAX_CONNECTIONS
from fabfile.session.ssh.remote import Remote
from tests.support.consul.api_socket import api_socket, host_root
from tests.support.hosts.inprocess_sshd import PathEcho
from tests.support.hosts.loopback_sshd import Sshd


def path_echoed(remote: Remote, path: str) -> str:
    return str(json.loads(remote.http.request("GET", path, None, {}).body)["path"])


def install(server: Sshd, tmp_path: Path, **programs: str) -> None:
    """Put shell scripts first on the host's PATH."""
    directory = tmp_path / "bin"
    directory.mkdir()
    for name, body in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{body}\n")
        (directory / name).chmod(0o755)
    server.shell = ("env", f"PATH={directory}:{os.environ['PATH']}", "sh", "-c")


def test_concurrent_requests_share_a_few_sessions(server: Sshd, remote: Remote) -> None:
    with api_socket(), ThreadPoolExecutor(12) as pool:
        paths = [f"/v1/{n}" for n in range(24)]
        assert list(pool.map(lambda path: path_echoed(remote, path), paths)) == paths
    assert len(server.commands) <= MAX_CONNECTIONS
    assert server.forwards == 0


def test_request_uses_the_connection_that_was_opened_for_it(server: Sshd, remote: Remote) -> None:
    with api_socket():
        remote.http.preconnect()
        remote.http.preconnect()
        assert len(server.commands) == 1
        assert path_echoed(remote, "/v1/x") == "/v1/x"
    assert len(server.commands) == 1


@pytest.mark.parametrize(("used", "idle", "connections"), [(False, 1, 1), (False, 9, 2), (True, 9, 1), (True, 110, 2)])
def test_connection_is_replaced_before_consul_would_close_it(
    server: Sshd, remote: Remote, used: bool, idle: float, connections: int
) -> None:
    now = 0.0
    with api_socket(), closing(consul_http.HttpClient(remote.open_consul_tunnel, clock=lambda: now)) as client:
        client.preconnect()
        if used:
            client.request("GET", "/v1/x", None, {})
        now += idle
        assert client.request("GET", "/v1/x", None, {}).status == 200
    assert len(server.commands) == connections


class ClosesFirstConnection(PathEcho):
    """Closes its first connection just as a request arrives."""

    def handle(self) -> None:
        if vars(self.server).setdefault("first", self) is self:
            self.rfile.readline()
        else:
            super().handle()


def test_read_that_crosses_a_close_is_retried(remote: Remote) -> None:
    with api_socket(ClosesFirstConnection):
        remote.http.preconnect()
        assert path_echoed(remote, "/v1/x") == "/v1/x"


def test_write_without_a_response_is_not_repeated(remote: Remote) -> None:
    with api_socket(ClosesFirstConnection), pytest.raises(ConnectionError):
        remote.http.request("PUT", "/v1/x", b"", {})


def test_failure_to_preconnect_is_reported_by_the_request(remote: Remote) -> None:
    with host_root():
        remote.http.preconnect()
        with pytest.raises(HostError, match="Consul's API socket is unreachable"):
            path_echoed(remote, "/v1/x")


def test_the_relay_imports_no_slow_module() -> None:
    """It starts once for each HTTP connection, while the command waits."""
    with api_socket():
        argv = [sys.executable, "-X", "importtime", *consul_http.relay_argv()[1:]]
        result = subprocess.run(argv, input="", capture_output=True, text=True, check=True)
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert result.stdout == "+"
    assert imported & {"_socket", "socket", "enum", "collections", "subprocess"} == {"_socket"}


def test_a_missing_socket_is_reported(remote: Remote) -> None:
    with host_root(), pytest.raises(HostError, match=r"Consul's API socket is unreachable \(no such file"):
        remote.open_consul_tunnel()


def test_a_stale_socket_is_reported(remote: Remote) -> None:
    with host_root() as root, socket.socket(socket.AF_UNIX) as stale:
        stale.bind(f"{root}/run/consul/http.sock")
        with pytest.raises(HostError, match=r"Consul's API socket is unreachable \(connection refused"):
            remote.open_consul_tunnel()


def test_a_missing_python_is_reported(remote: Remote, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssh_remote, "relay_argv", lambda: ["/no/python3"])
    with pytest.raises(HostError, match="python3 is required"):
        remote.open_consul_tunnel()


def test_the_sudo_password_does_not_reach_consul(
    server: Sshd, remote: Remote, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sudo, "_typed_password", ["secret"])
    checks_password = 'read -r word; [ "$word" = secret ] || exit 1; while [ "$1" != -- ]; do shift; done; shift; exec "$@"'
    install(server, tmp_path, id="echo 1000", sudo=f"touch {tmp_path}/used; {checks_password}")
    remote.connection.user = "admin"
    with api_socket():
        assert path_echoed(remote, "/v1/x") == "/v1/x"
    assert (tmp_path / "used").exists()


def test_the_ui_port_works_without_tcp_forwarding(server: Sshd, remote: Remote) -> None:
    server.forwarding = False
    with (
        api_socket(),
        forward_consul_port(remote, 0) as port,
        closing(http.client.HTTPConnection("127.0.0.1", port)) as browser,
    ):
        for path in ("/ui/", "/v1/x"):
            browser.request("GET", path)
            assert json.load(browser.getresponse())["path"] == path
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
