"""Test resolving ssh_config through `ssh` itself, and the errors for an invalid configuration."""

from __future__ import annotations

from pathlib import Path

import pytest

from fabfile.common.errors import HostError, InputError
from fabfile.config.model.cluster import Cluster, Host, SshDefaults
from fabfile.session.ssh import openssh
from fabfile.session.ssh.connect import fabric_config, iter_hops, new_connection
from fabfile.session.ssh.openssh import SshConfigError, affects_connections, resolve_ssh_settings


def resolve(directory: Path, text: str, name: str = "box", user: str | None = None, port: int | None = None):  # type: ignore[no-untyped-def]
    file = directory / "config"
    file.write_text(text)
    return resolve_ssh_settings(SshDefaults(config=file), name, user, port)


def cluster_with_config(directory: Path, text: str) -> Cluster:
    (directory / "config").write_text(text)
    return Cluster("c", (), directory / "hosts.yml", directory, "c", ssh=SshDefaults(config=directory / "config"))


def test_included_files_are_read(tmp_path: Path) -> None:
    (tmp_path / "more").mkdir()
    (tmp_path / "more/a").write_text("Host box\n  HostName 127.0.7.1\n  User ann # mine\n  Port 2200\n")
    settings = resolve(tmp_path, f"Include {tmp_path}/more/*\n")
    assert (settings.hostname, settings.user, settings.port) == ("127.0.7.1", "ann", 2200)


def test_user_and_port_from_hosts_yml_take_precedence(tmp_path: Path) -> None:
    """They also apply to `Match user` and to % tokens."""
    text = "Match user root\n  IdentityFile /keys/%r-%p\nHost box\n  User ann\n  Port 2200\n"
    settings = resolve(tmp_path, text, user="root", port=23)
    assert (settings.user, settings.port, settings.keys) == ("root", 23, (Path("/keys/root-23"),))


def test_tokens_and_variables_in_key_paths_are_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ssh prints these paths unexpanded."""
    monkeypatch.setenv("KEYS", "/mine")
    monkeypatch.setenv("HOME", "/home/ann")
    text = "Host box\n  HostName 192.0.2.1\n  IdentityFile ${KEYS}/%n-%h\n  IdentityFile %d/k\n  IdentityFile ~/100%%\n"
    assert resolve(tmp_path, text).keys == (Path("/mine/box-192.0.2.1"), Path("/home/ann/k"), Path("/home/ann/100%"))


@pytest.mark.parametrize(
    ("text", "field", "value"),
    [
        ("IdentitiesOnly yes", "identities_only", True),
        ("IdentityAgent none", "agent", ""),
        ("IdentityAgent /a.sock", "agent", "/a.sock"),
        ("ConnectTimeout 3", "connect_timeout", 3),
        ("UserKnownHostsFile none\nGlobalKnownHostsFile none", "known_hosts", ()),
        ("RevokedHostKeys /r", "revoked", Path("/r")),
        ("HostKeyAlias x", "alias", "x"),
        ("ProxyJump none", "jumps", ()),
        ("ProxyCommand nc %h %p", "proxy_command", "nc box 22"),
        ("Compression yes\nPort 23", "keys", ()),
    ],
)
def test_connection_keywords_are_applied(tmp_path: Path, text: str, field: str, value: object) -> None:
    assert getattr(resolve(tmp_path, text), field) == value


def test_ssh_is_not_run_without_relevant_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers `ssh_config: none` and a file like Debian's default."""
    monkeypatch.setenv("PATH", "")
    assert resolve_ssh_settings(SshDefaults(use_config=False), "box", "ann", 23).hostname == "box"
    assert (
        resolve(tmp_path, "# Debian's\nHost *\n  SendEnv LANG LC_*\n  HashKnownHosts yes\nInclude /none/*.conf\n").port == 22
    )
    (tmp_path / "more").write_text("Port 23\n")
    for text in ("Port 23", "Match all", f"Include {tmp_path}/more", 'Host "a'):
        (tmp_path / "config").write_text(text)
        assert affects_connections(tmp_path / "config")


def test_missing_ssh_program_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(InputError, match=r"config: `ssh` is required .* was not found") as caught:
        resolve(tmp_path, "Port 23\n")
    assert "install" in caught.value.hint


