"""Test that SSH connection errors name the server that failed, which may be a jump host."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from invoke.context import Context
from invoke.exceptions import Exit
from paramiko import AuthenticationException, ChannelException, SSHException

from fabfile.cluster.commands.consul import consul_ui
from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.health.commands import events, promote
from fabfile.services.commands import list_
from fabfile.ssh.connect import CONNECT_TIMEOUT, iter_hops, new_connection, open_channel, open_hop
from fabfile.ssh.errors import translate_ssh_error
from fabfile.ssh.host_keys.known_hosts import UnknownKeyError
from fabfile.ssh.host_keys.trust import fetch_host_key
from fabfile.ssh.remote import Remote
from tests.support.local_servers import free_ports
from tests.support.samples.cluster import make_cluster

HOST = Host("w1", "10.0.0.2", ("worker",))
HOST_BEHIND_JUMP = Host("w1", "10.0.0.2", ("worker",), gateway="ann@gw")
JUMP_HOST = SimpleNamespace(host="gw", port=22, user="ann", gateway=None)
TARGET = SimpleNamespace(host="10.0.0.2", port=22, user="root", gateway=JUMP_HOST)


@pytest.fixture
def closed_port() -> int:
    """A local port without a listener."""
    return free_ports(1)[0]


def cluster_with_config(directory: Path, config: str = "") -> Cluster:
    (directory / "config").write_text(config)
    ssh = SshDefaults(directory / "known_hosts", directory / "config")
    return Cluster("c", (), directory / "hosts.yml", directory, "c", ssh=ssh)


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


def test_connect_timeout_applies_to_jump_hosts(tmp_path: Path) -> None:
    """ssh_config can override it per hop. It also applies to opening the channel to the next hop."""
    far = Host("w1", "far", ("worker",))
    cluster = cluster_with_config(tmp_path, "Host far\n  ProxyJump a,b\nHost b\n  ConnectTimeout 3\n")
    timeouts = {hop.host: hop.connect_timeout for hop in iter_hops(new_connection(cluster, far))}
    assert timeouts == {"far": CONNECT_TIMEOUT, "a": CONNECT_TIMEOUT, "b": 3}
    transport = SimpleNamespace(channel_timeout=3600, auth_timeout=60)
    open_hop(SimpleNamespace(open=lambda: None, transport=transport))
    assert transport.channel_timeout == 60
    open_channel(transport, lambda _: SimpleNamespace())  # type: ignore[arg-type, return-value]
    assert transport.channel_timeout == CONNECT_TIMEOUT
    assert translate_ssh_error(far, SSHException("Timeout opening channel."), TARGET).message == "w1: 10.0.0.2:22 timed out"


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (2, "w1: the jump host gw:22 cannot reach 10.0.0.2:22 (connect failed)"),
        (1, "w1: the jump host gw:22 does not allow forwarding to 10.0.0.2:22"),
    ],
)
def test_forwarding_failure_names_jump_host_and_target(code: int, message: str) -> None:
    assert translate_ssh_error(HOST_BEHIND_JUMP, ChannelException(code, "Connect failed"), TARGET).message == message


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


def test_tunnel_reports_a_lost_connection() -> None:
    def refuse(*_: object, **__: object) -> None:
        raise SSHException("SSH session not active")

    cluster = make_cluster(m1="manager")
    remote = Remote(cluster, cluster.host("m1"))
    transport = SimpleNamespace(open_session=refuse, is_active=lambda: True, join=lambda _: None, channel_timeout=1)
    remote._connection = SimpleNamespace(transport=transport, user="root")
    with pytest.raises(HostError) as caught:
        remote.open_consul_tunnel()
    assert caught.value.message == "m1: 192.0.2.1:22: SSH session not active"


def test_denied_login_names_the_server_and_the_user() -> None:
    """The hint names the settings of the file that configures that server."""
    denied = AuthenticationException()
    error = translate_ssh_error(HOST_BEHIND_JUMP, denied, JUMP_HOST, jump=True)
    assert error.message == "w1: the jump host gw:22 denied access to ann (no key was accepted)"
    assert error.hint.startswith("set `gateway: USER@gw` and `key:` of hosts.w1, ")
    assert translate_ssh_error(HOST, denied, JUMP_HOST, jump=True).hint.startswith(
        "set User and IdentityFile of gw in ssh_config, "
    )
    assert translate_ssh_error(HOST, denied).hint.startswith("set `user:` and `key:` of hosts.w1, ")


def test_dns_and_host_key_errors_name_the_jump_host() -> None:
    error = translate_ssh_error(HOST_BEHIND_JUMP, socket.gaierror(), JUMP_HOST, jump=True)
    assert (error.message, error.hint) == ("w1: the name gw cannot be resolved", "check `gateway:` of hosts.w1")
    key = SimpleNamespace(get_name=lambda: "ssh-ed25519", asbytes=lambda: b"")
    assert (
        "w1: jump host: the SSH key of gw is unknown"
        in translate_ssh_error(HOST_BEHIND_JUMP, UnknownKeyError("gw", key), JUMP_HOST, jump=True).message
    )


@pytest.mark.parametrize(
    ("gateway", "expected"),
    [
        ("ann@[fd00::1]:2222", ("ann", "fd00::1", 2222)),
        ("[fd00::1]", (None, "fd00::1", 22)),
        ("ann@gw.test:23", ("ann", "gw.test", 23)),
        ("gw", (None, "gw", 22)),
    ],
)
def test_gateway_is_parsed_into_user_host_and_port(
    tmp_path: Path, gateway: str, expected: tuple[str | None, str, int]
) -> None:
    _, hop = iter_hops(new_connection(cluster_with_config(tmp_path), Host("w1", "10.0.0.2", ("worker",), gateway=gateway)))
    assert (hop.user, hop.host, hop.port) == (expected[0] or hop.config.user, *expected[1:])


def test_ipv6_address_is_shown_in_brackets() -> None:
    """The brackets separate the address from the port."""
    assert translate_ssh_error(Host("w1", "fd00::1", ("worker",)), TimeoutError()).message == "w1: [fd00::1]:22 timed out"
