"""Test that SSH connection errors name the server that failed, which may be a jump host.

These cases need a real server. The others are in tests/unit.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Host
from fabfile.health.commands import events, promote
from fabfile.operations.cluster.commands.consul import consul_ui
from fabfile.operations.services.commands import list_
from fabfile.session.ssh.host_keys.trust import fetch_host_key
from fabfile.session.ssh.remote import Remote
from tests.support.local_servers import free_ports
from tests.unit.session.ssh.test_errors import cluster_with_config


@pytest.fixture
def closed_port() -> int:
    """A local port without a listener."""
    return free_ports(1)[0]


def test_unreachable_jump_host_is_named(tmp_path: Path, closed_port: int) -> None:
    """It can come from hosts.yml or ssh_config, and is named both when connecting and when fetching a host key."""
    jump = f"127.0.0.1:{closed_port}"
    cluster = cluster_with_config(tmp_path, f"Host far\n  ProxyJump {jump}\n")
    for host in (Host("w1", "10.0.0.2", ("worker",), gateway=jump), Host("w1", "far", ("worker",))):
        for attempt in (Remote(cluster, host).open, lambda host=host: fetch_host_key(cluster, host)):
            with pytest.raises(HostError, match=rf"w1: the jump host {jump} is closed or unreachable"):
                attempt()


def test_unreachable_direct_host_is_named(tmp_path: Path, closed_port: int) -> None:
    with pytest.raises(HostError, match=rf"w1: 127\.0\.0\.1:{closed_port} is closed or unreachable"):
        Remote(cluster_with_config(tmp_path), Host("w1", "127.0.0.1", ("worker",), port=closed_port)).open()


def test_missing_banner_hints_at_sshd_penalties(tmp_path: Path) -> None:
    """After failed logins, OpenSSH 9.8 and later sends this line instead of its banner and closes the connection."""

    def reject() -> None:
        with suppress(OSError):  # the listener is closed at the end
            while True:
                connection, _ = listener.accept()
                connection.sendall(b"Not allowed at this time\r\n")
                connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=reject, daemon=True).start()
        port = listener.getsockname()[1]
        with pytest.raises(HostError) as caught:
            Remote(cluster_with_config(tmp_path), Host("w1", "127.0.0.1", ("worker",), port=port)).open()
        with suppress(OSError):  # macOS refuses it, and wakes accept() on close
            listener.shutdown(socket.SHUT_RDWR)
    assert caught.value.message == f"w1: 127.0.0.1:{port} accepts connections but sent no SSH banner"
    assert "After failed logins, recent sshd versions (Debian 13) block your address" in caught.value.hint


def test_consul_commands_report_an_unreachable_ssh_port(
    tmp_path: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error must be about SSH, not about Consul's port."""
    (tmp_path / "hosts.yml").write_text(
        "cluster: c\ndefaults: {ssh_config: none, known_hosts: k}\n"
        f"hosts: {{m1: {{ssh: 127.0.0.1, port: {closed_port}, roles: [manager]}}}}\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NEXUS_HOSTS", raising=False)
    commands = (
        lambda: list_(Context()),
        lambda: events(Context()),
        lambda: promote(Context(), "m1"),
        lambda: consul_ui(Context()),
    )
    for command in commands:
        with pytest.raises(Exit):
            command()
        assert capsys.readouterr().err.splitlines() == [
            f"error: m1: 127.0.0.1:{closed_port} is closed or unreachable",
            "hint: check that the host is up and sshd is running",
        ]