def test_hanging_match_exec_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hang: str) -> None:
    monkeypatch.setattr(openssh, "RESOLVE_TIMEOUT", 0.5)
    with pytest.raises(SshConfigError, match="timed out after") as caught:
        resolve(tmp_path, f'Match exec "{hang}"\n  Port 23\n')
    assert "Match exec" in caught.value.hint


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b'Host "x', ":2: invalid quotes"),
        (b"Match foo bar", ":2: Bad Match condition"),
        (b"rubbish x", ":2: Bad config"),
        (b"Port abc", ":2: Bad port 'abc'"),
        (b"ProxyJump a:b", ':2: Invalid ProxyJump "a:b"'),
    ],
)
def test_invalid_config_line_is_reported_with_file_and_line(tmp_path: Path, line: bytes, message: str) -> None:
    file = tmp_path / "config"
    file.write_bytes(b"Host a\n" + line + b"\nHost b\n")
    with pytest.raises(InputError) as caught:
        resolve_ssh_settings(SshDefaults(config=file), "other", None, None)
    assert caught.value.problems[0].startswith(f"{file}{message}")
    assert "\r" not in caught.value.message
    assert "defaults.ssh_config" in caught.value.hint


def test_error_in_default_user_config_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If hosts.yml specifies no ssh_config, $HOME/.ssh/config is read."""
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "config").write_text("Host a\n\nProxyJump\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(InputError, match=r"/\.ssh/config:3: no argument"):
        resolve_ssh_settings(SshDefaults(), "a", None, None)


def test_fabric_config_error_is_not_attributed_to_ssh_config(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fabric also reads configuration files of its own."""
    monkeypatch.setattr("fabfile.session.ssh.connect.Config", lambda **_: int("a broken ~/.fabric.yaml"))
    fabric_config.cache_clear()
    with pytest.raises(InputError, match=r"Fabric's configuration cannot be read: .*fabric\.yaml"):
        fabric_config()


def test_missing_explicit_ssh_config_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="none: not found"):
        resolve_ssh_settings(SshDefaults(config=tmp_path / "none"), "a", None, None)


def test_world_writable_ssh_config_is_rejected(tmp_path: Path) -> None:
    """The file can run any program, and ssh checks the permissions of ~/.ssh/config only."""
    file = tmp_path / "config"
    file.write_text("Host a\n  ProxyCommand nc %h 22\n")
    file.chmod(0o666)
    with pytest.raises(InputError, match="is world-writable") as caught:
        resolve_ssh_settings(SshDefaults(config=file), "a", None, None)
    assert caught.value.hint == f"chmod o-w {file}"
    file.chmod(0o664)  # the default mode on many systems
    assert resolve_ssh_settings(SshDefaults(config=file), "a", None, None)


def test_proxyjump_loop_fails_only_the_affected_host(tmp_path: Path) -> None:
    cluster = cluster_with_config(tmp_path, "Host far\n  ProxyJump a\nHost a\n  ProxyJump b\nHost b\n  ProxyJump a\n")
    with pytest.raises(HostError, match=r"m1: ProxyJump of .* forms a loop"):
        new_connection(cluster, Host("m1", "far", ("manager",)))
    new_connection(cluster, Host("m2", "near", ("manager",)))


@pytest.mark.parametrize(
    ("jump", "expected"),
    [
        ("a,b", ["far", "b", "a"]),
        ("u@a:1,b,c", ["far", "c", "b", "a"]),
        ("a", ["far", "a"]),
        ("none", ["far"]),
        ("a,far", ["far"]),
        ("ssh://u@a:2", ["far", "a"]),
        ("[fd00::1]:2", ["far", "fd00::1"]),
    ],
)
def test_jump_hosts_are_ordered_as_in_openssh(tmp_path: Path, jump: str, expected: list[str]) -> None:
    """Hops are listed from the target backwards, so the last ProxyJump entry follows it. `none` is not a host."""
    cluster = cluster_with_config(tmp_path, f"Host far\n  ProxyJump {jump}\n")
    assert [hop.host for hop in iter_hops(new_connection(cluster, Host("m1", "far", ("manager",))))] == expected


def test_wildcard_proxyjump_does_not_apply_to_the_jump_host(tmp_path: Path) -> None:
    cluster = cluster_with_config(tmp_path, "Host *\n  ProxyJump a\n")
    hops = iter_hops(new_connection(cluster, Host("m1", "far", ("manager",))))
    assert [hop.host for hop in hops] == ["far", "a"]
