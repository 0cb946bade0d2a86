"""Test that SSH connection errors name the server that failed, which may be a jump host."""

from __future__ import annotations

import socket
from pathlib import Path
from types import SimpleNamespace

import pytest
from paramiko import AuthenticationException, ChannelException, SSHException

from fabfile.common.errors import HostError
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh.connect import CONNECT_TIMEOUT, iter_hops, new_connection, open_channel, open_hop
from fabfile.session.ssh.errors import translate_ssh_error
from fabfile.session.ssh.host_keys.known_hosts import UnknownKeyError
from fabfile.session.ssh.remote import Remote
from tests.support.samples.cluster import make_cluster

HOST = Host("w1", "10.0.0.2", ("worker",))
HOST_BEHIND_JUMP = Host("w1", "10.0.0.2", ("worker",), gateway="ann@gw")
JUMP_HOST = SimpleNamespace(host="gw", port=22, user="ann", gateway=None)
TARGET = SimpleNamespace(host="10.0.0.2", port=22, user="root", gateway=JUMP_HOST)


def cluster_with_config(directory: Path, config: str = "") -> Cluster:
    (directory / "config").write_text(config)
    ssh = SshDefaults(directory / "known_hosts", directory / "config")
    return Cluster("c", (), directory / "hosts.yml", directory, "c", ssh=ssh)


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
